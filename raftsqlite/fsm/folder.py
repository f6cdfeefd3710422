"""The folder `state` in a node's folder, and the generations of the database in it.

A restore writes a new file and renames it to `state-N.db`, with the next number. The file with the
highest number is the state, so that rename switches atomically. Open readers keep their file.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raft.errors import StoreLockedError
from raft.util import system
from raft.util.files import check_directory, make_directories
from raft.util.system import sync_directory
from raftsqlite.locking import LockFile

MOVE_ADVICE = (
    "Move the folder {folder} away and start the node again. It then rebuilds the state from its"
    " snapshot and its log. Keep the old folder until you have checked the data"
)

_GENERATION = re.compile(r"state-(\d+)\.db")
_OWN_FILE = re.compile(r"(state-\d+\.db|incoming\.tmp)(-wal|-shm|-journal)?")
_held_locks: set[LockFile] = set()


class StateFolder:
    """Names the files of one state. Only the holder of the lock may change them."""

    def __init__(self, node_folder: str | os.PathLike[str]) -> None:
        self.path = Path(node_folder, "state").absolute()
        self.standby_marker = self.path / "standby"  # exists while the state must not be read
        self._lock: LockFile | None = None

    def lock(self) -> None:
        """Create the folder if needed, and lock it. Raise `StoreLockedError` if it is in use."""
        if self._lock in _held_locks:
            return
        make_directories(self.path)
        check_directory(self.path)
        try:
            self._lock = LockFile(str(self.path / "lock"), str(self.path))
        except StoreLockedError:
            raise StoreLockedError(
                f"{self.path} is in use by another SQLiteFSM, in this process or another one. Give"
                " each node its own folder. To read the state, use raftsqlite.reading()"
            ) from None
        _held_locks.add(self._lock)

    def unlock(self) -> None:
        """Release the lock, if this process holds it."""
        lock, self._lock = self._lock, None
        if lock is not None and lock in _held_locks:
            _held_locks.remove(lock)
            lock.release()

    def current(self) -> Path | None:
        """Return the file that holds the state, or None if there is none."""
        number = self._newest_number()
        return self.path / f"state-{number}.db" if number else None

    @contextmanager
    def next_generation(self) -> Iterator[Path]:
        """Yield a path to write and sync a database at. It becomes the state unless that raises."""
        self.remove_leftovers()
        incoming = self.path / "incoming.tmp"
        try:
            yield incoming
        except BaseException:
            self.remove_leftovers()
            raise
        incoming.rename(self.path / f"state-{self._newest_number() + 1}.db")
        sync_directory(self.path)

    def remove_leftovers(self) -> None:
        """Delete earlier generations, and the files of an interrupted restore."""
        current = self.current()
        for name in sorted(os.listdir(self.path)):
            match = _OWN_FILE.fullmatch(name)
            if match and self.path / match[1] != current:
                with suppress(*system.IN_USE_ERRORS):  # a reader has it open: try again next time
                    (self.path / name).unlink(missing_ok=True)

    def _newest_number(self) -> int:
        try:
            names = os.listdir(self.path)
        except FileNotFoundError, NotADirectoryError:
            return 0
        return max(
            (int(match[1]) for match in map(_GENERATION.fullmatch, names) if match), default=0
        )


def _drop_inherited_locks() -> None:
    """Close the lock files in a forked child, which could otherwise outlive its parent."""
    while _held_locks:
        _held_locks.pop().close_without_unlock()


system.register_at_fork(after_in_child=_drop_inherited_locks)
