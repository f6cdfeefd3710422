"""What leaders say is committed after the end of this log (departure 21, emptied voters).

A server that was emptied, and added again under its id, has voted and acknowledged before. An old
member may not know that it was removed itself, and may still count on this server. If it never
counted it before, it cannot notice the new directory. But once the emptied server has heard a
leader, it knows more than its log shows. A server that may lead has everything that is committed
(leader completeness, 3.6.3), so its log ends no earlier, in index and in term.

Once the log of this server reaches that far, it speaks for itself, and what was told is forgotten:
a server that lied may have said anything.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.engine.log.raft_log import RaftLog
from raft.engine.state import decode_entry_id, encode_entry_id, read_value
from raft.interfaces import StableStore
from raft.messages import AppendEntriesRequest
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, EntryID

TOLD_KEY = b"CommittedAsTold"


def forget_told(stable: StableStore) -> None:
    """Forget it: a recovery by hand has decided anew what is committed."""
    stable.set(TOLD_KEY, encode_entry_id(NO_ENTRY))


class Told:
    """The highest index and the highest term of what was told to be committed. Main thread only."""

    def __init__(self, stable: StableStore, raft_log: RaftLog) -> None:
        self._stable = stable
        self._raft_log = raft_log
        self.upto = NO_ENTRY  # the highest term and the highest index: perhaps not of one entry
        self._is_stored = False

    def load(self) -> None:
        """Read what was stored; before the node runs."""
        self.upto = read_value(self._stable, TOLD_KEY, decode_entry_id, NO_ENTRY)
        self._is_stored = self.upto != NO_ENTRY

    def forget(self, write: Callable[[str, Callable[[], None]], None]) -> None:
        """Forget it, as the log reaches as far by now; `write` has an action done on the disk."""
        self.upto = NO_ENTRY
        if self._is_stored:
            self._is_stored = False
            write("committed as told", lambda: forget_told(self._stable))

    def hear_request(self, request: AppendEntriesRequest) -> Callable[[], None] | None:
        """Take note of the commit index in a request; return what is to be stored, or None."""
        is_committed = NO_INDEX < request.prev_log_index <= request.leader_commit
        term = request.prev_log_term if is_committed else NO_TERM
        return self.hear(EntryID(term, request.leader_commit))

    def hear(self, committed: EntryID) -> Callable[[], None] | None:
        """Take note of a committed entry; return what is to be stored, or None.

        Stored is what a blank server hears: with the first entry it begins to have a log that
        speaks for itself, and what comes later is a matter of one run.
        """
        upto = EntryID(max(self.upto.term, committed.term), max(self.upto.index, committed.index))
        if upto == self.upto:
            return None
        self.upto = upto
        if self._raft_log.last() != NO_ENTRY:
            return None
        self._is_stored = True
        return lambda: self._stable.set(TOLD_KEY, encode_entry_id(upto))

    def is_catching_up(self) -> bool:
        """Tell whether this server was blank, and its own log would not get its vote yet."""
        return self._is_stored and self.refusal(self._raft_log.last()) is not None

    def refusal(self, last: EntryID) -> str | None:
        """Return why a log with this end cannot be a leader's, None if it can."""
        if last.term < self.upto.term or last.index < self.upto.index:
            return f"log ends before what is committed at index {self.upto.index}"
        return None
