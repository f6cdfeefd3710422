"""Test that `open_partially` verifies only what is read, and never returns a damaged byte."""

import random
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from raft.errors import SnapshotCorruptError, SnapshotError
from raft.snapshots import FileSnapshotStore
from raft.types import SNAPSHOT_VERSION, Configuration

MIB = 1 << 20
CONTENT = random.Random(1).randbytes(5 * MIB + 17)


def write(base: Path, content: bytes = CONTENT) -> tuple[FileSnapshotStore, Path]:
    store = FileSnapshotStore(base)
    sink = store.create(SNAPSHOT_VERSION, 5, 1, Configuration([]), 1, unsettled=True)
    sink.write(content)
    sink.close()
    store.settle(sink.id())
    return store, base / "snapshots" / sink.id()


def flip(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("size", [0, 100, 4 * MIB, len(CONTENT)])
def test_a_partial_reader_can_read_everything(tmp_path: Path, size: int) -> None:
    store, folder = write(tmp_path, CONTENT[:size])
    meta, reader = store.open_partially(folder.name)
    with closing(reader):
        assert reader.read(7) + reader.read() + reader.read(1) == CONTENT[:size]
    assert [meta] == store.list()
    assert (folder / "checkpoints.bin").exists() == (size >= 4 * MIB)


def test_reading_the_start_does_not_verify_the_rest(tmp_path: Path) -> None:
    store, folder = write(tmp_path)
    flip(folder / "state.bin", MIB)
    with closing(store.open_partially(folder.name)[1]) as reader:
        assert reader.read(300_000) == CONTENT[:300_000]


@pytest.mark.parametrize("offset", [0, MIB - 1, MIB, 3 * MIB, len(CONTENT) - 1])
def test_a_damaged_byte_is_never_returned(tmp_path: Path, offset: int) -> None:
    store, folder = write(tmp_path)
    flip(folder / "state.bin", offset)
    with closing(store.open_partially(folder.name)[1]) as reader:
        for _ in range(2):
            with pytest.raises(SnapshotCorruptError):
                reader.read(offset + 1)


def test_a_truncated_snapshot_is_refused_at_once(tmp_path: Path) -> None:
    store, folder = write(tmp_path)
    (folder / "state.bin").write_bytes(CONTENT[:-1])
    with pytest.raises(SnapshotCorruptError):
        store.open_partially(folder.name)


@pytest.mark.parametrize(
    "damage",
    [
        Path.unlink,
        lambda path: path.write_bytes(b"short"),
        lambda path: path.write_bytes(bytes(MIB)),
        *(lambda path, offset=offset: flip(path, offset) for offset in (0, 7, 8, -1)),
    ],
)
def test_damaged_checkpoints_cost_only_time(tmp_path: Path, damage: Callable[[Path], None]) -> None:
    store, folder = write(tmp_path)
    damage(folder / "checkpoints.bin")
    with closing(store.open_partially(folder.name)[1]) as reader:
        assert reader.read(10) + reader.read() == CONTENT

    flip(folder / "state.bin", 3)
    with (
        pytest.raises(SnapshotCorruptError),
        closing(store.open_partially(folder.name)[1]) as reader,
    ):
        reader.read(10)


@pytest.mark.parametrize("snapshot_id", ["1-2-3", "../other"])
def test_an_unknown_snapshot_cannot_be_opened(tmp_path: Path, snapshot_id: str) -> None:
    with pytest.raises(SnapshotError):
        FileSnapshotStore(tmp_path).open_partially(snapshot_id)
