"""A summary of the committed log, which shows whether a leader lacks committed entries.

Raft guarantees that every leader has all committed entries (§5.4), unless a disk was rolled back
unnoticed. To catch that case, a server remembers which indexes were committed in each of the latest
terms, even after compaction. A leader sends its own summary with every probe and snapshot, and
`lost_writes` acts on a conflict between the two.

The summary is stored as the *commit record*. That record is rewritten before each batch is applied,
but not synced. A record that is stale or missing can hide a conflict, but it cannot invent one.
So a loss can go unreported if this server lost power within about 30 seconds of the write, never
began to apply it, or crashed with neither a `FileSnapshotStore` nor `restore_committed_logs`. The
same holds if the leader runs Go, has lost its own record, or is more than 32 terms ahead.
"""

import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from raft.codec import (
    MAX_TERM_RANGES,
    MAX_UINT64,
    pack_term_range,
    pack_term_ranges,
    unpack_term_ranges,
)
from raft.consensus.state import read_value
from raft.consensus.storage.raft_log import RaftLog
from raft.errors import LogCorruptError, LogNotFoundError, ProtocolError
from raft.interfaces import SnapshotStore, StableStore, WithLostEntries
from raft.logs import Logger
from raft.messages import TermRange
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, EntryID, Log

COMMIT_RECORD_KEY = b"CommitRecord"

_RECORD_HEADER = struct.Struct(">IH")  # the checksum and the length of the packed ranges

type TermRanges = tuple[TermRange, ...]


class Conflict(NamedTuple):
    """The part of one log that another log lacks."""

    first_lost: int  # the other log lacks this entry, and all later ones
    last_shared: int  # the other log has all entries up to here; those in between are undecided
    # Whether both logs have different entries of one term. Raft's consistency check takes such
    # entries for equal, so replication would never replace them.
    reuses_term: bool = False


def ranges_of(logs: Iterable[Log]) -> TermRanges:
    """Summarize consecutive entries as one range per term."""
    firsts: dict[int, Log] = {}
    lasts: dict[int, int] = {}
    for log in logs:
        firsts.setdefault(log.term, log)
        lasts[log.term] = log.index
    return tuple(
        TermRange(term, log.index, lasts[term], log.appended_at & MAX_UINT64)
        for term, log in firsts.items()
    )


def range_at(entry: EntryID) -> TermRanges:
    """Return the range that consists of one entry, or no range for `NO_ENTRY`."""
    return (TermRange(entry.term, entry.index, entry.index),) if entry.index else ()


def merge(*parts: Iterable[TermRange]) -> TermRanges:
    """Combine ranges of the same log into one range for each of the latest terms."""
    by_term: dict[int, TermRange] = {}
    for part in parts:
        for new in part:
            old = by_term.get(new.term, new)
            start = min(old, new, key=lambda each: (each.first, not each.appended_at))
            by_term[new.term] = start._replace(last=max(old.last, new.last))
    return tuple(sorted(by_term.values())[-MAX_TERM_RANGES:])


def _cut_after(ranges: TermRanges, index: int) -> TermRanges:
    return tuple(r._replace(last=min(r.last, index)) for r in ranges if r.first <= index)


def _first_difference(own: TermRange, other: TermRange) -> int:
    """Return the first index of `own` that cannot be in the same log as `other`, or 0.

    This relies on the fact that terms never decrease along a log.
    """
    if own.term < other.term:
        return max(own.first, other.first) if own.last >= other.first else NO_INDEX
    if own.term > other.term:
        return own.first if own.first <= other.last else NO_INDEX
    is_comparable = own.first == other.first and own.appended_at and other.appended_at
    return own.first if is_comparable and own.appended_at != other.appended_at else NO_INDEX


def find_conflict(own: TermRanges, other: TermRanges) -> Conflict | None:
    """Return which entries of `own` the log with the ranges `other` lacks, or None."""
    pairs = [(mine, theirs) for mine in own for theirs in other]
    first_lost = min(filter(None, (_first_difference(*pair) for pair in pairs)), default=NO_INDEX)
    if not first_lost:
        return None
    same_term = [(mine, theirs) for mine, theirs in pairs if mine.term == theirs.term]
    shared = [min(mine.last, theirs.last) for mine, theirs in same_term if mine.first < first_lost]
    return Conflict(
        first_lost,
        min(max(shared, default=NO_INDEX), first_lost - 1),
        any(mine.first >= first_lost for mine, _ in same_term),
    )


