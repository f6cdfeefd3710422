"""Test that a forked child holds no socket of a node, by listing the child's descriptors."""

import os
import socket
import stat
import threading
from contextlib import ExitStack, suppress

import pytest

from examples.ports import free_address
from raft import RaftClient
from raft.endpoint import Endpoint
from raft.hosting.probes import serve_probes
from raft.testing.cluster import wait_for
from raft.transport import forks
from raft.transport.listening import listen, split_address
from tests.integration.cli.hosts import WAIT_TIMEOUT
from tests.integration.stopped_hosts import Hosts
from tests.unit.transport.certificates import Authority

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


def open_sockets():
    """Return the descriptor and the inode of each socket of this process."""
    found = set()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode):
                found.add((descriptor, status.st_ino))
    return found


class Sockets(ExitStack):
    """Tells the library's sockets from those of pytest and of the test."""

    def __init__(self):
        super().__init__()
        self._own = open_sockets()

    def connect(self, address):
        sock = self.enter_context(socket.create_connection(split_address(address), WAIT_TIMEOUT))
        self._own.add((sock.fileno(), os.fstat(sock.fileno()).st_ino))
        return sock

    def count(self):
        return len(open_sockets() - self._own)

    def count_in_child(self):
        pid, count = os.fork(), 255
        if pid == 0:
            try:
                count = self.count()
            finally:
                os._exit(count)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@pytest.fixture
def sockets():
    with Sockets() as sockets:
        yield sockets


@pytest.mark.parametrize("uses_tls", [False, True])
def test_a_child_holds_no_socket_of_peers_or_clients(tmp_path, sockets, uses_tls):
    hosts = Hosts(tmp_path, sockets)
    credentials = {"secret": b"5e" * 32}
    if uses_tls:
        hosts.use_tls()
        credentials = {"tls": Authority(tmp_path).contexts("a"), "authorize": {"a"}}
    hosts.form()
    clients = []
    for address, options in ("n1.sock", {}), (f"tcp://{free_address()}", credentials):
        sockets.enter_context(Endpoint(hosts.nodes["n1"], address, **options))
        clients.append(sockets.enter_context(RaftClient(address, **options)))
        clients[-1].call(b"before", WAIT_TIMEOUT)

    assert sockets.count() > 15
    # A fork can still catch one of the startup's short connections in the middle of its `close`.
    wait_for(lambda: sockets.count_in_child() == 0, WAIT_TIMEOUT)

    for client in clients:
        client.call(b"after", WAIT_TIMEOUT)
    assert clients[0].query(b"")[1:] == ["before", "before", "after", "after"]


def status_of_request(sock):
    sock.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
    with sock.makefile("rb") as response:
        return int(response.read().split()[1])


def test_a_child_holds_no_http_socket_and_leaves_those_of_its_parent_open(sockets):
    address = free_address()
    sockets.enter_context(serve_probes(address, lambda: True))  # metrics have the same server
    waiting = sockets.connect(address)
    wait_for(lambda: sockets.count() == 4, WAIT_TIMEOUT)

    assert sockets.count_in_child() == 0

    assert status_of_request(waiting) == status_of_request(sockets.connect(address)) == 200


def test_a_fork_waits_for_a_connection_that_is_being_accepted(sockets):
    address, accepted, forked = free_address(), threading.Event(), threading.Event()
    listening = sockets.enter_context(listen(address))
    forks.close_in_children(listening)
    sockets.connect(address)

    class Preempted:
        def accept(self):
            sock, name = listening.accept()
            accepted.set()
            forked.wait(0.2)  # times out, unless the fork fails to wait
            return sockets.enter_context(sock), name

    thread = threading.Thread(target=forks.accept, args=(Preempted(),))
    thread.start()
    assert accepted.wait(WAIT_TIMEOUT)
    count = sockets.count_in_child()
    forked.set()
    thread.join(WAIT_TIMEOUT)

    assert count == 0
