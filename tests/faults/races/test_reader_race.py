"""Test a read that arrives just as the entry that it waits for is being applied."""

import threading

from raft.engine.fsm.state_machine import Applier
from raft.futures import Future
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, entries

SECONDS = 5.0


class Preempted:
    """A state machine; who asks for its position from main loses the interpreter just after."""

    def __init__(self, machine: Applier, switch: object) -> None:
        self._machine, self._switch = machine, switch

    @property
    def index(self):
        before = self._machine.index
        self._switch()
        return before


def test_a_read_does_not_miss_the_moment_in_which_its_entry_is_applied():
    """No reader's lock, no look for readers: else nobody looks again until the next entry."""
    node = ScriptedNode(log=entries(2, terms=(1,)), fsm=RecordingFSM())
    runner = node.core.fsm
    runner._lock = threading.Lock()
    machine = runner._machine
    started = threading.Event()

    def move_on():
        runner._machine = machine
        machine.apply(node.core.raft_log.entries(1, 2, 10**6))
        started.set()
        runner._complete_readers()

    fsm_thread = threading.Thread(target=move_on, daemon=True)

    def switch():
        fsm_thread.start()
        started.wait(SECONDS)
        fsm_thread.join(0.05)  # it ends, or it waits for the lock that we hold

    runner._machine = Preempted(machine, switch)
    future = Future()
    runner.notify_when_applied(2, future)
    fsm_thread.join(SECONDS)

    assert future.result(0) == 2
