"""Remembers which version of `raft.shared` each member last reported, for when it is unreachable.

A new version needs the consent of every voter (`engine/roles/leadership/consent.py`). A voter may
have consented to an earlier leader, so every server keeps these records in its stable store:

- The leader records what its peers report, and sends all records with each consistency check.
- A follower merges them with its own, and returns the result. Once a majority has done so, the
  leader has every record that a majority stored under an earlier leader.
- A vote request or response can withdraw a server's consent, but is not needed to give it.

The records are not in the log, because a snapshot could not hold them in a format that every
release reads. Releases up to 0.1.0 ignore them. A server without `raft.shared` keeps none.
"""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from raft.codec import MAX_UINT64, dumps, loads
from raft.engine.log.writer import DiskWriter
from raft.engine.membership.configurations import Membership
from raft.engine.state import read_value
from raft.errors import ProtocolError
from raft.interfaces import StableStore
from raft.messages import RequestPreVoteRequest, RequestVoteRequest, RPCHeader
from raft.types import NO_TERM, ServerID

FEATURE_RECORDS_KEY = b"Features"

_MAX_ITEMS = 8 * 1024  # maximum CBOR items in the encoded records; one record takes six
_MAX_RECORDS = _MAX_ITEMS // 8


class FeatureRecord(NamedTuple):
    """A server's last reported version of `raft.shared`. The defaults mean unknown."""

    term: int = NO_TERM  # the term in which the report arrived
    sequence: int = 0  # orders the reports of one term
    incarnation: str = ""  # the id of the data directory that the server ran on
    shared: int = 0  # the newest version of `raft.shared` that the server supported

    def precedence(self) -> tuple[int, int, int, str]:
        """Return a key by which the later report is greater. In a tie, the older program wins."""
        return self.term, self.sequence, -self.shared, self.incarnation


def encode_feature_records(term: int, records: Mapping[ServerID, FeatureRecord]) -> bytes:
    """Encode the records, and the term of the latest leader that has maintained them."""
    return dumps([term, [[server_id, *record] for server_id, record in records.items()]])


def decode_feature_records(
    data: bytes, max_items: int | None = _MAX_ITEMS
) -> tuple[int, dict[ServerID, FeatureRecord]]:
    """Decode the output of `encode_feature_records`, ignoring fields that later versions add.

    Raises `ProtocolError` if the data is invalid.
    """
    try:
        term, rows, *_ = loads(data, max_items)
        records = {server_id: FeatureRecord(a, b, c, d) for server_id, a, b, c, d, *_ in rows}
    except (TypeError, ValueError) as error:
        raise ProtocolError(f"the feature records are malformed: {error}") from None
    numbers = [term, *(n for r in records.values() for n in (r.term, r.sequence, r.shared))]
    names = [*records, *(record.incarnation for record in records.values())]
    if any(type(n) is not int or n < 0 for n in numbers) or any(type(n) is not str for n in names):
        raise ProtocolError("a field of the feature records has the wrong type")
    return term, records


def _shared_version(header: RPCHeader) -> int:
    return header.versions[0] if header.versions else 0


