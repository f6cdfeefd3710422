"""The engine's view of the Raft log: a durable store with an in-memory cache of recent entries.

Entries are immutable and are appended in order. The *tail* consists of the entries that a leader
has appended but not yet written to its disk. They can be sent, applied and looked up at once. The
store holds only durable entries (see the write invariants in docs/design-rules.md).

The *boundary* is the last entry that the newest snapshot covers. The log has no gaps: it starts at
index 1, or no later than the entry after the boundary.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from raft.consensus.storage.ported_stores import EntryCheck
from raft.errors import (
    IncompatibleLogStoreError,
    LogCompactedError,
    LogCorruptError,
    LogGapError,
    LogNotFoundError,
    RaftError,
    RaftInternalError,
)
from raft.interfaces import (
    CommitTrackingLogStore,
    LogStore,
    RangeLogStore,
    SuffixReplacingLogStore,
)
from raft.runtime import Runtime
from raft.types import (
    ENTRY_OVERHEAD,
    NO_ENTRY,
    NO_INDEX,
    EntryID,
    Log,
    SnapshotMeta,
    total_size,
)

# The minimum number of entries to delete per compaction step. With fewer, compaction may never
# catch up on a slow disk.
_MIN_DELETE_BATCH = 256
_DELETE_BATCH_TARGET_SECONDS = 0.004  # target duration of one compaction step
# The maximum number of entries to delete per compaction step.
_MAX_DELETE_BATCH = 65_536
# Maximum bytes of intact entries that are rewritten in one transaction to repair a corrupt log.
_MAX_REWRITE_BYTES = 64 * 1024 * 1024
_SCAN_BYTES = 4 * 1024 * 1024  # bytes per read when scanning the whole log
_NO_RANGE = NO_INDEX, NO_INDEX, (), 0


class RaftLog:
    """A Raft log that combines the log store with a cache of the newest entries.

    Any thread may read. `append` runs on the main thread, and methods that write to the store run
    on the disk thread.

    Invariants: `durable_index <= last().index`; the cache holds consecutive entries that end with
    the last entry; entries that are not yet durable are never evicted.
    """

    def __init__(
        self,
        runtime: Runtime,
        store: LogStore,
        memory_bytes: int,
        before_empty: Callable[[EntryID], None] = lambda snapshot: None,
    ) -> None:
        self._runtime = runtime
        self._store = store
        self._entry_check = EntryCheck(store)
        # Called just before the store becomes empty. Its argument is the last entry of the snapshot
        # that replaces the log.
        self._before_empty = before_empty
        self._suffix_replacing_store = store if isinstance(store, SuffixReplacingLogStore) else None
        self._range_store = store if isinstance(store, RangeLogStore) else None
        self._commit_tracking_store: CommitTrackingLogStore | None = None
        self._memory_bytes = memory_bytes
        self._delete_batch_size = _MIN_DELETE_BATCH
        self._lock = runtime.lock()  # guards the attributes below
        # Cache of the newest entries, including those that are not yet durable.
        self._recent = RecentEntries()
        # First index in the store, or 0 if the store is empty. Updated by the disk thread.
        self._first_index = NO_INDEX
        # Last index that has been written to the store. Updated by the disk thread.
        self._durable_index = NO_INDEX
        # The last entry covered by the current snapshot. The log may start right after this entry.
        self._boundary = NO_ENTRY
        # The later of the log's last entry and the boundary. Reading it needs no lock.
        self._last = NO_ENTRY
        # The last entry deleted by compaction. An AppendEntries request may still need its term.
        self._last_compacted = NO_ENTRY
        # Whether the disk thread may write the entries that a leader has appended in memory.
        # Cleared when the leader steps down.
        self._tail_writable = False
        # The index of a corrupt entry, or 0. The log is treated as ending before that entry,
        # although the entry and all later ones remain in the store.
        self._corrupt_index = NO_INDEX

    # ---- commit index tracking ----

    def track_commits(self) -> None:
        """Store the commit index with every write of entries. Call before the node starts."""
        if not isinstance(self._store, CommitTrackingLogStore):
            raise IncompatibleLogStoreError(
                f"restore_committed_logs needs a log store that tracks commits, which"
                f" {type(self._store).__name__} does not: use another store or disable the setting"
            )
        self._commit_tracking_store = self._store

    def tracked_commit_index(self) -> int:
        """Return the stored commit index, a lower bound on the real one, or 0 if it is unknown."""
        if self._commit_tracking_store is None:
            return NO_INDEX
        return min(self._commit_tracking_store.get_commit_index(), self._durable_index)

    def _stage_commit_index(self, commit_index: int, logs: Sequence[Log]) -> None:
        """Save the commit index with the store's next write, but no higher than `logs` reaches."""
        if self._commit_tracking_store is not None and commit_index:
            self._commit_tracking_store.stage_commit_index(min(commit_index, logs[-1].index))

    # ---- reading ----

    def snapshot_boundary(self) -> EntryID:
        """Return the term and index of the last entry that the newest snapshot covers."""
        return self._boundary

    def last(self) -> EntryID:
        """Return the ID of the last entry, or of the snapshot's last entry if that is later."""
        return self._last

    def last_index(self) -> int:
        """Return the last index of the log or of the newest snapshot, whichever is higher."""
        return self._last.index

    def _publish_last(self) -> None:
        """Call this under the lock, after the end of the log or the boundary has changed."""
        last = self._recent.last
        self._last = last if last.index > self._boundary.index else self._boundary

    def durable_index(self) -> int:
        """Return the last index that is on disk."""
        return self._durable_index

    def first_index(self) -> int:
        """Return the first index in the store, or 0 if the store is empty."""
        return self._first_index

    def bytes_over_cache_limit(self) -> int:
        """Return the cache size minus its limit, in bytes.

        The result is positive only if entries that are not yet durable exceed the limit.
        """
        return self._recent.bytes - self._memory_bytes

    def cached(self, index: int) -> Log | None:
        """Return the entry at `index` if it is in memory, as all later ones then are. Lock-free."""
        return self._recent.logs.get(index)

    def is_term_compacted(self, index: int) -> bool:
        """Return True if `term_at` has lost the term at `index` to compaction. Needs no I/O."""
        if index >= self._boundary.index or index == self._last_compacted.index:
            return False
        return not NO_INDEX < self._first_index <= index

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`, or 0 for index 0.

        Raises:
            LogCompactedError: the entry was replaced by a snapshot.
            LogNotFoundError: `index` is past the end of the log.
        """
        log = self._recent.logs.get(index)
        if log is not None and index != self._boundary.index:
            return log.term
        with self._lock:  # waits for a compaction step that has just evicted the entry
            for known in (NO_ENTRY, self._boundary, self._last_compacted):
                if index == known.index:
                    return known.term
        return self.entries(index, 1, 1)[0].term

    def entries(self, first: int, count: int, max_bytes: int) -> tuple[Log, ...]:
        """Return up to `count` entries starting at `first`, limited to `max_bytes`.

        At least one entry is returned, even if it is larger. The result stops before a corrupt
        entry.

        Raises:
            LogCorruptError: the first entry is corrupt.
            LogCompactedError: the first entry was replaced by a snapshot.
            LogNotFoundError: `first` is past the end of the log.
        """
        with self._lock:
            if first in self._recent.logs:
                return self._recent.get_range(first, first + count - 1, max_bytes)
        return tuple(self._read(first, count, max_bytes))

    def _read(self, first: int, count: int, max_bytes: int) -> list[Log]:
        """Read and verify entries from the store. The lock is not held during the slow read."""
        with self._lock:
            last = min(first + count - 1, self._durable_index)
            store_first = self._first_index
        if store_first == NO_INDEX or first < store_first:
            if first <= self._boundary.index:
                raise LogCompactedError(f"entry {first} was compacted into a snapshot")
            raise LogNotFoundError(f"log not found: entry {first}")
        if first > last:
            raise LogNotFoundError(f"log not found: entry {first} is past the end of the log")
        logs = self._read_store(first, last, max_bytes)
        for position, log in enumerate(logs):
            if not log.is_intact():
                if position == 0:
                    raise checksum_error(log.index)
                return logs[:position]
        return logs

    def scan_store(self, first: int) -> Iterator[Log]:
        """Yield every stored entry from index `first` on, including corrupt entries.

        The store must not be written to during the iteration.
        """
        first, last = max(first, self._store.first_index()), self._store.last_index()
        while NO_INDEX < first <= last:
            logs = self._read_store(first, last, _SCAN_BYTES)
            yield from logs
            first = logs[-1].index + 1

    def _read_store(self, first: int, last: int, max_bytes: int) -> list[Log]:
        try:
            if self._range_store is not None:
                return self._range_store.get_range(first, last, max_bytes)
            logs: list[Log] = []
            size = 0
            for index in range(first, last + 1):
                log = self._store.get_log(index)
                size += log.size()
                if logs and size > max_bytes:
                    break
                logs.append(log)
            return logs
        except LogNotFoundError:
            if first < self._store.first_index() or first <= self._boundary.index:
                raise LogCompactedError(
                    f"entry {first} was compacted while it was being read"
                ) from None
            raise

    # ---- leader writes, which run in parallel with replication ----

    def append(self, logs: Sequence[Log]) -> None:
        """Append entries in memory only. Called on the leader's main thread.

        The entries become durable with the next `store_tail`.
        """
        with self._lock:
            if logs[0].index != self._last.index + 1:
                raise RaftInternalError(
                    f"appending entry {logs[0].index} after entry {self._last.index} would leave"
                    " a hole in the log"
                )
            self._tail_writable = True
            self._recent.append(logs)
            self._last = self._recent.last

    def store_tail(self, commit_index: int = NO_INDEX) -> int:
        """Write the entries that are only in memory to the store, in one transaction.

        Return the last durable index. Runs on the disk thread. `commit_index` is the leader's
        commit index, which may be higher than the last entry written.
        """
        with self._lock:
            if not self._tail_writable:
                return self._durable_index
            first = max(self._durable_index + 1, self._recent.first)
            tail = self._recent.get_range(first, self._recent.last.index)
        if tail:
            self._stage_commit_index(commit_index, tail)
            self._store.store_logs(tail)
            self._entry_check.compare(tail)
            with self._lock:
                self._durable_index = tail[-1].index
                self._first_index = self._first_index or tail[0].index
                self._recent.shrink(self._memory_bytes, self._durable_index)
        return self._durable_index

    def stop_tail_writes(self) -> None:
        """Stop writing appended entries to the store, because the leader has stepped down.

        Entries that were not written stay in memory until `reload` is called.
        """
        with self._lock:
            self._tail_writable = False

    # ---- follower writes, compaction and snapshots (disk thread) ----

    def replace_suffix(self, first: int, logs: Sequence[Log], commit_index: int = NO_INDEX) -> None:
        """Replace all entries from index `first` on with `logs`. Blocks until they are durable.

        `commit_index` has the same meaning as in `store_tail`.
        """
        recent = self._recent
        if first > self._last.index + 1:
            raise RaftInternalError(
                f"storing entry {first} after entry {recent.last.index} would leave a hole in the"
                " log"
            )
        conflict = first <= recent.last.index or self._corrupt_index != NO_INDEX
        self._stage_commit_index(commit_index, logs)
        if not conflict:
            self._store.store_logs(logs)
        elif self._suffix_replacing_store is not None:
            self._suffix_replacing_store.replace_suffix(first, logs)
        else:
            self._store.delete_range(first, self._store.last_index())
            self._store.store_logs(logs)
        if self._first_index == NO_INDEX:
            self._entry_check.require_readable(logs[-1].index, first)
        self._entry_check.compare(logs)
        with self._lock:
            if conflict:
                self._corrupt_index = NO_INDEX
                recent.drop_from(first)
            recent.append(logs)
            self._durable_index = recent.last.index
            self._first_index = self._first_index or logs[0].index
            recent.shrink(self._memory_bytes, self._durable_index)
            self._publish_last()

    def truncate(self, first: int) -> None:
        """Delete all entries from index `first` on, which must be after the snapshot."""
        if first <= self._first_index:
            self._before_empty(self._boundary)
        self._store.delete_range(first, self._store.last_index())
        self.reload()

    def set_snapshot_boundary(self, snapshot: EntryID) -> None:
        """Record the last entry of a durable snapshot, unless a newer snapshot is already known.

        Must be called before any entry that the snapshot covers is deleted.
        """
        with self._lock:
            if snapshot.index > self._boundary.index:
                self._boundary = snapshot
                self._publish_last()

    def compact_step(self, upto: int) -> bool:
        """Delete one batch of the oldest entries, up to `upto`. Return True if more remain."""
        first = self._first_index
        upto = min(upto, self._boundary.index)
        if first == NO_INDEX or first > upto:
            return False
        last = min(first + self._delete_batch_size - 1, upto)
        if last >= self._durable_index:
            self._before_empty(self._boundary)
        compacted = NO_ENTRY
        with suppress(RaftError):  # the entry may be corrupt
            compacted = EntryID(self.term_at(last), last)
        started_at = self._runtime.monotonic()
        self._store.delete_range(first, last)
        self._adapt_delete_batch_size(self._runtime.monotonic() - started_at)
        with self._lock:
            self._recent.drop_upto(last)
            self._last_compacted = compacted
            is_empty = last >= self._durable_index
            self._first_index = NO_INDEX if is_empty else last + 1
        return last < upto

    def cut_off_at_corruption(self, corrupt_index: int) -> None:
        """Treat the log as ending just before the corrupt entry at the given index.

        That entry and all later ones stay in the store until the next write replaces them. The log
        is shortened at the next `reload`. Pass 0 to use the whole stored log again.
        """
        self._corrupt_index = corrupt_index

    def salvageable_entries(self, last: Log | EntryID) -> list[Log]:
        """Return the intact entries after a corrupt one that can be kept when the log is repaired.

        `last` is the last entry received from the leader. Stored entries are kept only if they are
        known to follow `last`. That is so if the store also contains `last` (§5.3). It is also so
        if the next stored entry has the term of `last`, because one leader then created both.

        Keeping these entries matters because no other server may have them.
        """
        if self._corrupt_index == NO_INDEX:
            return []
        kept: list[Log] = []
        size, continues = 0, False
        for log in self.scan_store(last.index):
            size += log.size()
            continues = continues or (log.is_intact() and log.term == last.term)
            if log.index == last.index:
                continue
            is_next = log.is_intact() and log.index == last.index + 1 + len(kept)
            if not (continues and is_next) or size > _MAX_REWRITE_BYTES:
                break
            kept.append(log)
        return kept

    def is_corrupt(self, index: int) -> bool:
        """Return True if the entry at `index` is corrupt, or is missing while later ones exist."""
        if index > self._store.last_index():
            return False
        return index < self._store.first_index() or not next(self.scan_store(index)).is_intact()

    def last_stored_index(self) -> int:
        """Return the last index in the store, including entries after a corrupt one."""
        return self._store.last_index()

    def drop_upto(self, last: int) -> None:
        """Delete the entries up to `last`, which a durable snapshot must cover.

        Call `reload` afterwards.
        """
        if last >= self._store.last_index():
            self._before_empty(self._boundary)
        self._store.delete_range(self._store.first_index(), last)

    def _adapt_delete_batch_size(self, seconds: float) -> None:
        if seconds > _DELETE_BATCH_TARGET_SECONDS:
            self._delete_batch_size = max(_MIN_DELETE_BATCH, self._delete_batch_size // 2)
        elif seconds < _DELETE_BATCH_TARGET_SECONDS / 4:
            self._delete_batch_size = min(_MAX_DELETE_BATCH, self._delete_batch_size * 2)

    def drop_all(self, boundary: EntryID) -> None:
        """Delete the whole log, because a durable snapshot at `boundary` replaces it (Figure 5.3).

        `boundary` may be lower than the previous snapshot's last entry in only one case: the new
        snapshot replaces a user restore that was never committed.
        """
        first, last = self._store.first_index(), self._store.last_index()
        # Record the new snapshot even if the log is already empty, because the record still names
        # the previous snapshot.
        self._before_empty(boundary)
        if last:
            self._store.delete_range(first, last)
        with self._lock:
            self._boundary, self._last_compacted = boundary, NO_ENTRY
            self._corrupt_index = NO_INDEX
            self._tail_writable = False
            self._first_index = NO_INDEX
            self._durable_index = NO_INDEX
            self._recent.reset(NO_ENTRY, self._boundary.index + 1)
            self._publish_last()

    def reload(self) -> None:
        """Reread the log's bounds from the store, and discard entries that are not durable."""
        first, last = self._store.first_index(), self._store.last_index()
        if self._corrupt_index != NO_INDEX:
            last = self._corrupt_index - 1
            first, last = (first, last) if first <= last else (NO_INDEX, NO_INDEX)
        if last:
            self._entry_check.require_readable(last, first)
        last_log = self._store.get_log(last) if last else None
        if last_log is not None and not last_log.is_intact():
            raise checksum_error(last)
        with self._lock:
            self._tail_writable = False
            self._first_index = first
            self._durable_index = last
            if last_log is None:
                self._recent.reset(NO_ENTRY, self._boundary.index + 1)
            else:
                self._recent.reset(EntryID(last_log.term, last), last + 1)
            self._publish_last()

    def is_contiguous_with(self, index: int) -> bool:
        """Return True if there is no gap between a snapshot at `index` and the start of the log."""
        with self._lock:
            if self._first_index == NO_INDEX:
                return index >= self._boundary.index
            return index + 1 >= self._first_index

    def ends_before_boundary(self) -> bool:
        """Return True if the log is not empty and ends before the snapshot's last entry.

        Entries that are not yet durable count as part of the log.
        """
        with self._lock:
            return self._first_index != NO_INDEX and self._recent.last.index < self._boundary.index

    def is_superseded_by_snapshot(self) -> bool:
        """Return True if the log must be discarded in favor of the newest snapshot.

        Called at startup. The log is kept if it contains the snapshot's last entry with the same
        term, or if it starts right after that entry.

        Raises:
            LogGapError: entries are missing between the snapshot and the log.
        """
        if self._first_index == NO_INDEX:
            return False
        boundary = self._boundary
        if self._first_index > boundary.index + 1:
            raise LogGapError(
                f"the log begins at {self._first_index} but the newest snapshot ends at"
                f" {boundary.index}: entries are missing. Restore the snapshot, or rebuild this"
                " node from its peers (`raft help rebuilding a server`)"
            )
        if self._first_index == boundary.index + 1:
            return False
        if self.ends_before_boundary():
            return True
        log = self._store.get_log(boundary.index)
        if not log.is_intact():
            raise checksum_error(log.index)
        return log.term != boundary.term


def is_snapshot_usable(snapshot: SnapshotMeta, log: RaftLog) -> bool:
    """Return True if a running node can resume from a stored snapshot.

    A snapshot is unusable if there is a gap between it and the log. The snapshot of an uncommitted
    user restore is also unusable once another snapshot has replaced it.
    """
    end = log.snapshot_boundary()
    is_replaced = snapshot.unsettled and (snapshot.term, snapshot.index) != (end.term, end.index)
    return not is_replaced and log.is_contiguous_with(snapshot.index)


class RecentEntries:
    """A cache of the newest log entries. Not thread-safe.

    The cached entries are consecutive and end with the last entry of the log.
    """

    def __init__(self) -> None:
        self.logs: dict[int, Log] = {}  # by index; any thread may look up one entry
        # The first index, last index, entries and size of the range that was most recently appended
        # or read. The disk thread, the replicators and the FSM usually ask for the same range.
        self._last_range: tuple[int, int, tuple[Log, ...], int] = _NO_RANGE
        self.bytes = 0  # total size of the cached entries; any thread may read it
        self.first = 1  # first cached index, or the next index if the cache is empty
        self.last = NO_ENTRY  # last entry of the log, even if it is not cached

    def get_range(self, first: int, last: int, max_bytes: float = math.inf) -> tuple[Log, ...]:
        """Return the entries from `first` to `last` that fit in `max_bytes`, but at least one.

        `first` must be in the cache, or past the end of the log.
        """
        last = min(last, self.last.index)
        known_first, known_last, logs, size = self._last_range
        if first != known_first or last != known_last:
            logs = tuple([self.logs[index] for index in range(first, last + 1)])
            size = total_size(logs)
            self._last_range = first, last, logs, size
        return logs if size <= max_bytes else _limit_to_bytes(logs, max_bytes)

    def append(self, logs: Sequence[Log]) -> None:
        """Add entries to the end of the cache."""
        logs = tuple(logs)
        first, last, size = logs[0].index, logs[-1], total_size(logs)
        if not self.logs:
            self.first = first
        self.logs.update(enumerate(logs, first))
        self.last = EntryID(last.term, last.index)
        self._last_range = first, last.index, logs, size
        self.bytes += size

    def shrink(self, max_bytes: int, durable_index: int) -> None:
        """Evict the oldest durable entries until the cache fits in `max_bytes`."""
        size, first, logs = self.bytes, self.first, self.logs
        while size > max_bytes and first <= durable_index:
            log = logs.pop(first)
            size -= len(log.data) + len(log.extensions) + ENTRY_OVERHEAD  # faster than `log.size()`
            first += 1
        self.bytes, self.first = size, first

    def drop_from(self, first: int) -> None:
        """Remove the entries from index `first` on from the cache."""
        for index in range(max(first, self.first), self.last.index + 1):
            self.bytes -= self.logs.pop(index).size()
        self.first = min(self.first, first)
        self._last_range = _NO_RANGE

    def drop_upto(self, last: int) -> None:
        """Remove the entries up to and including index `last` from the cache."""
        self.shrink(0, last)
        self.first = max(self.first, last + 1)

    def reset(self, last: EntryID, first: int) -> None:
        """Empty the cache. `last` is the log's last entry, and `first` the next index to cache."""
        self.logs.clear()
        self._last_range = _NO_RANGE
        self.bytes = 0
        self.first = first
        self.last = last


def checksum_error(index: int) -> LogCorruptError:
    """Return the error for an entry that does not match its checksum."""
    return LogCorruptError(
        f"entry {index} does not match its checksum: it was corrupted on disk (see `raft help"
        " damaged files`)",
        index,
    )


def _limit_to_bytes(logs: tuple[Log, ...], max_bytes: float) -> tuple[Log, ...]:
    """Return the longest prefix of entries that fits in `max_bytes`, but at least one entry."""
    size = 0
    for position, log in enumerate(logs):
        size += log.size()
        if size > max_bytes and position:
            return logs[:position]
    return logs
