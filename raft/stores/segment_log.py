"""`SegmentLog`: a log store in append-only files, for the lowest write latency.

Entries are appended to the newest file, or *segment*. Each segment holds consecutive entries. A new
segment starts when the current one is full, or when entries are replaced. From its first index on,
it supersedes the entries of older segments. A segment is deleted once it has no live entries.

A new segment gets its final name only after it is durable, so replacing entries is atomic.
"""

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
from raft.stores.segment_files import SegmentFiles, Segments, live_segments
from raft.stores.segments import DISK_FULL_ERRNOS, FrameIndex
from raft.types import NO_INDEX, NO_TERM, Log, check_entries
from raft.util import system
from raft.util.files import check_directory, copy_file, make_directories
from raft.util.system import sync_directory

_log = get_logger(__name__)

# Size in bytes at which a new segment starts. A node reads the whole newest segment at startup.
_SEGMENT_BYTES = 8 << 20
_MIGRATION_BATCH_BYTES = 4 << 20  # bytes of entries per batch when migrating from the stable store
_MAX_PLACEHOLDERS = 1024  # maximum placeholders that one read returns for unreadable entries
_UNLIMITED_BYTES = 1 << 62  # a `max_bytes` value that means no limit
# Temporary errors: other parts of the application may be using all file descriptors.
_OUT_OF_DESCRIPTORS_ERRNOS = (errno.EMFILE, errno.ENFILE)
_DESCRIPTOR_RETRY_DELAY = 0.05  # seconds before retrying a read that ran out of file descriptors
_CLOSED, _INTERRUPTED = "it was closed", "a write was interrupted"


class _LogState(NamedTuple):
    """An immutable view of the log. Writers replace it atomically, so readers need no lock."""

    lowest: int = 1  # first index that was not deleted; greater than `last` if the log is empty
    last: int = NO_INDEX
    commit_index: int = NO_INDEX
    segments: Segments = ()  # the segments that still have live entries
    frame_index: FrameIndex = FrameIndex()  # frame index of the newest segment

    def is_empty(self) -> bool:
        """Return True if the log has no entries."""
        return self.lowest > self.last


