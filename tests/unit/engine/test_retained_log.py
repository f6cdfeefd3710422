"""Test how `trailing_logs`, the size of the entries and a full disk limit the retained log."""

from types import SimpleNamespace

import pytest

from raft import Config, FileSnapshotStore, SnapshotError
from raft.consensus.storage import compaction, size_index
from raft.consensus.storage.compaction import Compaction
from raft.consensus.storage.size_index import LogSizeIndex
from raft.consensus.storage.writer import DiskWriter
from raft.logs import get_logger
from raft.stores.inmem import InmemStore
from raft.stores.segment_log import SegmentLog
from raft.testing.manual import ManualRuntime
from raft.types import ENTRY_OVERHEAD, Log
from raftsqlite import SQLiteStore
from tests.unit.sole_server import Machine, SoleServer

LAST = 1 << 20


@pytest.mark.parametrize(
    ("trailing", "entry_kib", "is_full", "expected"),
    [
        (10_240, 1, False, 10_240),
        (10_240, 32, False, 1024),
        (864_000, 3, False, 864_000),
        (864_000, 32, False, 86_400),
        (864_000, 3, True, 0),
    ],
)
def test_the_size_limit_grows_with_trailing_logs(trailing, entry_kib, is_full, expected):
    sizes, deleted = LogSizeIndex(), []
    for index in range(32, LAST + 1, 32):
        sizes.add(32 * entry_kib * 1024, index)
    config = Config(trailing_logs=trailing)
    compaction = Compaction(
        context=SimpleNamespace(
            runtime=None, config=config, logger=get_logger("raft"), metrics=None
        ),
        state=None,
        disk=SimpleNamespace(is_full=is_full, submit_background=lambda step: step()),
        raft_log=SimpleNamespace(
            durable_index=lambda: LAST, first_index=lambda: 1, compact_step=deleted.append
        ),
        marks=sizes,
        snapshotter=None,
        pending_restore=None,
    )

    compaction.compact(LAST)

    assert LAST - deleted[0] == pytest.approx(expected, abs=32)


@pytest.fixture(params=["sqlite", "segments", "memory"])
def server(request, tmp_path):
    server = SoleServer()
    with (
        SQLiteStore(tmp_path / "raft.db") as sqlite,
        SegmentLog(tmp_path / "log", InmemStore()) as segments,
    ):
        store = {"sqlite": sqlite, "segments": segments, "memory": InmemStore()}[request.param]
        store.store_log(server.store.get_log(1))
        server.stores = store, *server.stores[1:]
        yield server


class Forgetful(Machine):
    def apply(self, log):
        return None


def test_the_size_limit_holds_across_restarts(server, monkeypatch):
    for module in size_index, compaction:
        monkeypatch.setattr(module, "MIB", 1000)  # so the limit is 32 of the commands below
    for _ in range(10):
        node = server.start(Forgetful())
        for _ in range(12):
            node.apply(bytes(1000 - ENTRY_OVERHEAD)).result(1)
        node.snapshot().result(1)
        server.runtime.advance(1.0)
        server.stop()

    log = server.stores[0]
    entries = map(log.get_log, range(log.first_index(), log.last_index() + 1))
    assert 30_000 < sum(each.size() for each in entries) < 34_000


def fill_and_empty(store, megabytes):
    store.store_logs([Log(i, 1, data=bytes(1 << 20)).sealed() for i in range(1, megabytes + 2)])
    store.delete_range(1, megabytes)


def test_the_file_shrinks_while_nothing_is_written(tmp_path):
    runtime = ManualRuntime()
    with SQLiteStore(tmp_path / "raft.db", unsafe_no_sync=True) as store:
        disk = DiskWriter(runtime, [store], 10.0, get_logger("raft"))
        runtime.spawn("disk", disk.run)
        disk.write_inline("burst", lambda: fill_and_empty(store, 40))

        runtime.advance(10.0)

        assert store.stats()["free_bytes"] == 16 << 20
        assert (tmp_path / "raft.db").stat().st_size < 20 << 20
        assert disk._maintenance.due_at == float("inf")
        disk.stop()
        runtime.run()


def test_a_recovery_copy_has_no_free_pages(tmp_path):
    (copy := tmp_path / "copy").mkdir()
    with SQLiteStore(tmp_path / "raft.db") as store:
        fill_and_empty(store, 8)
        store.copy_for_recovery(str(copy))

    assert [each.name for each in copy.iterdir()] == ["raft.db"]
    assert (copy / "raft.db").stat().st_size < 2 << 20
    with SQLiteStore(copy / "raft.db") as store:
        assert store.get_log(9).is_intact()


def test_the_advice_for_a_full_disk_names_the_recovery_copies(tmp_path):
    for name in "before-recovery-10", "before-recovery-2", "snapshots":
        (tmp_path / name).mkdir()
    server = SoleServer()
    server.stores = *server.stores[:2], FileSnapshotStore(tmp_path, runtime=server.runtime)
    node = server.start()
    server.core.disk._maintenance.is_full = True

    findings = " ".join(node.explain())
    server.stop_without_sealing()

    assert f"{tmp_path} that you no longer need: before-recovery-2, before-recovery-10." in findings
    with pytest.raises(SnapshotError, match=r"Free some disk space\. Delete .*before-recovery-10$"):
        server.stores[2].check_room(1 << 60)
