"""Test what `raft.applying` says about a process that ends at a given moment."""

import pytest

from raft.engine.fsm.state_machine import Applier
from raft.snapshots import InmemSnapshotStore
from raft.status.apply_marker import ApplyMarker, Unfinished, read_unfinished
from raft.testing.fsm import RecordingFSM
from raft.types import Log, LogType


class Shop(RecordingFSM):
    """Copies the file as a crash in the entry `fatal` would leave it."""

    def __init__(self, path, fatal):
        super().__init__()
        self.path, self.fatal, self.left = path, fatal, None

    def apply(self, log):
        if log.index == self.fatal:
            self.left = self.path.read_bytes()


class BatchingShop(Shop):
    def apply_batch(self, logs):
        return list(map(self.apply, logs))


def run(folder, kind=Shop, *, crash_in=0, upto=5):
    """Start, apply one batch, and return what the file says afterwards."""
    fsm, marker = kind(folder / "raft.applying", crash_in), ApplyMarker(folder)
    marker.open()
    logs = [Log(index=i, term=1, type=LogType.COMMAND, data=b"x") for i in range(1, upto + 1)]
    Applier(fsm, InmemSnapshotStore(), None, marker=marker).apply(logs)
    marker.close()
    if fsm.left:
        fsm.path.write_bytes(fsm.left)
    return read_unfinished(folder)


def test_the_exact_entry_of_a_batch_is_named_until_it_is_applied(tmp_path):
    assert run(tmp_path, crash_in=3) == Unfinished(3, 3, times=1)
    assert run(tmp_path, upto=2) == Unfinished(3, 3, times=1)
    assert run(tmp_path, crash_in=3) == Unfinished(3, 3, times=2)
    assert run(tmp_path) is None


@pytest.mark.parametrize("other", [2, 4])
def test_crashes_in_different_entries_blame_neither(tmp_path, other):
    run(tmp_path, crash_in=3)

    assert "cause" not in run(tmp_path, crash_in=other).describe(tmp_path).summary


def test_a_batch_that_has_crashed_is_replayed_one_entry_at_a_time(tmp_path):
    assert run(tmp_path, BatchingShop, crash_in=3) == Unfinished(1, 5, times=1)
    assert run(tmp_path, BatchingShop, crash_in=3) == Unfinished(3, 3, times=1)
    assert run(tmp_path, BatchingShop, crash_in=3) == Unfinished(3, 3, times=2)


def test_a_node_runs_without_the_file(tmp_path):
    (tmp_path / "raft.applying").mkdir()

    assert run(tmp_path) is None


def test_a_truncated_file_is_replaced(tmp_path):
    (tmp_path / "raft.applying").write_bytes(b"\xff")

    assert run(tmp_path, crash_in=3) == Unfinished(3, 3, times=1)
