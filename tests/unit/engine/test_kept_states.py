"""Test which states are kept as backups when a switch or a restore replaces them."""

import pytest

from raft.engine.releases.kept_states import KeptStates
from raft.engine.releases.labels import Opening, label_header
from raft.snapshots import InmemSnapshotStore
from tests.unit.fake_node import THREE, FakeCore, FakeLog


class Folder:
    def __init__(self, path):
        self.path, self.is_full, self.snapshots = path, False, InmemSnapshotStore()
        self.snapshots._backup_folder = self
        self.kept = KeptStates(self.snapshots, FakeLog(99), lambda: "c1", FakeCore.logger)

    def write(self, name, meta, reader):
        if self.is_full:
            raise OSError("no space")
        (self.path / name).write_bytes(meta.cluster_id.encode() + reader.read())

    def snapshot(self, index):
        sink = self.snapshots.create(1, index, 1, THREE, 1)
        sink.write(label_header("-") + b" at %d" % index)
        sink.close()
        return self.snapshots.list()[0]

    def open(self, index, sealed_at, sealed="old"):
        self.kept.openings.append(Opening(index, "new", sealed_at, sealed))
        self.kept.catch_up()

    def switch(self, index, sealed="old"):
        self.snapshot(index)
        self.open(index + 1, index, sealed)

    def files(self):
        return {path.stem: path.read_text() for path in self.path.iterdir()}


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path)


def test_the_states_of_the_last_three_switches_are_kept_without_their_label(folder):
    for index in (6, 8, 10, 12):
        folder.switch(index)
    assert folder.files() == {f"{index}-old": f"c1 at {index}" for index in (8, 10, 12)}
    assert [path.stem for path in folder.kept.paths] == ["8-old", "10-old", "12-old"]


def test_the_states_of_the_last_three_restores_are_kept(folder):
    for index in (6, 8, 10, 12):
        folder.kept.keep_replaced(folder.snapshot(index))
    assert set(folder.files()) == {"restore-8", "restore-10", "restore-12"}


def test_a_restart_a_replay_or_an_unsealed_snapshot_adds_no_backup(folder):
    folder.switch(4, sealed="new")
    folder.open(7, sealed_at=6)
    folder.switch(8, sealed="")
    folder.open(9, sealed_at=8)
    assert set(folder.files()) == {"8-unknown"}


def test_the_start_of_the_first_release_is_kept_until_a_switch_has_been_saved(folder):
    folder.snapshot(2)
    folder.open(4, sealed_at=0)
    for index in (4, 5, 6, 7):
        folder.snapshot(index)
        folder.kept.catch_up()
    folder.is_full = True
    folder.switch(8)
    assert (folder.files(), folder.kept.failure) == ({"start": "c1 at 4"}, "no space")
    folder.is_full = False
    folder.switch(10)
    assert (set(folder.files()), folder.kept.failure) == ({"10-old"}, "")


def test_a_disputed_state_is_never_overwritten(folder):
    for index in (6, 8):
        folder.kept.keep_disputed(folder.snapshot(index), 3)
    assert folder.files() == {"disputed-3": "c1 at 6"}
