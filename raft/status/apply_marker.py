"""The file `raft.applying`, which names the entry that was being applied when a process ended.

A crash or a kill runs no handler, so the index must be in the file before `apply` is called. The
file is mapped into memory, because a system call for each entry would slow every command. It is
only a hint for operators, so it is never synced, and an error is ignored.

A process can end in an innocent entry, for example by a kill. So an entry is blamed only if the
process ends there a second time.
"""

import mmap
import os
import shlex
import struct
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raft.status.findings import Finding, Kind
from raft.util.files import open_file, read_file

_FILE_NAME = "raft.applying"
# The entry being applied or 0, the last entry of its `apply_batch`, and the earlier `Unfinished`.
_SLOTS = struct.Struct("5Q")
CURRENT, BATCH_END, _EARLIER_FIRST = 0, 1, 2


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
        slots = _SLOTS.unpack(read_file(folder / _FILE_NAME, _SLOTS.size))
    except OSError, struct.error:
        return None
    current, batch_end = slots[CURRENT], slots[BATCH_END]
    earlier = Unfinished(*slots[_EARLIER_FIRST:])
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
        content = _SLOTS.pack(0, 0, *(self.unfinished or (0, 0, 0)))
        # The caller assigns to `slots` itself, because a method call would cost more than that.
        self.slots = memoryview(bytearray(content)).cast("Q")

    def open(self) -> None:
        """Begin to write the file. A start that is refused before this leaves the folder alone."""
        if self._has_file:
            with suppress(OSError, ValueError):
                mapped = _map_file(self.folder / _FILE_NAME, bytes(self.slots))
                self.slots = memoryview(mapped).cast("Q")

    def advance_to(self, index: int) -> None:
        """Forget the unfinished entries if the state at `index` includes them."""
        if self.unfinished is not None and index >= self.unfinished.last:
            self.unfinished, self.slots[_EARLIER_FIRST] = None, 0

    def close(self) -> None:
        """Unmap the file, by dropping the only reference to the mapping."""
        self.slots = memoryview(bytearray(self.slots)).cast("Q")


def _map_file(path: Path, content: bytes) -> mmap.mmap:
    file = open_file(path, os.O_RDWR | os.O_CREAT)
    try:
        os.write(file, content)  # a full disk must fail here, and not later with SIGBUS
        return mmap.mmap(file, len(content))
    finally:
        os.close(file)
