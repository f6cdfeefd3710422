"""Test that a process that exits releases what it holds, in whichever session it acquired it."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import EnqueueTimeoutError, InvalidConfigError
from raft.ipc import departures
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import Cluster, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs a pidfd")]

WAIT_TIMEOUT = 20.0  # seconds
# Executes each line of its input, and answers with an empty line.
HOLDER = """
import ctypes, os, sys
from raft.client import RaftClient
from raft.shared import Shared
client = RaftClient(sys.argv[1])
shared = Shared(client)
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
TAKE = "work = shared.queue('mails', lease=None).take(0)"


class Site:
    """A node with an endpoint, and a queue with one item."""

    def __init__(self, member, address, stack):
        self.member, self.address, self._stack = member, address, stack
        self.mails = Shared(member.node).queue("mails")
        self.mails.put("a")
        self.open_endpoint()

    def open_endpoint(self):
        self.endpoint = self._stack.enter_context(Endpoint(self.member.node, self.address))

    def start_holder(self):
        command = [sys.executable, "-c", HOLDER, self.address]
        self.holder = self._stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )

    def execute(self, line):
        print(line, file=self.holder.stdin, flush=True)
        assert self.holder.stdout.readline() == "\n"

    def assert_kill_releases_the_item(self):
        with pytest.raises(TimeoutError):
            self.mails.take(0)
        self.holder.kill()
        assert self.mails.take(WAIT_TIMEOUT).value == "a"


@pytest.fixture
def site(tmp_path):
    with Cluster(1, make_fsm=SharedMachine) as cluster, ExitStack() as stack:
        yield Site(cluster.leader(), f"unix://{tmp_path}/s", stack)


@pytest.fixture
def holding(site):
    """The site, after another process has taken the item with a lease that never expires."""
    site.start_holder()
    site.execute(TAKE)
    return site


def test_threads_that_send_their_first_commands_at_once_open_one_session(site):
    before, barrier = len(site.member.fsm._sessions), threading.Barrier(8)
    with RaftClient(site.address) as client, ThreadPoolExecutor(8) as pool:
        counter = Shared(client).counter("calls")
        counter.get()
        list(pool.map(lambda _: (barrier.wait(), counter.add()), range(8)))

    assert len(site.member.fsm._sessions) == before + 1


def test_a_lease_from_an_earlier_session_is_released(holding):
    holding.member.fsm._sessions.clear()  # as after an hour without a command
    holding.execute("shared.counter('calls').add()")

    holding.assert_kill_releases_the_item()


def test_an_idle_holder_reconnects_so_that_a_restarted_node_sees_its_exit(holding):
    holding.endpoint.close()
    holding.open_endpoint()
    wait_for(
        lambda: any(each.sessions for each in list(holding.endpoint.io_loop.clients)), WAIT_TIMEOUT
    )

    holding.assert_kill_releases_the_item()


def test_an_exit_long_after_the_client_was_closed_is_reported(holding, monkeypatch):
    grace_is_over = threading.Event()
    monkeypatch.setattr(departures, "_PROCESS_EXIT_GRACE", 0.01)
    monkeypatch.setattr(holding.member.fsm.fsm, "absence", lambda _: grace_is_over.set())
    holding.execute("client.close()")
    assert grace_is_over.wait(WAIT_TIMEOUT)

    holding.assert_kill_releases_the_item()


def test_an_exit_is_seen_although_a_child_keeps_the_socket_open(holding):
    """A fork from C code, as in uWSGI, skips the hook that closes the socket."""
    holding.execute("ctypes.PyDLL(None).fork() or (os.read(0, 1), os._exit(0))")

    holding.assert_kill_releases_the_item()


def test_the_exit_of_a_forked_child_releases_only_its_own_leases(holding):
    holding.mails.put("b")
    holding.execute(f"pid = os.fork(); pid or (exec({TAKE!r}), os._exit(0)); os.waitpid(pid, 0)")

    assert holding.mails.take(WAIT_TIMEOUT).value == "b"
    holding.assert_kill_releases_the_item()


def test_a_child_that_gets_no_session_does_not_use_that_of_its_parent(holding, monkeypatch):
    """Its commands would have the same sequence numbers as the parent's, and count as repeats."""

    def refuse(_):
        raise InvalidConfigError("too many sessions")

    monkeypatch.setattr(holding.endpoint._admission, "check_session", refuse)
    add = "shared.counter('calls').add()"
    holding.execute(f"pid = os.fork(); pid or ({add}, os._exit(0)); os.waitpid(pid, 0); {add}")

    assert Shared(holding.member.node).counter("calls").get() == 2


def test_a_release_that_fails_is_retried(holding, monkeypatch):
    node, failures = holding.member.node, [EnqueueTimeoutError("no leader")]
    call = node.call

    def fail_once(command, *arguments):
        if failures and threading.current_thread().name == "raft-endpoint-farewell":
            raise failures.pop()
        return call(command, *arguments)

    monkeypatch.setattr(node, "call", fail_once)

    holding.assert_kill_releases_the_item()
    assert not failures
