"""Test that a store in an older format is migrated only if there is enough free disk space."""

import shutil
import sqlite3
from pathlib import Path

import pytest

from raft.errors import DiskFullError
from raftsqlite import SQLiteStore, migrations, schema
from raftsqlite.migrations import pack_log, space_needed_to_pack

VECTORS = Path(__file__).parents[2] / "vectors"


@pytest.mark.parametrize("version", ["store-v1", "store-v2"])
def test_without_room_an_older_store_stays_as_it_is(
    version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = shutil.copytree(VECTORS / version, tmp_path / "n1") / "raft.db"
    before = path.read_bytes()

    with monkeypatch.context() as patch:
        patch.setattr(migrations, "free_bytes", lambda _: 1 << 20)
        with pytest.raises(DiskFullError, match=r"needs 2 MB, but only 1 MB are free"):
            SQLiteStore(path)

    assert path.read_bytes() == before
    assert not path.with_name("raft.db-wal").exists()
    with SQLiteStore(path) as store:
        assert (store.first_index(), store.last_index()) == (3, 9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "size"), [(50_000, 0), (50_000, 27), (20_000, 100), (4_000, 1000), (8, 1_000_000)]
)
def test_the_room_that_is_asked_for_is_enough(count: int, size: int, tmp_path: Path) -> None:
    path = tmp_path / "raft.db"
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
    for step in migrations.MIGRATIONS[:2]:
        step(connection)
    schema._configure(connection, "OFF")
    connection.execute("BEGIN")
    rows = ((index, 1, 0, bytes(size), b"", 10**18, 2**31) for index in range(1, count + 1))
    connection.executemany("INSERT INTO log VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
    connection.execute("COMMIT")
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    before = path.stat().st_size
    room = space_needed_to_pack(connection)

    connection.execute("BEGIN")
    pack_log(connection)
    connection.execute("COMMIT")
    connection.execute("PRAGMA wal_checkpoint(PASSIVE)")

    taken = path.with_name("raft.db-wal").stat().st_size + path.stat().st_size - before
    connection.close()
    assert room / 2 < taken <= room
