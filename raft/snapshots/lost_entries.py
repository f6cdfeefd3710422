"""The files with which a node detects and keeps lost writes (`raft.interfaces.WithLostEntries`).

    <base>/raft.committed                    the commit record
    <base>/lost-entries-<first>-<last>.jsonl   committed entries that a leader lacked

They lie beside the `snapshots` directory, where an operator sees them.
"""

import filecmp
import itertools
import os
import weakref
from collections.abc import Iterable, Sequence
from pathlib import Path

from raft.util import system
from raft.util.files import open_file, read_file
from raft.util.system import sync, sync_directory

COMMIT_RECORD_FILE = "raft.committed"
_MAX_RECORD_BYTES = 1 << 16
_PREFIX, _SUFFIX = "lost-entries-", ".jsonl"
_TEMP_FILE = "lost-entries.tmp"


class LostEntryFiles:
    """Implements `WithLostEntries` in the directory `base`. Failures raise `OSError`."""

    def __init__(self, base: Path) -> None:
        self._base = base
        # The commit record stays open for unsynced writes, which all come from one thread.
        self._record: tuple[int, weakref.finalize[[int], LostEntryFiles]] | None = None

    def read_commit_record(self) -> bytes:
        """Return the commit record, or no bytes if it is missing or unreadable."""
        try:
            return read_file(self._base / COMMIT_RECORD_FILE, _MAX_RECORD_BYTES)
        except OSError:
            return b""

    def write_commit_record(self, record: bytes, *, durably: bool = False) -> None:
        """Overwrite the start of the commit record. Sync it only if `durably` is True."""
        if durably:
            with open(self._open_record(), "wb") as file:
                file.write(record)
                file.flush()
                sync(file.fileno())
            sync_directory(self._base)
            return
        if self._record is None:
            descriptor = self._open_record()
            self._record = descriptor, weakref.finalize(self, os.close, descriptor)
            self._record[1].atexit = False  # the node's daemon thread may still write at exit
        system.pwrite(self._record[0], record, 0)

    def _open_record(self) -> int:
        return open_file(self._base / COMMIT_RECORD_FILE, os.O_WRONLY | os.O_CREAT)

    def close_commit_record(self) -> None:
        """Close the commit record. The next write opens it again."""
        record, self._record = self._record, None
        if record is not None:
            record[1]()

    def save_lost_entries(self, name: str, lines: Iterable[bytes]) -> str:
        """Write a file atomically and durably, and return its path. Never replace another file."""
        unfinished = self._base / _TEMP_FILE
        try:
            with open(open_file(unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), "wb") as file:
                file.writelines(lines)
                file.flush()
                sync(file.fileno())
            names = itertools.chain([name], (f"{name}.{n}" for n in itertools.count(2)))
            paths = (self._base / f"{_PREFIX}{each}{_SUFFIX}" for each in names)
            # After a crash, the same entries are saved again.
            path = next(p for p in paths if not p.exists() or filecmp.cmp(p, unfinished, False))
            unfinished.replace(path)
        finally:
            unfinished.unlink(missing_ok=True)
        sync_directory(self._base)
        return str(path)

    def lost_entry_files(self) -> Sequence[str]:
        """Return the paths of the saved files that are still in the directory."""
        try:
            return sorted(map(str, self._base.glob(f"{_PREFIX}*{_SUFFIX}")))
        except OSError:
            return ()