class SegmentLog:
    """A durable `LogStore` that appends faster than `SQLiteStore`. Thread-safe.

        with SQLiteStore("n1/raft.db") as stable, SegmentLog("n1/log", stable) as logs:
            node = Raft(config, fsm, logs, stable, snapshots, transport)

    The log is tied to the node's stable store, which records the newest segment file. That store
    must lock out other processes, as `SQLiteStore` does. If it holds log entries, they are migrated
    to this log. Gaps are not allowed: an operation that would leave one raises `ValueError`.

    If the migration fails, the entries stay in the stable store, and the next start tries again.
    Afterwards, that store refuses to act as a log store. The node fetches a corrupt entry from the
    leader. But if the end of the log is unreadable, or its newest file is missing, the log refuses
    to open, and you must rebuild the server.

    After a write fails or is interrupted, all writes are rejected until `reopen`.

    Args:
        folder: a directory that only this log uses. It is created if needed.
        stable: the stable store of the same node.
        read_only: do not modify any file. Writes raise `StoreReadOnlyError`.

    Raises:
        StoreError: the directory belongs to another stable store, or entries have been lost.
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
        self._lock = runtime.lock()  # held for the whole duration of a write
        # The fields below change under the lock. Readers access `_state` and
        # `_unwritable_reason` without it.
        self._files = SegmentFiles(self.folder, stable, runtime.random_bytes(KEY_BYTES))
        self._state = _LogState()
        self._staged_commit_index = NO_INDEX
        self._is_confirmed = True  # False until a confirmation frame follows the last write
        self._unwritable_reason = ""  # why writes are rejected; empty while the log is writable
        if not read_only:
            make_directories(self.folder)
            check_directory(self.folder)
        try:
            migrating = not read_only and isinstance(stable, RangeLogStore) and _has_entries(stable)
            self._open(migrating=migrating)
            if migrating:
                _migrate_entries(stable, self)
        except BaseException:  # the caller gets no object to close, so close the files here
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

    def copy_for_recovery(self, folder: str) -> None:
        """Copy the segments into a new directory in `folder`. `recover_cluster` calls this."""
        target = os.path.join(folder, os.path.basename(self.folder))
        with self._lock:
            os.mkdir(target, 0o700)
            for segment in self._files.list_segments(read_only=True, migrating=False):
                copy_file(segment.path, os.path.join(target, os.path.basename(segment.path)))
            sync_directory(target)

    # ---- reading ----

    def first_index(self) -> int:
        """Return the index of the first stored entry, or 0 if the log is empty."""
        state = self._current_state()
        return NO_INDEX if state.is_empty() else state.lowest

    def last_index(self) -> int:
        """Return the index of the last stored entry, or 0 if the log is empty."""
        state = self._current_state()
        return NO_INDEX if state.is_empty() else state.last

    def get_log(self, index: int) -> Log:
        """Return the entry at `index`, or raise `LogNotFoundError`."""
        return self.get_range(index, index, 0)[0]

    def get_range(self, first: int, last: int, max_bytes: int) -> list[Log]:
        """Return consecutive entries from `first` to `last`, limited to `max_bytes` in total.

        The result has at least one entry. A corrupt entry is returned, but fails `Log.is_intact`.
        Raises `LogNotFoundError` if there is no entry at `first`.
        """
        while True:
            state = self._current_state()
            if not state.lowest <= first <= state.last:
                raise LogNotFoundError(f"log entry {first} not found")
            try:
                found = self._read_range(state, first, min(last, state.last), max_bytes)
            except OSError as error:
                if error.errno not in _OUT_OF_DESCRIPTORS_ERRNOS:
                    raise
                self._runtime.event().wait(_DESCRIPTOR_RETRY_DELAY)
                continue
            # Retry if the segments changed, because a writer may have deleted a file during the
            # read.
            if state.segments is self._state.segments:
                return found

    def _read_range(self, state: _LogState, first: int, last: int, max_bytes: int) -> list[Log]:
        entries: list[Log] = []
        size = 0
        while first + len(entries) <= last:
            for log in self._read_from_segment(state, first + len(entries), last, max_bytes - size):
                size += log.size()
                if entries and size > max_bytes:
                    return entries
                entries.append(log)
        return entries

    def _read_from_segment(
        self, state: _LogState, first: int, last: int, max_bytes: int
    ) -> list[Log]:
        """Read at least one entry, starting at `first`, from a single segment.

        Unreadable entries are returned as placeholders that fail `Log.is_intact`.
        """
        position = bisect_right(state.segments, first, key=lambda segment: segment.first)
        if position < len(state.segments):
            last = min(last, state.segments[position].first - 1)
        logs: list[Log] = []
        if position:
            segment = state.segments[position - 1]
            frame_index = state.frame_index if position == len(state.segments) else None
            logs += self._files.read(segment, frame_index, first, last, max_bytes)
        if logs and logs[0].index == first:
            return [log for index, log in enumerate(logs, first) if log.index == index]
        following = logs[0].index if logs else last + 1
        return [Log(i, NO_TERM) for i in range(first, min(following, first + _MAX_PLACEHOLDERS))]

    def _current_state(self) -> _LogState:
        self._fork_guard.check()
        if self._unwritable_reason is _CLOSED:
            raise StoreClosedError(f"{self.folder} was closed")
        return self._state

    def is_monotonic(self) -> bool:
        """Return True, because this log does not allow gaps between indexes."""
        return True

    # ---- writing ----

    def store_log(self, log: Log) -> None:
        """Store one entry durably."""
        self.store_logs([log])

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store entries durably and atomically, replacing existing entries at the same indexes."""
        if not logs:
            return
        check_entries(logs)
        with self._lock:
            state = self._current_state()
            following = max(logs[-1].index + 1, state.lowest)
            # `_write_suffix` replaces the whole suffix, so keep the later entries.
            if following <= state.last:
                logs = [*logs, *self.get_range(following, state.last, _UNLIMITED_BYTES)]
            self._write_suffix(logs[0].index, logs, state.lowest)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        """Atomically delete all entries from `first` on, and store `logs`."""
        check_entries(logs)
        with self._lock:
            self._write_suffix(first, logs, self._current_state().lowest)

    def delete_range(self, first: int, last: int) -> None:
        """Delete the entries from `first` to `last`, inclusive.

        Raises `ValueError` if the range is in the middle of the log.
        """
        with self._lock:
            state = self._current_state()
            if state.is_empty() or first > last or last < state.lowest or first > state.last:
                return
            if first <= state.lowest:
                self._write_suffix(state.last + 1, (), min(last, state.last) + 1)
            elif last >= state.last:
                self._write_suffix(first, (), state.lowest)
            else:
                raise ValueError(
                    f"deleting entries {first} to {last} would leave a gap in {self!r}"
                )

    def _write_suffix(self, first: int, logs: Sequence[Log], lowest: int) -> None:
        """Durably replace all entries from `first` on with `logs`. The caller holds the lock.

        `lowest` is the log's new first index.
        """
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
        if self._unwritable_reason:
            raise StoreError(
                f"{self.folder} rejects writes until reopen() is called: {self._unwritable_reason}"
            )
        # Cleared on success; an interrupted write has an unknown outcome.
        self._unwritable_reason = _INTERRUPTED
        try:
            writer, segments, frame_index = self._files.writer, state.segments, state.frame_index
            if writer is None or first != state.last + 1 or writer.position >= _SEGMENT_BYTES:
                segments = self._files.start_segment(segments, first, frame)
                frame_index = FrameIndex([(first, 0, len(frame))])
            else:
                frame_index.add(first, writer.position, writer.position + len(frame))
                writer.append(frame)
        except OSError as error:
            raise self._record_failure(error) from error
        self._install_state(
            _LogState(lowest, first + len(logs) - 1, commit_index, segments, frame_index)
        )
        self._is_confirmed = False
        if logs:
            self._staged_commit_index = NO_INDEX
        self._unwritable_reason = ""

    def _record_failure(self, error: OSError) -> Exception:
        """Block further writes after `error`, and return the store error to raise."""
        self._unwritable_reason = f"a write failed: {error}"
        kind = DiskFullError if error.errno in DISK_FULL_ERRNOS else StoreError
        return kind(f"cannot write to {self.folder}: {error}")

    def _install_state(self, state: _LogState) -> None:
        """Make the durable `state` current, and delete the segments that it no longer needs."""
        before, segments = self._state.segments, state.segments
        while len(segments) > 1 and segments[1].first <= state.lowest:
            segments = segments[1:]
        self._state = state if segments is state.segments else state._replace(segments=segments)
        if segments is not before:
            for segment in set(before) - set(segments):
                segment.remove()

    # ---- opening and closing ----

    def _open(self, *, migrating: bool = False) -> None:
        """Load the log's state from disk, and rewrite the last write to make sure it is durable.

        The previous process may have exited after a failed sync, so the page cache may show data
        that is not on disk. Only the last write can be affected, because all earlier writes
        completed.
        """
        found = self._files.list_segments(read_only=self._is_read_only, migrating=migrating)
        if not found:
            return
        frames, start, written = self._files.load_newest(found[-1])
        last = frames[-1]
        state = _LogState(last.lowest, last.last(), last.commit_index, live_segments(found))
        state = state._replace(frame_index=FrameIndex.from_frames(frames))
        if self._is_read_only:
            self._state = state
            return
        written += _confirmation_frame(self._files.key, state)
        try:
            segments = self._files.resume(state.segments, start, written)
        except OSError as error:
            raise self._record_failure(error) from error
        self._state = state._replace(segments=found)
        self._install_state(state._replace(segments=segments))

    def reopen(self) -> None:
        """Recover from a failed write by reloading the log from disk.

        The failed write may or may not have taken effect. If this method raises, retry it later.
        """
        with self._lock:
            self._current_state()
            self._files.close()
            try:
                self._open()
            except BaseException as error:
                self._unwritable_reason = f"reopening the log failed: {error}"
                raise
            self._unwritable_reason = ""

    def close(self) -> None:
        """Close the log's files. Idempotent."""
        self._fork_guard.check()
        with self._lock:
            try:
                self._confirm_last_write()
            except StoreError as error:  # no entry is lost if the confirmation frame is missing
                _log.warning(
                    "failed to mark the last log write as complete while closing path=%s cause=%s",
                    self.folder,
                    error,
                )
            self._files.close()
            self._unwritable_reason = _CLOSED

    # ---- maintenance ----

    def maintain(self) -> None:
        """Mark the last write as complete, and preallocate space so that the next write is fast."""
        self._current_state()
        with self._lock:
            self._confirm_last_write()

    def _confirm_last_write(self) -> None:
        """Append an empty frame, which proves that the write before it was durable.

        Recovery can then distinguish corruption of that write from a torn write.
        """
        writer = self._files.writer
        if writer is None or self._unwritable_reason or self._is_confirmed:
            return
        try:
            writer.check_not_deleted()
            writer.write(_confirmation_frame(self._files.key, self._state))
            writer.preallocate_durably()
        except OSError as error:
            raise self._record_failure(error) from error
        self._is_confirmed = True

    def stats(self) -> Mapping[str, int]:
        """Return sizes in bytes: used and preallocated space in the files, and free disk space."""
        segments, writer = self._current_state().segments, self._files.writer
        free = writer.unused_bytes() if writer is not None else 0
        return {
            "live_bytes": sum(segment.size() for segment in segments) - free,
            "free_bytes": free,
            "room_bytes": system.free_space(self.folder).bytes,
        }

    # ---- commit index ----

    def stage_commit_index(self, index: int) -> None:
        """Stage a commit index to be written with the next append, capped at its last entry."""
        self._staged_commit_index = index

    def get_commit_index(self) -> int:
        """Return the durable commit index, capped at the last index, or 0 if there is none."""
        return min(self._current_state().commit_index, self.last_index())


def _confirmation_frame(key: bytes, state: _LogState) -> bytes:
    """Return an empty frame that confirms the last write when it is appended to the log."""
    return pack_frame(key, state.last + 1, (), state.lowest, state.commit_index)


def _has_entries(old: Any) -> bool:
    """Return True if the stable store `old` still holds log entries that must be migrated."""
    try:
        return bool(old.last_index())
    except LogMovedError:
        return False


def _migrate_entries(old: Any, new: SegmentLog) -> None:
    """Migrate all log entries from the stable store `old` to the empty log `new`."""
    first, last = old.first_index(), old.last_index()
    while new.last_index() < last:
        logs = old.get_range(max(first, new.last_index() + 1), last, _MIGRATION_BATCH_BYTES)
        if isinstance(old, CommitTrackingLogStore):
            new.stage_commit_index(old.get_commit_index())
        new.store_logs(logs)
    old.delete_range(first, last)
