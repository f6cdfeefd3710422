"""The file `raft.applying`, which names the entries that were being applied when a process ended.

A crash or a kill runs no handler, so the indexes must be in the file before `apply` is called. A
system call for each entry would slow every command, so the file names a batch. The next start
applies that batch one entry at a time, and another crash then names the entry.

The file is only a hint for operators, so it is never synced, and an error is ignored. It must not
be mapped into memory: a page fault waits for the disk while it holds the GIL, and raises SIGBUS if
a copy-on-write file system is full.

A process can end in an innocent entry, for example by a kill. So an entry is blamed only if the
file names it alone twice in a row.
"""

import os
import shlex
import struct
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raft.status.findings import Finding, Kind
from raft.util import system
from raft.util.files import open_file, read_file

_FILE_NAME = "raft.applying"
# The first and the last entry being applied, and the earlier `Unfinished`. The first is 0 between
# batches, and the last may be 0 for a single entry.
_RECORD = struct.Struct("5Q")
_BATCH, _EARLIER = struct.Struct("2Q"), struct.Struct("3Q")  # its two parts


class Unfinished(NamedTuple):
    """The entries that a process was applying when it ended, and how often that has happened."""

    first: int
    last: int
    times: int

    def describe(self, folder: Path) -> Finding:
        """Return the finding for the server whose data directory is `folder`."""
        entries, steps = f"entry {self.first}", ["Let the server run, so that it tries again."]
        if self.first != self.last:
            entries = f"the batch of entries {self.first} to {self.last}"
            steps = ["Let the server run, so that it tries these entries one at a time."]
        summary = f"This server was last seen applying {entries}, and has not finished that."
        if self.times == 1:
            summary += " A kill or a power cut can also leave it there."
        else:
            summary += (
                f" Its process has ended there {self.times} times, so that command is probably"
                " the cause."
            )
        if self.first == self.last:
            show = f"raft inspect {shlex.quote(str(folder))} --log | grep ^{self.first},"
            repair = (
                f"If it crashes or hangs there, stop it, show the entry with `{show}`, and see"
                " `raft help when a command crashes or hangs`."
            )
            steps = [repair] if self.times > 1 else [*steps, repair]
        return Finding(Kind.HALTED, summary, steps)


def read_unfinished(folder: Path) -> Unfinished | None:
    """Return the entries that the server in `folder` has begun to apply and never finished."""
    try:
        current, batch_end, *rest = _RECORD.unpack(read_file(folder / _FILE_NAME, _RECORD.size))
    except OSError, struct.error:
        return None
    earlier = Unfinished(*rest)
    if not current:
        return earlier if earlier.first else None
    last = max(current, batch_end)
    is_repeated = earlier.first == earlier.last == current == last
    return Unfinished(current, last, earlier.times + 1 if is_repeated else 1)


class ApplyMarker:
    """A running node's side of the file. Only the FSM thread writes, and any thread may read."""

    def __init__(self, folder: Path | None = None) -> None:
        self.folder, self._has_file = folder or Path(), folder is not None
        self.unfinished = None if folder is None else read_unfinished(folder)
        self._earlier = _EARLIER.pack(*(self.unfinished or (0, 0, 0)))
        # The entries that the FSM is working on, or 0. A caller that applies a batch entry by entry
        # narrows them down, so that a hang is reported exactly. That does not reach the file.
        self.first = self.last = 0
        self._descriptor: int | None = None
        self._close_file: Callable[[], object] = lambda: None

    def open(self) -> None:
        """Begin to write the file. A start that is refused before this leaves the folder alone."""
        if not self._has_file:
            return
        with suppress(OSError):
            self._descriptor = open_file(self.folder / _FILE_NAME, os.O_WRONLY | os.O_CREAT)
            # A node whose start fails never calls `close`.
            finalizer = weakref.finalize(self, os.close, self._descriptor)
            finalizer.atexit = False  # the FSM thread may still write
            self._close_file = finalizer
        self.show(0, 0)

    def show(self, first: int, last: int) -> None:
        """Record that the entries from `first` to `last` are about to be applied.

        Pass zeros afterwards, so that a later kill is not blamed on them.
        """
        self.first, self.last = first, last
        if self._descriptor is not None:
            try:
                system.pwrite(self._descriptor, _BATCH.pack(first, last) + self._earlier, 0)
            except OSError:
                pass  # on a full disk, for example; the next write tries again

    def advance_to(self, index: int) -> None:
        """Forget the unfinished entries if the state at `index` includes them."""
        if self.unfinished is not None and index >= self.unfinished.last:
            self.unfinished, self._earlier = None, bytes(_EARLIER.size)
            self.show(0, 0)

    def close(self) -> None:
        """Stop writing the file."""
        self._descriptor = None
        self._close_file()
