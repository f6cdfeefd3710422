"""Tells the state machines that a client has gone, so that they release what it held.

A closed connection does not prove that its process has exited, so the report waits for the exit.
"""

import threading
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import product

from raft.errors import RaftError
from raft.interfaces import FarewellFSM
from raft.ipc.node_internals import internals_of
from raft.ipc.process_watch import PeerProcess
from raft.node import Raft

_PROCESS_EXIT_GRACE = 1.0  # seconds that a disconnected client has to exit or to reconnect
_CATCH_UP_TIMEOUT = 10.0  # seconds to wait for the node to apply the committed log
_RETRY_DELAY = 0.2  # seconds before a failed farewell is sent again
_NOTICE_TIMEOUTS = 4  # election timeouts for which a stop waits for its notice to be applied


class DepartureReporter:
    """Reports the clients of one endpoint whose connections have closed. Thread-safe."""

    def __init__(self, node: Raft, is_in_use: Callable[[bytes], bool]) -> None:
        """`is_in_use` returns True if a connected client has the given session."""
        self._node = node
        self._is_in_use = is_in_use
        self._closed = threading.Event()
        layers = internals_of(node).fsm_layers
        self.machines: list[FarewellFSM] = [m for m in layers if isinstance(m, FarewellFSM)]

    def close(self) -> None:
        """Stop waiting for exits, and stop retrying."""
        self._closed.set()

    def announce_stop(self) -> None:
        """Tell the other servers that this node's clients may outlive its silence. Blocks."""
        core = internals_of(self._node)
        if core.features.shared_fsm and (notice := core.features.shared_fsm.stop_notice()):
            with suppress(RaftError, TimeoutError):  # the stop may then be taken for a loss
                if len(self._node.get_configuration().result().servers) > 1:
                    self._node.call(notice, _NOTICE_TIMEOUTS * core.config.election_timeout)

    def report(self, process: PeerProcess, sessions: list[bytes]) -> None:
        """Send each machine's `farewell` for the sessions of a closed connection. Blocks.

        If the process neither exits nor reconnects within the grace period, send `absence`, and
        keep waiting for the exit as long as a session holds something. Closes `process`.
        """
        with closing(process):
            if process.pidfd < 0:
                self._closed.wait(_PROCESS_EXIT_GRACE)
            if not process.wait_for_exit(_PROCESS_EXIT_GRACE):
                for session, machine in product(sessions, self.machines):
                    if not self._is_in_use(session):
                        self._apply(machine.absence(session))
                if not self._wait_for_exit(process, sessions):
                    return
        urgent_first = sorted(sessions, key=self._holds_resources, reverse=True)
        for session, machine in product(urgent_first, self._machines_in_use()):
            while not self._apply(machine.farewell(session)) and machine.holds_resources(session):
                if self._closed.wait(_RETRY_DELAY):
                    return

    def _machines_in_use(self) -> list[FarewellFSM]:
        if not all(machine.needs_farewells() for machine in self.machines):
            with suppress(RaftError):  # a restarted node may still be replaying its log
                self._node.read_barrier(_CATCH_UP_TIMEOUT).result(_CATCH_UP_TIMEOUT)
        return [machine for machine in self.machines if machine.needs_farewells()]

    def _wait_for_exit(self, process: PeerProcess, sessions: list[bytes]) -> bool:
        """Return True when the process exits, or False once its exit no longer matters here."""
        while process.pidfd >= 0 and not self._closed.is_set():
            if not any(self._holds_resources(s) and not self._is_in_use(s) for s in sessions):
                break
            if process.wait_for_exit(_PROCESS_EXIT_GRACE):
                return True
        return False

    def _holds_resources(self, session: bytes) -> bool:
        return any(machine.holds_resources(session) for machine in self.machines)

    def _apply(self, command: bytes) -> bool:
        """Apply a command, unless it is empty. Return False if that failed or may have failed."""
        try:
            if command:
                self._node.call(command)
        except RaftError, TimeoutError:
            return False
        return True