def _sample_log(log: RaftLog, ranges: TermRanges) -> TermRanges:
    """Summarize the entries that `log` has where `ranges` begin and end."""
    indexes = {min(index, log.last_index()) for r in ranges for index in (r.first, r.last)}
    found: list[Log] = []
    for index in sorted(indexes):
        with suppress(LogNotFoundError, LogCorruptError):
            found += log.entries(index, 1, 1)
    return ranges_of(found)


class CommitHistory:
    """The ranges of entries that this server knows to be committed.

    No lock is needed, because each attribute has one writer and is replaced atomically. Methods run
    on the main thread, unless they say otherwise.
    """

    def __init__(self, stable: StableStore, snapshots: SnapshotStore, logger: Logger) -> None:
        self._stable = stable
        self._logger = logger
        # Without such a store, the record goes to the stable store, and only at shutdown.
        self.files = snapshots if isinstance(snapshots, WithLostEntries) else None
        # Seeds the record's checksum, so that the record of another data directory is ignored.
        self._crc_seed = 0
        self._inherited: TermRanges = ()  # from before this start, or from a leader's snapshot
        self._snapshot_term = NO_TERM  # applied ranges of earlier terms were replaced by a snapshot
        self._committed = NO_TERM, NO_INDEX  # the entry at the commit index, if it was cached
        # The FSM thread writes the following four attributes.
        self._applied: TermRanges = ()  # as of the latest change of term
        self._last_applied = NO_TERM, NO_INDEX  # extends the latest of those ranges
        # The inherited ranges of the latest record, its packed earlier terms, and its latest term.
        self._record_cache: tuple[TermRanges, bytes, TermRange] | None = None
        self._has_warned = False
        self._has_files = False  # spares `saved_files` the directory listing
        self.save_error = ""  # why the latest attempt to save lost entries failed

    def load(self, incarnation: str, snapshot: EntryID, log: RaftLog) -> None:
        """Read the commit record at startup. `snapshot` ends the newest committed snapshot."""
        self.set_incarnation(incarnation)
        if self.files is None:
            record = read_value(self._stable, COMMIT_RECORD_KEY, bytes, b"")
        else:
            record, self._has_files = self.files.read_commit_record(), True
            self._has_files = bool(self.saved_files())
        stored, known = self._decode(record), range_at(snapshot)
        # A record that ends before the snapshot has missed the time in which that was installed.
        is_current = stored and stored[-1].last >= snapshot.index
        # A record that the log contradicts describes another history. Older files may have been
        # copied over the directory, and releases up to 0.1.0 do not update the record.
        is_valid = is_current and not find_conflict(stored, known + _sample_log(log, stored))
        self._inherited = merge(stored, known) if is_valid else known

    def set_incarnation(self, incarnation: str) -> None:
        """Set the id of the data directory that future records belong to."""
        self._crc_seed = zlib.crc32(incarnation.encode())

    # ---- reading (thread-safe) ----

    def ranges(self, upto: int = MAX_UINT64) -> TermRanges:
        """Return the ranges of the latest terms, without the entries after index `upto`."""
        # Read `_last_applied` first, because `before_apply` moves it into `_applied`.
        ends = range_at(EntryID(*self._last_applied)) + range_at(EntryID(*self._committed))
        seen = merge(self._applied, ends)
        seen = tuple(each for each in seen if each.term >= self._snapshot_term)
        inherited = self._inherited
        # What this process has seen overrides a record from another history, as after a recovery.
        return _cut_after(seen if find_conflict(inherited, seen) else merge(inherited, seen), upto)

    def ends_by(self, term: int, index: int) -> bool:
        """Return True if a log with this entry certainly has all entries. A cheap first check."""
        newest = self._committed
        if inherited := self._inherited:
            newest = max(newest, (inherited[-1].term, inherited[-1].last))
        return term == newest[0] and index >= newest[1]

    def saved_files(self) -> Sequence[str]:
        """Return the files with lost entries that the operator has not moved away yet."""
        return self.files.lost_entry_files() if self._has_files and self.files else ()

    # ---- updates ----

    def on_commit(self, log: Log | None) -> None:
        """Remember the entry at the new commit index, or nothing if it is not in memory."""
        if log is not None:
            self._committed = log.term, log.index

    def on_snapshot_installed(self, last: EntryID, of_leader: TermRanges, *, settled: bool) -> None:
        """Adopt the leader's ranges for the earlier terms, whose entries its snapshot replaces."""
        kept = [each for each in self.ranges() if each.term >= last.term]
        self._snapshot_term = last.term
        self._inherited = merge(kept, of_leader, range_at(last if settled else NO_ENTRY))

    def on_save_ended(self, error: str) -> None:
        """Record the outcome of saving lost entries. `error` is empty after a success."""
        self.save_error = error
        self._has_files |= not error

    def forget_after(self, index: int) -> None:
        """Forget entries that were committed before this start, and are about to be discarded."""
        self._inherited = _cut_after(self._inherited, index)

    def before_apply(self, logs: Sequence[Log]) -> None:
        """Add a batch to the record, before any caller learns its results. FSM thread."""
        last, before = logs[-1], self._last_applied
        if last.term != before[0]:
            self._applied = merge(self._applied, range_at(EntryID(*before)), ranges_of(logs))
            self._record_cache = None
        # After a failed restore, entries are applied again.
        self._last_applied = max(before, (last.term, last.index))
        if self.files is None:
            return
        try:
            self.files.write_commit_record(self._encode(self._pack_after_batch()))
        except Exception as error:  # noqa: BLE001 - a store may raise anything; commands go on
            if not self._has_warned:
                self._has_warned = True
                self._logger.warning("failed to write the commit record error=%s", error)

    def _pack_after_batch(self) -> bytes:
        """Pack all ranges. Usually only the end of the latest one has changed."""
        inherited = self._inherited
        if self._record_cache is not None:
            term, index = max(self._committed, self._last_applied)
            cached_for, earlier, (latest_term, first, end, appended_at) = self._record_cache
            if cached_for is inherited and latest_term == term:
                return earlier + pack_term_range(term, first, max(end, index), appended_at)
        ranges = self.ranges()
        if ranges and ranges[-1].term == self._last_applied[0]:
            self._record_cache = inherited, pack_term_ranges(ranges[:-1]), ranges[-1]
        return pack_term_ranges(ranges)

    def store_durably(self) -> None:
        """Write and sync the record. Runs as a disk write, or on the disk thread as it exits."""
        record = self._encode(pack_term_ranges(self.ranges()))
        if self.files is None:
            self._stable.set(COMMIT_RECORD_KEY, record)
        else:
            self.files.write_commit_record(record, durably=True)

    def store_at_shutdown(self) -> None:
        """Make the record exact and durable. Runs on the disk thread after its last write."""
        if not self.ranges():
            return
        try:
            self.store_durably()
        except Exception as error:  # noqa: BLE001 - a store may raise anything; shutdown goes on
            self._logger.info("failed to write the commit record at shutdown error=%s", error)

    def close(self) -> None:
        """Release the file that `before_apply` writes. Runs on the FSM thread as it exits."""
        if self.files is not None:
            self.files.close_commit_record()

    # ---- the record: a checksum, the length of the packed ranges, and those ranges ----

    def _encode(self, packed: bytes) -> bytes:
        return _RECORD_HEADER.pack(zlib.crc32(packed, self._crc_seed), len(packed)) + packed

    def _decode(self, record: bytes) -> TermRanges:
        """Return the ranges in a record, or none if it is invalid. Ignore trailing bytes."""
        start = _RECORD_HEADER.size
        _, length = _RECORD_HEADER.unpack_from(record.ljust(start))
        packed = record[start : start + length]
        if record.startswith(self._encode(packed)):
            with suppress(ProtocolError):
                return unpack_term_ranges(packed, "commit record")
        return ()
