"""A log in files that only grow, for those who need the shortest way to the disk.

Entries go to the end of the newest file, a *segment*. Each segment has one unbroken run of entries.
A new one is begun when that is large enough, and when entries are replaced: from its first entry
on, it hides those of older segments. A segment is removed when none of its entries counts.

A new segment gets its name once it is durable. So entries are replaced as a whole, or not at all.
"""

from __future__ import annotations

import errno
import os
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Any, NamedTuple

from raft.errors import (
    DiskFullError,
    LogMovedError,
    LogNotFoundError,
    StoreClosedError,
    StoreError,
    StoreReadOnlyError,
)
from raft.interfaces import CommitTrackingLogStore, RangeLogStore, StableStore
from raft.logs import get_logger
from raft.runtime import THREADS, ForkGuard, Runtime
from raft.stores.frames import KEY_BYTES, pack_frame
from raft.stores.segment_files import SegmentFiles, Segments, visible
from raft.stores.segments import NO_SPACE, Places
from raft.types import NO_INDEX, NO_TERM, Log, check_entries
from raft.util.files import check_directory, make_directories

_log = get_logger(__name__)

_SEGMENT_BYTES = 8 << 20  # a new one is begun then; each start of a node reads so much
_MOVED_BYTES = 4 << 20  # of entries that are taken over at a time
_MOST_MISSING = 1024  # entries that cannot be read, and are made up at a time
_ALL = 1 << 62  # more bytes than any log has
_NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)  # other parts of the program may have them all
_DESCRIPTOR_WAIT = 0.05  # seconds until a reading that got none is tried again
_CLOSED, _INTERRUPTED = "it was closed", "a write was interrupted"


class _State(NamedTuple):
    """What the log has. It is replaced as a whole, so that those who read need no lock."""

    lowest: int = 1  # index that was not deleted; above `last` the log is empty
    last: int = NO_INDEX
    commit_index: int = NO_INDEX
    segments: Segments = ()  # whose entries are not all deleted or replaced
    places: Places = Places()  # in the last segment

    def is_empty(self) -> bool:
        """Tell whether the log is empty."""
        return self.lowest > self.last