class FeatureRecords:
    """This server's copy of the feature records.

    Changes are written in the background, but before any log entry that is stored later.

    Main thread only, except that any thread may call `get`, and read `encoded` and `unreported`.
    """

    def __init__(
        self, stable: StableStore, disk: DiskWriter, membership: Membership, supported: int
    ) -> None:
        """`supported` is this server's newest version of `raft.shared`, or 0 if it has none."""
        self._stable = stable
        self._disk = disk
        self._membership = membership
        self._supported = supported
        self._term = NO_TERM  # the term of the latest leader that has maintained the records
        self._records: dict[ServerID, FeatureRecord] = {}  # replaced atomically
        self._votes: dict[ServerID, tuple[int, RPCHeader]] = membership.member_table()
        self.encoded = b""  # the records to send to peers; empty if this server keeps none
        # Set to `encoded` while this server knows of a withdrawn consent that the leader may have
        # missed. Heartbeat responses then carry it, and the leader repeats the exchange.
        self.unreported = b""

    def load(self) -> None:
        """Load the records from the stable store. Call once the configuration is loaded.

        Up to 0.8.0, a leader kept the records of removed servers, even more than a peer can decode.
        """
        if self._supported:
            decode = partial(decode_feature_records, max_items=None)
            self._term, records = read_value(
                self._stable, FEATURE_RECORDS_KEY, decode, (NO_TERM, self._records)
            )
            if len(records) > _MAX_RECORDS:
                records = self._of_members(records)
            self._publish(records, is_durable=False)

    def get(self, server_id: ServerID) -> FeatureRecord:
        """Return what a server last reported."""
        return self._records.get(server_id, FeatureRecord())

    # ---- as leader ----

    def begin_term(self, term: int, last_log_term: int) -> None:
        """Take over the records as the leader of `term`, before appending its first entry.

        If the previous leader did not maintain them, it may have heard of a rollback that nobody
        recorded. All earlier records are then replaced by empty ones.
        """
        gap = FeatureRecord(last_log_term if self._term < last_log_term else NO_TERM)
        self._term, self.unreported = term, b""
        self._publish(
            {
                server.id: max(self.get(server.id), gap, key=FeatureRecord.precedence)
                for server in self._membership.latest.servers
            }
        )

    def record(self, header: RPCHeader, term: int) -> bool:
        """Record a member's report. Return True if the peers must learn of it at once.

        That is the case if the report has changed, or if it shows an older program than the local
        one. A server that has not answered yet may hold a record that the latter must override.
        """
        old, shared = self.get(header.id), _shared_version(header)
        is_changed = (old.incarnation, old.shared) != (header.incarnation, shared)
        is_member = self._membership.latest.server(header.id) is not None
        if not self._supported or not is_member or (old.term >= term and not is_changed):
            return False
        sequence = min(old.sequence + 1, MAX_UINT64)
        new = FeatureRecord(max(term, old.term), sequence, header.incarnation, shared)
        is_urgent = is_changed or shared < self._supported
        self._publish(self._records | {header.id: new}, is_durable=is_urgent)
        return is_urgent

    def merge_report(self, data: bytes) -> bool:
        """Adopt the later records from a follower's response. Return True if there were any.

        Raises `ProtocolError` if the data is invalid.
        """
        members = self._of_members(self._merged(decode_feature_records(data)[1]))
        is_changed = any(record != self.get(i) for i, record in members.items())
        if is_changed:
            self._publish(members)
        return is_changed

    def forget_removed(self) -> bool:
        """Drop the records of non-members. Return True if there were any.

        A follower waits for the leader to do this, because its configuration may lack new members.
        """
        members = self._of_members(self._records)
        if has_removed := len(members) < len(self._records):
            self._publish(members)
        return has_removed

    # ---- as follower ----

    def exchange(self, data: bytes, *, is_trusted: bool) -> bytes:
        """Adopt the later records from a leader's request. Return the records for the response.

        Raises `ProtocolError` if the data is invalid.
        """
        if self._supported and is_trusted:
            term, theirs = decode_feature_records(data)
            latest = self._membership.latest
            kept = {
                i: r for i, r in self._merged(theirs).items() if i in theirs or latest.server(i)
            }
            if term > self._term or kept != self._records:
                self._term = max(self._term, term)
                self._publish(kept)
        self.unreported = b""
        return self.encoded

    # ---- elections ----

    def record_vote_request(
        self, request: RequestVoteRequest | RequestPreVoteRequest, term: int
    ) -> None:
        """Note the sender of a vote request that arrived while this server was in `term`.

        A server campaigns for a later term than any in which it has responded to a leader. So any
        other request was delayed, and may come from a program that has since been upgraded.
        """
        if request.term > self.get(request.header.id).term:
            self._record_downgrade(request.header, term)

    def _record_downgrade(self, header: RPCHeader, term: int) -> None:
        """Record the sender of a vote message, if it has an older program or another directory."""
        old = self.get(header.id)
        is_older = _shared_version(header) < (old.shared if old.incarnation else self._supported)
        is_replaced = old.incarnation not in ("", header.incarnation)
        if (is_older or is_replaced) and self.record(header, term):
            self.unreported = self.encoded

    def record_vote(self, header: RPCHeader, term: int) -> None:
        """Note the header of a vote response that arrived while this server was in `term`."""
        if self._membership.latest.has_vote(header.id):
            self._votes[header.id] = term, header
            self._record_downgrade(header, term)

    def vote_headers(self, term: int) -> dict[ServerID, RPCHeader]:
        """Return the headers of the voters that responded to this server's campaign in `term`."""
        return {i: header for i, (at, header) in self._votes.items() if at == term}

    def _of_members(self, records: dict[ServerID, FeatureRecord]) -> dict[ServerID, FeatureRecord]:
        return {i: each for i, each in records.items() if self._membership.latest.server(i)}

    def _merged(self, others: Mapping[ServerID, FeatureRecord]) -> dict[ServerID, FeatureRecord]:
        return self._records | {
            i: max(self.get(i), other, key=FeatureRecord.precedence) for i, other in others.items()
        }

    def _publish(self, records: dict[ServerID, FeatureRecord], *, is_durable: bool = True) -> None:
        self._records = records
        self.encoded = encode_feature_records(self._term, records)
        if is_durable:
            # Read `encoded` at the time of the write, so that a retried write stores no older copy.
            self._disk.submit(
                "feature records", lambda: self._stable.set(FEATURE_RECORDS_KEY, self.encoded)
            )
