"""Test when a node that starts from a sealed snapshot restores it over a state on disk."""

import pytest

from raft.engine.releases.labels import ENTRY_PREFIX, SEALED, label_header
from raft.engine.versions.tracker import make_release_entry
from raft.errors import StateMismatchError
from raft.persistent import PersistentFSM, Position
from raft.testing.script import ScriptedNode
from raft.types import EntryID, Log, LogType

SEAL = 2  # the index of the seal, and of the snapshot
NOOP, OPENING = (LogType.NOOP, b"", b""), make_release_entry(ENTRY_PREFIX + b"b")


class OnDisk(PersistentFSM):
    def __init__(self, index, term=1):
        self.stored, self.is_restored = Position(index, term).encode(), False

    def load_position(self):
        return self.stored

    def store_position(self, position):
        self.stored = position

    def apply(self, log):
        pass

    def snapshot(self):
        return b"state"

    def restore(self, reader):
        self.is_restored = reader.read() == b"state"


def start(machine, *later_entries, former_end=None):
    kinds = make_release_entry(ENTRY_PREFIX + b"- a"), *later_entries
    node = ScriptedNode(log=[Log(i, 1, *each).sealed() for i, each in enumerate(kinds, SEAL)])
    sink = node.snapshots.create(1, SEAL, 1, node.configuration, 1)
    sink.write(label_header(SEALED) + b"state")
    sink.close()
    if former_end:
        node.core.corruption.record_former_end(EntryID(1, former_end))
    node.restarted(fsm=machine, config={"release": "b"})


@pytest.mark.parametrize(("position", "is_restored"), [(2, True), (3, True), (4, False)])
def test_a_state_is_restored_unless_it_has_passed_an_opening(position, is_restored):
    machine = OnDisk(position)

    start(machine, NOOP, OPENING)

    assert machine.is_restored == is_restored


def test_a_state_is_restored_if_its_last_entries_were_corrupt():
    machine = OnDisk(4)

    start(machine, NOOP, former_end=4)

    assert machine.is_restored


@pytest.mark.parametrize(("index", "term"), [(4, 1), (3, 2)])
def test_a_state_from_another_log_is_not_overwritten(index, term):
    machine = OnDisk(index, term)

    with pytest.raises(StateMismatchError):
        start(machine, NOOP)

    assert not machine.is_restored
