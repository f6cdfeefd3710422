"""What the disk has spoiled, or lost, until it is covered again (departure 16, checksums).

No entry is deleted because another one is spoiled. The log *ends* before the spoiled one, and what
is behind it stays on the disk until a leader's entries take its place. Until the log reaches again
as far as it once did, this node does not lead, and it votes by where its log once ended. That place
is in the stable store before anything is replaced.
"""

from __future__ import annotations

from raft.engine.log.raft_log import RaftLog
from raft.engine.log.writer import Disk
from raft.engine.state import HardState, decode_entry_id, encode_entry_id, read_value
from raft.interfaces import StableStore
from raft.logs import Logger
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, EntryID

DAMAGE_KEY = b"DamagedUpto"
REPLACED_KEY = b"LogReplacedBy"


def note_replaced(stable: StableStore, snapshot: EntryID) -> None:
    """Remember, before the log is emptied, which durable snapshot stands for it; the disk thread.

    Should it be gone at a start (a volume that is not mounted, a directory removed by hand), that
    is a loss, and not a blank server.
    """
    stable.set(REPLACED_KEY, encode_entry_id(snapshot))


def replaced_by(stable: StableStore) -> EntryID:
    """Return which snapshot stood for the log when it was last emptied, or `NO_ENTRY`."""
    return read_value(stable, REPLACED_KEY, decode_entry_id, NO_ENTRY)


def read_damage(stable: StableStore) -> EntryID:
    """Return where a damaged log once ended, as it was last stored; `NO_ENTRY` for a whole one."""
    none: list[int] = []
    numbers = read_value(
        stable, DAMAGE_KEY, lambda data: [int(part) for part in data.split()], none
    )
    index, term, *_ = *numbers, NO_INDEX, NO_TERM
    if index == NO_INDEX:
        return NO_ENTRY
    return EntryID(term or HardState.load(stable).term, index)  # early versions stored no term


class Damage:
    """Where the log of this node once ended. Main thread only, but `note`."""

    def __init__(self, disk: Disk, stable: StableStore, raft_log: RaftLog, logger: Logger) -> None:
        self._disk = disk
        self._stable = stable
        self._raft_log = raft_log
        self._logger = logger
        self.end = NO_ENTRY

    def is_whole(self) -> bool:
        """Tell whether this node has everything that it has ever acknowledged."""
        return self.end == NO_ENTRY

    def load(self) -> None:
        """Read where the log once ended; before the node runs."""
        self.end = read_damage(self._stable)

    def note(self, end: EntryID) -> None:
        """Remember that the log has reached so far; on the disk thread, or before the node runs.

        Durably first, and only then anything may be let go of.
        """
        if end > self.end:
            self._stable.set(DAMAGE_KEY, b"%d %d" % (end.index, end.term))
            self.end = end

    def last(self) -> EntryID:
        """Return the end of the log by which this node votes (§5.4.1)."""
        return max(self._raft_log.last(), self.end)

    def clear_if_covered(self) -> None:
        """See whether the log reaches far enough by now.

        What was sent since comes from leaders, and each had all that was committed before (§5.4).
        So the index is enough, whatever the terms are. An entry of a later term is, too, however
        short the log is.
        """
        last = self._raft_log.last()
        if not self.is_whole() and (last.index >= self.end.index or last.term > self.end.term):
            self.end = NO_ENTRY
            self._disk.submit("damage covered", lambda: self._stable.set(DAMAGE_KEY, b"0"))
            self._logger.info("log is whole again index=%d", last.index)
