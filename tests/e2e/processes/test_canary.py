"""Test over TCP that one upgraded host never stops the two hosts that run the old program."""

import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress

import pytest

from examples.counter import Counter
from examples.ports import free_address
from raft import RaftError
from raft.folder import open_node
from raft.testing.cluster import wait_for
from raft.transport import TCPTransport
from tests.support.hosts import ROOT, WAIT_TIMEOUT

# The upgraded host. Its callers keep sending commands that need `ExactlyOnce`.
_CANARY = """
import contextlib, sys, threading
from examples.counter import Counter
from raft import RaftError
from raft.folder import open_node
from raft.sessions import ExactlyOnce

members = dict(each.split("=") for each in sys.argv[2:])
node = open_node(sys.argv[1], ExactlyOnce(Counter()), "n1", members)

def call():
    while True:
        with contextlib.suppress(RaftError):
            node.call(b"1", 0.02)

threading.Thread(target=call, daemon=True).start()
sys.stdin.read()
"""


def _endpoint(address):
    host, _, port = address.rpartition(":")
    return host, int(port)


class Relay:
    """Forwards loopback connections to `target`, and drops all of them while `is_broken` is set."""

    def __init__(self, target):
        self.target, self.is_broken, self._is_closed = target, False, False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self):
        self._is_closed = True
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()

    def _run(self):
        while not self._is_closed:
            for key, _ in self._selector.select(0.05)[:1]:
                if key.data is None:
                    self._accept()
                else:
                    self._forward(key.fileobj, key.data)

    def _accept(self):
        near, _ = self._listener.accept()
        try:
            far = socket.create_connection(_endpoint(self.target))
        except OSError:
            near.close()
            return
        self._selector.register(near, selectors.EVENT_READ, far)
        self._selector.register(far, selectors.EVENT_READ, near)

    def _forward(self, source, sink):
        with suppress(OSError):
            if not self.is_broken and (data := source.recv(1 << 16)):
                sink.sendall(data)
                return
        for end in (source, sink):
            self._selector.unregister(end)
            end.close()


class Deployment:
    """The canary n1 in a process of its own, and the old servers n2 and n3 behind relays."""

    def __init__(self, folder, stack):
        self._folder, self.old = folder, {}
        self._relays = {name: Relay(free_address()) for name in ("n2", "n3")}
        self._members = {"n1": free_address()} | {i: r.address for i, r in self._relays.items()}
        for relay in self._relays.values():
            stack.callback(relay.close)
        stack.callback(self._stop_old)
        self._start_old()
        members = [f"{name}={address}" for name, address in self._members.items()]
        command = [sys.executable, "-c", _CANARY, str(folder / "n1"), *members]
        self._canary = stack.enter_context(
            subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
        )
        stack.callback(self._canary.kill)

    def _start_old(self):
        for name, relay in self._relays.items():
            transport = TCPTransport(relay.target, advertise=relay.address)
            self.old[name] = open_node(
                self._folder / name, Counter(), name, self._members, transport=transport
            )

    def _stop_old(self):
        for future in [node.shutdown() for node in self.old.values()]:
            future.result(WAIT_TIMEOUT)

    def is_led_by_canary(self):
        """Return True if both old servers follow the canary. If one of them leads, hand over."""
        for name, node in self.old.items():
            if node.leader_with_id()[1] == name:
                node.leadership_transfer_to_server("n1", self._members["n1"]).exception(
                    WAIT_TIMEOUT
                )
        return all(node.leader_with_id()[1] == "n1" for node in self.old.values())

    def is_serving(self):
        """Return True if both old servers apply a command."""
        try:
            return all(node.call(b"1", 1.0) for node in self.old.values())
        except RaftError:
            return False

    def pause_leader(self):
        self._canary.send_signal(signal.SIGSTOP)
        time.sleep(1.1)  # the length of the fault, just over the heartbeat timeout
        self._canary.send_signal(signal.SIGCONT)

    def break_connections(self):
        for relay in self._relays.values():
            relay.is_broken = True
        time.sleep(0.35)  # the length of the fault, within the leader's lease
        for relay in self._relays.values():
            relay.is_broken = False

    def crash_others(self):
        self._stop_old()
        time.sleep(0.35)  # the length of the fault, within the leader's lease
        self._start_old()


@pytest.mark.timeout(180)
def test_old_servers_keep_applying_after_an_upgraded_leader_has_lost_contact(tmp_path):
    with ExitStack() as stack:
        hosts = Deployment(tmp_path, stack)
        for fault in (hosts.break_connections, hosts.pause_leader, hosts.crash_others):
            wait_for(hosts.is_led_by_canary, WAIT_TIMEOUT, "the canary to lead")
            wait_for(hosts.is_serving, WAIT_TIMEOUT, f"service before {fault.__name__}")

            fault()

            wait_for(hosts.is_serving, WAIT_TIMEOUT, f"service after {fault.__name__}")
