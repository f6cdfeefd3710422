"""Tracks log entries that were corrupted or lost on disk, until a leader has replaced them.

An intact entry is never deleted because another entry is corrupt. Instead, the log is treated as
ending before the corrupt entry. The later entries stay on disk until a leader's entries replace
them.

The log's *former end* is its last entry before the corruption. It is saved in the stable store
before any entry is replaced. Until the log reaches its former end again, this node does not become
leader. When it votes, it compares the candidate's log with the former end.
"""

from collections.abc import Callable

from raft.consensus.state import HardState, decode_entry_id, encode_entry_id, read_value
from raft.consensus.storage.raft_log import RaftLog
from raft.consensus.storage.writer import DiskWriter
from raft.interfaces import StableStore
from raft.logs import Logger
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, EntryID

CORRUPTION_KEY = b"DamagedUpto"
LOG_REPLACED_KEY = b"LogReplacedBy"
LATEST_CONFIGURATION_KEY = b"LatestConfiguration"

_FIRST_INDEX = 1  # of the bootstrap configuration, which needs no mark because none precedes it


def record_replacing_snapshot(stable: StableStore, snapshot: EntryID) -> None:
    """Record which durable snapshot replaces the log. Call before the log is emptied.

    The snapshot may be missing at the next startup, for example because a volume is not mounted.
    This record then shows that the server has lost data and is not a new server. Runs on the disk
    thread.
    """
    stable.set(LOG_REPLACED_KEY, encode_entry_id(snapshot))


def read_replacing_snapshot(stable: StableStore) -> EntryID:
    """Return the last entry of the snapshot that last replaced the whole log, or `NO_ENTRY`."""
    return read_value(stable, LOG_REPLACED_KEY, decode_entry_id, NO_ENTRY)


def read_former_log_end(stable: StableStore) -> EntryID:
    """Return the last entry that the log had before it was corrupted, or `NO_ENTRY` if intact."""
    numbers = read_value(stable, CORRUPTION_KEY, lambda data: list(map(int, data.split())), [0])
    index, term, *_ = *numbers, NO_INDEX, NO_TERM
    if index == NO_INDEX:
        return NO_ENTRY
    # Older versions stored no term, so fall back to the current term.
    return EntryID(term or HardState.load(stable).term, index)


class CorruptionTracker:
    """Tracks where this node's log ended before corruption cut it short.

    Main thread only, except for `record_former_end` and a leader's `prepare_configuration_mark`.
    """

    def __init__(
        self, disk: DiskWriter, stable: StableStore, raft_log: RaftLog, logger: Logger
    ) -> None:
        self._disk = disk
        self._stable = stable
        self._raft_log = raft_log
        self._logger = logger
        self.former_end = NO_ENTRY
        self.configuration_mark = _FIRST_INDEX  # see `prepare_configuration_mark`

    def is_intact(self) -> bool:
        """Return True if corruption has not cost this node any entry that it acknowledged."""
        return self.former_end == NO_ENTRY

    def load(self) -> None:
        """Load the saved record of where the log ended before corruption. Call before startup."""
        self.former_end = read_former_log_end(self._stable)
        self.configuration_mark = read_value(
            self._stable, LATEST_CONFIGURATION_KEY, int, _FIRST_INDEX
        )

    def prepare_configuration_mark(self, index: int) -> Callable[[], None] | None:
        """Return a function that stores the latest configuration's index, unless that is stored.

        The write must end before this server's log counts toward a commit. Corruption can then not
        hide that the members have changed.
        """
        index, mark = max(index, _FIRST_INDEX), self.configuration_mark
        if index == mark or (index < mark and not self.is_intact()):
            return None

        def store() -> None:
            self._stable.set(LATEST_CONFIGURATION_KEY, b"%d" % index)
            self.configuration_mark = index

        return store

    def record_former_end(self, end: EntryID) -> None:
        """Durably record that the log reached `end` before entries were corrupted or lost.

        Must complete before any entry is discarded. Runs on the disk thread, or before the node
        starts.
        """
        # The term of a corrupt last entry is a guess, which must not hide a longer log.
        end = EntryID(max(end.term, self.former_end.term), max(end.index, self.former_end.index))
        if end > self.former_end:
            self._stable.set(CORRUPTION_KEY, b"%d %d" % (end.index, end.term))
            self.former_end = end

    def last_entry_for_voting(self) -> EntryID:
        """Return the last entry to compare with a candidate's log when voting (§5.4.1).

        This is the later of the log's current end and its end before the corruption.
        """
        return max(self._raft_log.last(), self.former_end)

    def clear_if_repaired(self) -> None:
        """Mark the log as intact again if leaders have resent everything that corruption removed.

        All entries received since the corruption came from leaders, and a leader has every
        committed entry (§5.4). So the log is repaired in either of two cases. It has reached the
        last index that it had before the corruption, whatever the terms are. Or it ends in a later
        term than it did before, however short it is.
        """
        if self.is_intact():
            return
        last = self._raft_log.last()
        if last.index >= self.former_end.index or last.term > self.former_end.term:
            self.former_end = NO_ENTRY
            self._disk.submit("damage covered", lambda: self._stable.set(CORRUPTION_KEY, b"0"))
            self._logger.info("corrupt log has been repaired index=%d", last.index)
