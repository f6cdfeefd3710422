"""A server's evidence that its data directory was admitted as a voter's.

A server that was down while a voter was rebuilt still has the record of that voter's former data
directory, and would take the rebuilt voter for a wiped one. If the rebuilt voter has the longest
log, no leader can be elected to correct the record. So each voter keeps the record that leaders
have made of it, and presents it in elections (see `Incarnations.was_readmitted`).
"""

from collections.abc import Iterable

from raft.messages import IncarnationRecord, RPCHeader
from raft.types import NO_INDEX

# The index of the bootstrap configuration. No server has an older record of its voters.
_BOOTSTRAP_INDEX = 1


class ReadmissionProof:
    """The incarnation record that leaders have made of this server. Main thread only.

    Invariant: the record takes effect only once the log holds a leader's entries up to the record's
    index. The log then has everything that a former data directory had acknowledged.

    `Incarnations` stores the record along with those of the other voters.
    """

    def __init__(self) -> None:
        self.record: IncarnationRecord | None = None
        self.offered: IncarnationRecord | None = None  # by a leader; the log has yet to reach it
        self._is_stored = False
        # See `compare`. Any thread may read these.
        self.is_refused = self.was_refused = self.was_recorded = False

    def compare(self, records: Iterable[IncarnationRecord], own: RPCHeader) -> None:
        """Remember whether the leader has a record of this server, and if it names another disk."""
        recorded = [each.incarnation for each in records if each.server_id == own.id]
        self.was_recorded |= bool(recorded)
        self.is_refused = any(each != own.incarnation for each in recorded)
        self.was_refused |= self.is_refused

    def reset(self, stored: IncarnationRecord | None = None) -> None:
        """Start again from the record that is on disk, if any."""
        self.record, self.offered, self._is_stored = stored, None, stored is not None

    def offer(self, records: Iterable[IncarnationRecord], own: RPCHeader) -> None:
        """Remember a leader's record of this data directory, but never that of a former one."""
        self.offered = _find_own(records, own) or self.offered

    def adopt_pin(self, pins: Iterable[IncarnationRecord], own: RPCHeader) -> None:
        """Adopt the record in a configuration entry. It needs no write, because the log has it."""
        pin, record = _find_own(pins, own), self.record
        if pin is not None and (record is None or pin.since > record.since):
            self.record = pin

    def confirm(self, matched_index: int) -> bool:
        """Adopt the offered record if the log matches a leader's up to its index.

        Return True if the record must be written now. Later updates wait for the next write of the
        other records, because the first one already supersedes those of all former directories.
        """
        if self.offered is None or self.offered.since > matched_index:
            return False
        self.record, self.offered = self.offered, None
        return not self._is_stored and self.record.since > _BOOTSTRAP_INDEX

    def to_store(self) -> tuple[IncarnationRecord, ...]:
        """Return the record for a write that the caller is about to make."""
        stored = () if self.record is None else (self.record,)
        self._is_stored = bool(stored)
        return stored

    def to_present(self, own: RPCHeader, configuration_index: int) -> tuple[IncarnationRecord, ...]:
        """Return the record to send with a vote request or response, if there is one.

        Its index is limited to that of the latest configuration, because the entry that admitted
        this server may have been truncated.
        """
        record = self.record
        if record is None or record.incarnation != own.incarnation:
            return ()
        return (record._replace(since=min(record.since, configuration_index)),)


def _find_own(records: Iterable[IncarnationRecord], own: RPCHeader) -> IncarnationRecord | None:
    for record in records:
        if (record.server_id, record.incarnation) == (own.id, own.incarnation):
            return record._replace(has=NO_INDEX)
    return None
