"""Stores the marks of a server's recent results, in memory and in the file `raft.results`.

The file begins with `Findings`, as JSON behind a checksum. A ring of slots follows, each with an
entry's index and timestamp, its latest mark, and the mark that this server has acknowledged, or 0.
The file is never synced, and nothing depends on it: without it, fewer results are compared.
"""

import os
import struct
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from itertools import compress
from json import dumps, loads  # by name, because a test of the application may patch `json.dumps`
from operator import attrgetter
from pathlib import Path

from raft.logs import Logger
from raft.types import NO_INDEX, Log
from raft.util import system
from raft.util.files import open_file, read_file

WINDOW = 1 << 16  # slots in the ring
_SLOT = struct.Struct("<QqQQ")  # aligned, so that no sector's boundary can tear it
_HEAD_BYTES = 512
_MAX_UNWRITTEN_BYTES = 1024 * _SLOT.size
_INDEX, _APPENDED_AT = attrgetter("index"), attrgetter("appended_at")


@dataclass(slots=True)
class Findings:
    """The conclusions about a server's results that must survive a restart. Most are indexes."""

    checked: int = NO_INDEX  # differences up to here have been judged
    decided: int = NO_INDEX  # the latest verdict or acceptance, which a replay must not repeat
    disputed: int = NO_INDEX  # an entry whose results differ between servers
    disputed_mark: int = 0
    changed: int = NO_INDEX  # the first entry whose replay changed an acknowledged result
    copy_name: str = ""  # the folder that was kept then
    copy_end: int = NO_INDEX  # the last entry that had been applied before that replay
    results_vary: bool = False  # different results have come from equal states


_FINDINGS = [each.name for each in fields(Findings)]


class ResultRecord:
    """The ring and its file. Only the FSM thread changes them, and any thread may read."""

    def __init__(self, path: Path | None, incarnation: str, logger: Logger) -> None:
        self.path, self._logger = path, logger
        self._seed = zlib.crc32(incarnation.encode())  # so that a file counts only beside its log
        self._file: int | None = None
        self.findings, self._ring = Findings(), bytearray()
        self._written = self._end = 0  # the file lacks the ring's bytes between these offsets
        with suppress(OSError, ValueError, TypeError):
            data = b"" if path is None else read_file(path, _HEAD_BYTES + WINDOW * _SLOT.size)
            if data[:4] == self._checksum(data[4:_HEAD_BYTES]):
                stored = loads(data[4:_HEAD_BYTES])  # an older file may have further fields
                self.findings = Findings(**{i: stored[i] for i in _FINDINGS if i in stored})
                self._ring += data[_HEAD_BYTES : len(data) - len(data) % _SLOT.size]
        indexes, _, _, acknowledged = self.columns(0, WINDOW)
        # The last recorded entry, and the last one that was acknowledged before this start.
        self.highest: int = max([self.findings.checked, *indexes])
        self.last_acknowledged: int = max([NO_INDEX, *compress(indexes, acknowledged)])

    def slot(self, index: int) -> tuple[int, ...]:
        """Return the slot for `index`, which may be empty or belong to another entry."""
        return _SLOT.unpack(self._read(index, 1).ljust(_SLOT.size, b"\0"))

    def mark(self, index: int) -> int:
        """Return the mark of an entry, or 0 if it is unknown."""
        found, _, mark, _ = self.slot(index)
        return mark if found == index else 0

    def marks(self, start: int, end: int) -> bytes:
        """Return the packed marks after `start` up to `end`, which must all be recorded."""
        return memoryview(self._read(start + 1, max(0, end - start))).cast("Q")[2::4].tobytes()

    def columns(self, first: int, count: int) -> list[list[int]]:
        """Return consecutive slots as one list for each field, with times as unsigned numbers."""
        slots = self._read(first, count)
        numbers = struct.unpack(f"<{len(slots) // 8}Q", slots)
        return [list(numbers[field::4]) for field in range(4)]

    def _read(self, first: int, count: int) -> bytearray:
        begin = first % WINDOW * _SLOT.size
        end = begin + count * _SLOT.size
        return self._ring[begin:end] + self._ring[: max(0, end - WINDOW * _SLOT.size)]

    def add(self, logs: Sequence[Log], marks: Sequence[int], acknowledged: Sequence[int]) -> None:
        """Record consecutive entries. They reach the file at the next `flush`, or sooner."""
        slots = map(
            _SLOT.pack,
            map(_INDEX, logs),
            map(_APPENDED_AT, logs),
            marks,
            acknowledged,
            strict=False,
        )
        self._put(logs[0].index, b"".join(slots))
        self.highest = max(self.highest, logs[-1].index)

    def accept(self, index: int) -> None:
        """Treat an entry's latest result as the acknowledged one."""
        found, appended_at, mark, acknowledged = self.slot(index)
        if found == index and acknowledged not in (0, mark):
            self._put(index, _SLOT.pack(index, appended_at, mark, mark))

    def _put(self, first: int, slots: bytes) -> None:
        begin = first % WINDOW * _SLOT.size
        if (end := begin + len(slots)) > WINDOW * _SLOT.size:
            room = WINDOW * _SLOT.size - begin
            self._put(first, slots[:room])
            self._put(0, slots[room:])
            return
        if begin != self._end or begin - self._written > _MAX_UNWRITTEN_BYTES:
            self.flush()
            self._written = begin
            self._ring += bytes(max(0, begin - len(self._ring)))
        self._ring[begin:end], self._end = slots, end

    def clear(self, index: int, *, keeps_findings: bool = False) -> None:
        """Forget all marks, and by default the findings. Continue after `index`."""
        self.close()
        self._ring, self._written, self._end, self.highest = bytearray(), 0, 0, index
        if keeps_findings:
            self.findings = replace(self.findings, checked=index)
        else:
            self.findings = Findings(checked=index, results_vary=self.findings.results_vary)
        self.save()

    def has_unwritten(self) -> bool:
        return self._written < self._end and self.path is not None

    def flush(self) -> None:
        """Write the new slots, so that they survive a crash of the process."""
        if self._written < self._end:
            self._write(_HEAD_BYTES + self._written, self._ring[self._written : self._end])
            self._written = self._end

    def save(self) -> None:
        self.flush()
        self._write(0, self._head())

    def close(self) -> None:
        """Write the new slots, and close the file until the next write."""
        self.flush()
        if self._file is not None:
            with suppress(OSError):
                os.close(self._file)
        self._file = None

    def _checksum(self, data: bytes) -> bytes:
        return zlib.crc32(data, self._seed).to_bytes(4)

    def _head(self) -> bytes:
        text = dumps(asdict(self.findings)).encode().ljust(_HEAD_BYTES - 4)
        return self._checksum(text) + text

    def _write(self, offset: int, data: bytes | bytearray) -> None:
        if self.path is None:
            return
        try:
            if self._file is None:
                self._file = open_file(self.path, os.O_WRONLY | os.O_CREAT)
                os.ftruncate(self._file, os.write(self._file, self._head() + self._ring))
            system.pwrite(self._file, data, offset)
        except OSError as error:
            self._logger.warning("results are not recorded on disk until a restart error=%s", error)
            with suppress(OSError):
                self.path.unlink()  # its findings would become stale
            self.path = None
