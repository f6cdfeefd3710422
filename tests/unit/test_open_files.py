"""Windows cannot move a folder that has an open file. Wine can, so these tests model that rule."""

import errno
from pathlib import Path

import pytest

from raft import Configuration, FileSnapshotStore
from raft.errors import SnapshotError
from raft.util import system


@pytest.fixture(autouse=True)
def windows_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "OPEN_FILES_PIN_FOLDERS", True)
    monkeypatch.setattr(system, "IN_USE_ERRORS", (PermissionError,))
    monkeypatch.setattr(system, "_IN_USE_RETRY_DELAY", 0)


def _sink_that_is_in_use(folder: Path, monkeypatch: pytest.MonkeyPatch, attempts: int):
    """Return a store and a sink, whose folder another program pins for so many renames."""
    store = FileSnapshotStore(folder)
    sink = store.create(1, 5, 1, Configuration(), 0)
    sink.write(b"state")
    rename, pins = Path.rename, [True] * attempts

    def rename_unless_pinned(path: Path, target: Path) -> Path:
        if not sink._state_file.closed or (pins and pins.pop()):
            raise PermissionError(errno.EACCES, "Access is denied")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", rename_unless_pinned)
    return store, sink


def test_a_snapshot_is_published_once_no_file_of_it_is_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, sink = _sink_that_is_in_use(tmp_path, monkeypatch, 3)
    sink.close()
    assert [meta.index for meta in store.list()] == [5]


def test_a_snapshot_that_stays_in_use_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, sink = _sink_that_is_in_use(tmp_path, monkeypatch, 1000)
    with pytest.raises(SnapshotError, match="denied"):
        sink.close()
    assert store.list() == []
