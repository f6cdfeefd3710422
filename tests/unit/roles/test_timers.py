"""Test that the leader appends entries on time for state machines that have timers."""

import pytest

from raft.consensus.leader import Leader
from raft.consensus.state import HardState
from raft.interfaces import TimedFSM, Wake
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, servers
from raft.types import RaftState


class Alarm(RecordingFSM, TimedFSM):
    """Wants one entry a second after the last one."""

    def wake(self):
        logs = self.logs()
        return Wake(logs[-1].term, logs[-1].appended_at + 10**9, b"tick") if logs else None


class OwnWake(RecordingFSM):
    """Has a method of that name for itself."""

    def wake(self, device):
        raise AssertionError("only the application may call this")


class FailingAlarm(Alarm):
    def wake(self):
        raise OSError("no such file")


class WrongAlarm(Alarm):
    def wake(self):
        return 5.0


def leading(fsm):
    """A lone leader that has taken one command."""
    node = ScriptedNode(configuration=servers("n1"), fsm=fsm, hard_state=HardState(2, "n1", "n1:1"))
    node.start(Leader)
    node.apply(b"first")
    return node


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, ExactlyOnce, SharedMachine])
def test_a_state_machine_gets_the_entries_that_it_wants_in_time(wrap):
    machine = Alarm()
    node = leading(wrap(machine))

    node.runtime.advance(0.9)
    assert machine.commands() == [b"first"]
    node.runtime.advance(2.2)

    assert machine.commands() == [b"first", b"tick", b"tick", b"tick"]


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, ExactlyOnce, SharedMachine])
@pytest.mark.parametrize("kind", [OwnWake, FailingAlarm, WrongAlarm])
def test_no_wake_of_an_application_ends_a_leadership(kind, wrap, caplog):
    """2236290 knew no such contract, and people have methods of that name."""
    machine = kind()
    node = leading(wrap(machine))

    node.runtime.advance(2.0)

    assert node.apply(b"second").result(0) == 2
    assert node.core.state.role is RaftState.LEADER
    assert caplog.text.count("timers are disabled") == (kind is not OwnWake)
