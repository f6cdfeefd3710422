"""Test the copy that `recover_cluster` keeps of the library's own stores."""

import errno
from contextlib import ExitStack

import pytest

from raft import (
    Config,
    Configuration,
    FileSnapshotStore,
    Log,
    Server,
    SnapshotError,
    bootstrap_cluster,
    recover_cluster,
)
from raft.engine.lifecycle.interception import Stores
from raft.hosting.inspection import inspect_data_directory, inspect_stores
from raft.stores import InmemStore, LogCache, SegmentLog
from raft.testing.fsm import RecordingFSM
from raftsqlite import SQLiteStore

pytestmark = pytest.mark.real_time

OLD = Configuration([Server(f"n{n}", f"n{n}:1") for n in (1, 2, 3)])
NEW = Configuration([Server("n1", "n1:1")])


@pytest.fixture
def opened():
    with ExitStack() as stack:
        yield stack.enter_context


def fill(logs, stable, folder):
    stores = Stores(logs, stable, FileSnapshotStore(folder))
    bootstrap_cluster(Config("n1"), *stores, OLD)
    logs.store_log(Log(2, 1, data=b"kept").sealed())
    return stores


def recover(stores):
    recover_cluster(Config("n1"), RecordingFSM(), *stores, NEW)


@pytest.mark.parametrize("kind", ["sqlite", "cache", "segments"])
def test_each_recovery_keeps_a_complete_folder(kind, tmp_path, opened):
    logs = store = opened(SQLiteStore(tmp_path / "raft.db"))
    if kind != "sqlite":
        logs = (
            LogCache(1, store) if kind == "cache" else opened(SegmentLog(tmp_path / "log", store))
        )
    stores, before = fill(logs, store, tmp_path), []

    for _ in range(4):  # more than the snapshot store retains
        before.append(inspect_stores(stores))
        recover(stores)

    copies = sorted(tmp_path.glob("before-recovery-*"))
    assert [inspect_data_directory(each) for each in copies] == before
    assert not list(tmp_path.glob("*/log-store"))


def test_two_stores_with_the_same_file_name_are_both_kept(tmp_path, opened):
    logs, stable = (opened(SQLiteStore(tmp_path / name / "raft.db")) for name in "ab")

    recover(fill(logs, stable, tmp_path))

    copy = opened(SQLiteStore(tmp_path / "before-recovery-1/log-store/raft.db"))
    assert copy.get_log(2).data == b"kept"


def test_recovery_stops_if_the_copy_fails(tmp_path, opened, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    store = opened(SQLiteStore(tmp_path / "raft.db"))
    stores = fill(store, store, tmp_path)
    before, files = inspect_stores(stores), set(tmp_path.iterdir())
    monkeypatch.setattr(store._database, "_copy_to", fail)

    with pytest.raises(SnapshotError, match=r"nothing was recovered.*No space"):
        recover(stores)

    assert (inspect_stores(stores), set(tmp_path.iterdir())) == (before, files)


def test_other_stores_are_recovered_without_a_copy(tmp_path):
    store = InmemStore()
    stores = fill(store, store, tmp_path)

    recover(stores)

    assert stores.snapshots.list()[0].configuration == NEW
    assert not list(tmp_path.glob("before-recovery-*"))
