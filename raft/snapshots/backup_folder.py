"""The folder `<base>/before-switch`, whose backups `engine/releases/kept_states.py` chooses."""

from collections.abc import Callable
from pathlib import Path

from raft.messages import SnapshotReader
from raft.snapshots.archive import write_backup
from raft.types import SnapshotMeta
from raft.util.files import make_directories

_ROOM_FACTOR = 3  # a backup leaves room for two snapshots, which the node needs more


class BackupFolder:
    """Writes the backups in one folder, which is created on first use."""

    def __init__(self, path: Path, check_room: Callable[[int], None]) -> None:
        self.path, self._check_room = path, check_room

    def write(self, name: str, meta: SnapshotMeta, reader: SnapshotReader) -> None:
        """Store a backup atomically and durably."""
        self._check_room(_ROOM_FACTOR * meta.size)
        make_directories(self.path)
        write_backup(meta, reader, self.path / name)
