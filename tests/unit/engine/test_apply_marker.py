"""Test what `raft.applying` says about a process that ends at a given moment."""

import errno
import os
import struct

import pytest

from raft.engine.fsm.state_machine import Applier
from raft.snapshots import InmemSnapshotStore
from raft.status.apply_marker import ApplyMarker, Unfinished, read_unfinished
from raft.testing.fsm import RecordingFSM
from raft.types import Log, LogType
from raft.util import system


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


def command(index):
    return Log(index=index, term=1, type=LogType.COMMAND, data=b"x")


def run(folder, kind=Shop, *, crash_in=0, upto=5):
    """Start, apply one batch, and return what the file says afterwards."""
    fsm, marker = kind(folder / "raft.applying", crash_in), ApplyMarker(folder)
    marker.open()
    logs = [command(i) for i in range(1, upto + 1)]
    applier = Applier(fsm, InmemSnapshotStore(), None, marker=marker)
    while logs:
        del logs[: len(applier.apply(applier.next_batch(logs)))]
    marker.close()
    if fsm.left:
        fsm.path.write_bytes(fsm.left)
    return read_unfinished(folder)


@pytest.mark.parametrize("kind", [Shop, BatchingShop])
def test_a_batch_that_has_crashed_is_replayed_one_entry_at_a_time(tmp_path, kind):
    assert run(tmp_path, kind, crash_in=3) == Unfinished(1, 5, times=1)
    assert run(tmp_path, kind, crash_in=3) == Unfinished(3, 3, times=1)
    assert run(tmp_path, kind, crash_in=3) == Unfinished(3, 3, times=2)


def test_an_entry_is_named_until_it_is_applied(tmp_path):
    run(tmp_path, crash_in=3)

    assert run(tmp_path, crash_in=3) == Unfinished(3, 3, times=1)
    assert run(tmp_path, upto=2) == Unfinished(3, 3, times=1)
    assert run(tmp_path, crash_in=3) == Unfinished(3, 3, times=2)
    assert run(tmp_path) is None


@pytest.mark.parametrize("other", [2, 4])
def test_crashes_in_different_entries_blame_neither(tmp_path, other):
    run(tmp_path, crash_in=3)
    assert run(tmp_path, crash_in=3) == Unfinished(3, 3, times=1)

    assert "cause" not in run(tmp_path, crash_in=other).describe(tmp_path).summary


@pytest.mark.parametrize(
    ("fields", "meaning", "after_another_crash"),
    [
        ((0, 0, 0, 0, 0), None, Unfinished(1, 5, times=1)),
        ((0, 5, 0, 3, 2), None, Unfinished(1, 5, times=1)),  # it cleared only the first indexes
        ((3, 0, 0, 0, 0), Unfinished(3, 3, times=1), Unfinished(3, 3, times=2)),
        ((3, 0, 3, 3, 1), Unfinished(3, 3, times=2), Unfinished(3, 3, times=3)),
        ((0, 0, 3, 3, 2), Unfinished(3, 3, times=2), Unfinished(3, 3, times=3)),
        ((1, 5, 0, 0, 0), Unfinished(1, 5, times=1), Unfinished(3, 3, times=1)),
    ],
)
def test_a_file_of_0_9_0_keeps_its_meaning(tmp_path, fields, meaning, after_another_crash):
    (tmp_path / "raft.applying").write_bytes(struct.pack("5Q", *fields))

    assert read_unfinished(tmp_path) == meaning
    assert run(tmp_path, crash_in=3) == after_another_crash


def test_a_full_disk_fails_no_command_and_the_file_is_written_once_there_is_room(
    tmp_path, monkeypatch
):
    offsets = []

    def fail(_descriptor, _data, offset):
        offsets.append(offset)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    fsm, marker = Shop(tmp_path / "raft.applying", fatal=2), ApplyMarker(tmp_path)
    applier = Applier(fsm, InmemSnapshotStore(), None, marker=marker)
    with monkeypatch.context() as patch:
        patch.setattr(system, "pwrite", fail)
        marker.open()
        assert applier.apply([command(1)]) == [None]
    applier.apply([command(2)])
    marker.close()
    fsm.path.write_bytes(fsm.left)

    assert offsets
    assert read_unfinished(tmp_path) == Unfinished(2, 2, times=1)


def test_the_number_of_writes_does_not_grow_with_the_batch(tmp_path, monkeypatch):
    writes = []
    monkeypatch.setattr(system, "pwrite", lambda *arguments: writes.append(arguments))

    run(tmp_path, upto=1)
    for_one_entry = len(writes)
    run(tmp_path, upto=50)

    assert len(writes) == 2 * for_one_entry > 0


def test_a_node_runs_without_the_file(tmp_path):
    (tmp_path / "raft.applying").mkdir()

    assert run(tmp_path) is None


def test_a_truncated_file_is_replaced(tmp_path):
    (tmp_path / "raft.applying").write_bytes(b"\xff")

    assert run(tmp_path, crash_in=3) == Unfinished(1, 5, times=1)