class SegmentLog:
    """A durable `LogStore` that appends faster than `SQLiteStore`; safe from any thread.

        with SQLiteStore("n1/raft.db") as stable, SegmentLog("n1/log", stable) as logs:
            node = Raft(config, fsm, logs, stable, snapshots, transport)

    It belongs to the stable store of the same node, which must keep other processes out, as
    `SQLiteStore` does, and knows which files there are. Entries in the stable store move here. The
    log has no gaps: what would leave one raises `ValueError`.

    After a write that failed or was interrupted, all writes are refused until `reopen`.

    Args:
        folder: for the files of this log alone; it is made if need be.
        stable: the stable store.
        read_only: change nothing; what would write raises `StoreReadOnlyError`.

    Raises:
        StoreError: the folder and the stable store do not belong together, or entries are lost.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        stable: StableStore,
        *,
        read_only: bool = False,
        runtime: Runtime = THREADS,
    ) -> None:
        self.folder = os.path.realpath(os.fspath(folder))
        self._is_read_only = read_only
        self._runtime = runtime
        self._fork_guard = ForkGuard(f"the SegmentLog of {self.folder}")
        self._lock = runtime.lock()  # held by the thread that writes, for as long as that takes
        # All below changes under the lock. Readers look at `_state` and `_fault` without.
        self._files = SegmentFiles(self.folder, stable, runtime.random_bytes(KEY_BYTES))
        self._state = _State()
        self._staged_commit_index = NO_INDEX
        self._is_confirmed = True  # does another frame follow the last one that counts?
        self._fault = ""  # why nothing can be written
        if not read_only:
            make_directories(self.folder)
            check_directory(self.folder)
        try:
            moves = not read_only and isinstance(stable, RangeLogStore) and _has_entries(stable)
            self._open(moves=moves)
            if moves:
                _move(stable, self)
        except BaseException:  # nobody has a log yet that could be closed
            self._files.close()
            raise

    def __repr__(self) -> str:
        return f"<SegmentLog {self.folder} {self._state.lowest}..{self._state.last}>"

    def __enter__(self) -> SegmentLog:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    # ---- reading ----

    def first_index(self) -> int:
        """Return the first index stored, 0 when empty."""
        state = self._current()
        return NO_INDEX if state.is_empty() else state.lowest

    def last_index(self) -> int:
        """Return the last index stored, 0 when empty."""
        state = self._current()
        return NO_INDEX if state.is_empty() else state.last

    def get_log(self, index: int) -> Log:
        """Return one entry, or raise `LogNotFoundError`."""
        return self.get_range(index, index, 0)[0]

    def get_range(self, first: int, last: int, max_bytes: int) -> list[Log]:
        """Return entries from `first` on, cut at `last` and `max_bytes`, always at least one.

        An entry that the disk has damaged is not intact. Raises `LogNotFoundError` when `first` is
        absent.
        """
        while True:
            state = self._current()
            if not state.lowest <= first <= state.last:
                raise LogNotFoundError(f"log entry {first} not found")
            try:
                found = self._collect(state, first, min(last, state.last), max_bytes)
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS:
                    raise
                self._runtime.event().wait(_DESCRIPTOR_WAIT)
                continue
            if state.segments is self._state.segments:  # else files may have been missing
                return found

    def _collect(self, state: _State, first: int, last: int, max_bytes: int) -> list[Log]:
        found: list[Log] = []
        size = 0
        while first + len(found) <= last:
            for log in self._read(state, first + len(found), last, max_bytes - size):
                size += log.size()
                if found and size > max_bytes:
                    return found
                found.append(log)
        return found

    def _read(self, state: _State, first: int, last: int, max_bytes: int) -> list[Log]:
        """Return at least one entry from `first` on, out of one segment."""
        position = bisect_right(state.segments, first, key=lambda segment: segment.first)
        if position < len(state.segments):
            last = min(last, state.segments[position].first - 1)
        logs: list[Log] = []
        if position:
            segment = state.segments[position - 1]
            places = state.places if position == len(state.segments) else None
            logs += self._files.read(segment, places, first, last, max_bytes)
        if logs and logs[0].index == first:
            return [log for index, log in enumerate(logs, first) if log.index == index]
        following = logs[0].index if logs else last + 1
        return [Log(i, NO_TERM) for i in range(first, min(following, first + _MOST_MISSING))]

    def _current(self) -> _State:
        self._fork_guard.check()
        if self._fault is _CLOSED:
            raise StoreClosedError(f"{self.folder} was closed")
        return self._state

    def is_monotonic(self) -> bool:
        """Return True: this log refuses gaps."""
        return True

    # ---- writing ----

    def store_log(self, log: Log) -> None:
        """Store one entry durably."""
        self.store_logs([log])

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store entries durably, all or none; entries of the same index are replaced."""
        if not logs:
            return
        check_entries(logs)
        with self._lock:
            state = self._current()
            following = max(logs[-1].index + 1, state.lowest)
            if following <= state.last:  # what comes after them stays
                logs = [*logs, *self.get_range(following, state.last, _ALL)]
            self._put(logs[0].index, logs, state.lowest)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        """Delete all entries from `first` on and store `logs`, all of it or nothing."""
        check_entries(logs)
        with self._lock:
            self._put(first, logs, self._current().lowest)

    def delete_range(self, first: int, last: int) -> None:
        """Delete the entries from `first` to `last`, both included, at one end of the log."""
        with self._lock:
            state = self._current()
            if state.is_empty() or first > last or last < state.lowest or first > state.last:
                return
            if first <= state.lowest:
                self._put(state.last + 1, (), min(last, state.last) + 1)
            elif last >= state.last:
                self._put(first, (), state.lowest)
            else:
                raise ValueError(f"without {first} to {last}, {self!r} would have a gap")

    def _put(self, first: int, logs: Sequence[Log], lowest: int) -> None:
        """Have `logs` in place of all entries from `first` on; holding the lock."""
        state, commit_index = self._state, self._state.commit_index
        if first > state.last + 1 and not state.is_empty():
            raise ValueError(f"entry {state.last + 1} is missing before entry {first}")
        if logs and (first < lowest or state.is_empty()):
            lowest = first
        if logs and self._staged_commit_index:
            commit_index = min(self._staged_commit_index, logs[-1].index)
        frame = pack_frame(self._files.key, first, logs, lowest, commit_index)
        if self._is_read_only:
            raise StoreReadOnlyError(f"{self.folder} was opened for reading only")
        if self._fault:
            raise StoreError(f"{self.folder} takes no entries until reopen(): {self._fault}")
        self._fault = _INTERRUPTED  # unless it gets to its end, nobody knows what the disk has
        try:
            end, segments, places = self._files.end, state.segments, state.places
            if end is None or first != state.last + 1 or end.position >= _SEGMENT_BYTES:
                segments = self._files.begin(segments, first, frame)
                places = Places([(first, 0, len(frame))])
            else:
                places.add(first, end.position, end.position + len(frame))
                end.append(frame)
        except OSError as error:
            raise self._failed(error) from error
        self._go_on(_State(lowest, first + len(logs) - 1, commit_index, segments, places))
        self._is_confirmed = False
        if logs:
            self._staged_commit_index = NO_INDEX
        self._fault = ""

    def _failed(self, error: OSError) -> Exception:
        """Refuse further writes, and return what to raise."""
        self._fault = f"a write failed: {error}"
        kind = DiskFullError if error.errno in NO_SPACE else StoreError
        return kind(f"cannot write to {self.folder}: {error}")

    def _go_on(self, state: _State) -> None:
        """Take a state that is durable, and remove the segments that it does not need."""
        before, segments = self._state.segments, state.segments
        while len(segments) > 1 and segments[1].first <= state.lowest:
            segments = segments[1:]
        self._state = state if segments is state.segments else state._replace(segments=segments)
        if segments is not before:
            for segment in set(before) - set(segments):
                segment.remove()

    # ---- opening and closing ----

    def _open(self, *, moves: bool = False) -> None:
        """Find the end of the log, and write it again.

        The process that wrote it may have died of a failed sync. Then the system shows what is not
        on the disk. Only the last write can be such: the others had returned before.
        """
        found = self._files.find(read_only=self._is_read_only, moves=moves)
        if not found:
            return
        frames, start, written = self._files.load(found[-1])
        last = frames[-1]
        state = _State(last.lowest, last.last(), last.commit_index, visible(found))
        state = state._replace(places=Places.of(frames))
        if self._is_read_only:
            self._state = state
            return
        written += _confirmation(self._files.key, state)
        try:
            segments = self._files.resume(state.segments, start, written)
        except OSError as error:
            raise self._failed(error) from error
        self._state = state._replace(segments=found)
        self._go_on(state._replace(segments=segments))

    def reopen(self) -> None:
        """Start over after a failed write; what that one held may be there or not.

        If this fails, call it again later.
        """
        with self._lock:
            self._current()
            self._files.close()
            try:
                self._open()
            except BaseException as error:
                self._fault = f"it could not be opened anew: {error}"
                raise
            self._fault = ""

    def close(self) -> None:
        """Close the files; may be called twice."""
        self._fork_guard.check()
        with self._lock:
            try:
                self._confirm()
            except StoreError as error:  # nothing is lost by it
                _log.warning("the end of the log is not confirmed path=%s: %s", self.folder, error)
            self._files.close()
            self._fault = _CLOSED

    # ---- upkeep ----

    def maintain(self) -> None:
        """Do what makes the next write fast, and the last one sure to be told from a torn one."""
        self._current()
        with self._lock:
            self._confirm()

    def _confirm(self) -> None:
        """Have another frame after the last one: that proves that it was durable."""
        end = self._files.end
        if end is None or self._fault or self._is_confirmed:
            return
        try:
            end.check_name()
            end.write(_confirmation(self._files.key, self._state))
            end.keep_room()
        except OSError as error:
            raise self._failed(error) from error
        self._is_confirmed = True

    def stats(self) -> Mapping[str, int]:
        """Return bytes: those of all files, of which some are free, and those left on the disk."""
        segments, end = self._current().segments, self._files.end
        disk = os.statvfs(self.folder)
        free = end.room() if end is not None else 0
        return {
            "live_bytes": sum(segment.size() for segment in segments) - free,
            "free_bytes": free,
            "room_bytes": disk.f_bavail * disk.f_frsize,
        }

    # ---- how far the log is committed ----

    def stage_commit_index(self, index: int) -> None:
        """Remember the commit index; the next append writes it, no higher than its last entry."""
        self._staged_commit_index = index

    def get_commit_index(self) -> int:
        """Return the durable commit index, 0 for none; never above the last index."""
        return min(self._current().commit_index, self.last_index())


def _confirmation(key: bytes, state: _State) -> bytes:
    """Return a frame without entries, for the end."""
    return pack_frame(key, state.last + 1, (), state.lowest, state.commit_index)


def _has_entries(old: Any) -> bool:
    """Tell whether a stable store has the log, or still has it after a move that failed."""
    try:
        return bool(old.last_index())
    except LogMovedError:
        return False


def _move(old: Any, new: SegmentLog) -> None:
    """Move the entries that a stable store has to an empty log."""
    first, last = old.first_index(), old.last_index()
    while new.last_index() < last:
        logs = old.get_range(max(first, new.last_index() + 1), last, _MOVED_BYTES)
        if isinstance(old, CommitTrackingLogStore):
            new.stage_commit_index(old.get_commit_index())
        new.store_logs(logs)
    old.delete_range(first, last)
