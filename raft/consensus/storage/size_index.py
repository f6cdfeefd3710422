"""A coarse index from byte offsets in the log to entry indexes, with one point per MiB.

Log retention is limited both in entries and in bytes. `RaftLog` knows only the sizes of its cached
entries, so snapshotting and compaction use this index for the byte limit.
"""

from collections import deque

from raft.types import NO_INDEX

MIB = 1 << 20
# The maximum number of log indexes to remember. One is recorded for each MiB of log.
_MAX_TRACKED_MIB = 1 << 16


class LogSizeIndex:
    """Records one log index for each MiB of applied entries, to convert sizes to indexes.

    `before_start` covers the stored entries that the snapshot had replaced when the node started.
    """

    def __init__(self) -> None:
        self._mib_end_indexes: deque[int] = deque(maxlen=_MAX_TRACKED_MIB)
        self._bytes = 0  # after the last whole MiB
        self.before_start: LogSizeIndex | None = None  # set once, when it is complete

    def add(self, size: int, index: int) -> None:
        """Record that another `size` bytes were applied, ending with the entry at `index`."""
        self._bytes += size
        if self._bytes >= MIB:
            passed, self._bytes = divmod(self._bytes, MIB)
            self._mib_end_indexes.extend([index] * passed)

    def index_before_last_mib(self, mib: int) -> int:
        """Return the index after which about `mib` MiB of entries have been applied.

        Return 0 if less than that is known.
        """
        if (missing := mib - len(self._mib_end_indexes)) <= 0:
            return self._mib_end_indexes[-mib]
        return self.before_start.index_before_last_mib(missing) if self.before_start else NO_INDEX
