"""The state that a server stores in order to detect lost and rolled-back disks.

- `Incarnations` records the incarnation of each voter that this server has counted toward a quorum.
  An incarnation is the random id of a data directory.
- `Epochs` divides the history of this server's own data directory into numbered periods. If a peer
  remembers a period that the directory lacks, the directory was rolled back.
- `CommitFloor` holds the highest commit index that leaders have reported. A wiped server does not
  vote for a candidate whose log ends before that index.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum

from raft.codec import (
    DEFAULT_MAX_ITEMS,
    MAX_UINT64,
    dumps,
    loads,
    pack_incarnation_records,
    unpack_incarnation_records,
)
from raft.consensus.configurations import Membership
from raft.consensus.context import NodeContext
from raft.consensus.disk_loss.readmission_proof import ReadmissionProof
from raft.consensus.state import decode_entry_id, encode_entry_id, read_value
from raft.consensus.storage.raft_log import RaftLog
from raft.consensus.storage.writer import DiskWriter
from raft.errors import ProtocolError
from raft.interfaces import StableStore
from raft.messages import AppendEntriesRequest, IncarnationRecord, RPCHeader
from raft.metrics import count
from raft.observer import VoterReplacedObservation
from raft.runtime import Runtime, Throttle
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, Configuration, EntryID, Log, ServerID

INCARNATION_KEY = b"Incarnation"
INCARNATION_RECORDS_KEY = b"Incarnations"

# A marker for a leader that contradicted this server's committed entries. It is stored in place of
# the id of that leader's data directory.
_DISTRUSTED = "disowned"
_INCARNATION_BYTES = 8  # enough that two directories of one server never get the same id
_REPORT_INTERVAL = 60.0  # seconds between two log messages about the same voter's lost data

EPOCHS_KEY = b"Runs"
ROLLED_BACK_KEY = b"IsCopy"

_EPOCH_RANDOM_BYTES = 4  # they follow the number in an epoch id
# A server stores this many of its latest epoch ids. If a peer reports an older one, the server
# assumes that the id is its own.
_EPOCHS_KEPT = 100
_EPOCH_TIMEOUTS = 600  # the election timeouts that an epoch lasts while commands arrive

COMMIT_FLOOR_KEY = b"CommittedAsTold"
FIRST_TERM_KEY = b"FirstLeaderTerm"


def new_incarnation(runtime: Runtime) -> str:
    """Return a new incarnation: a random id for a data directory."""
    return runtime.random_bytes(_INCARNATION_BYTES).hex()


def load_incarnation(stable: StableStore, runtime: Runtime) -> str:
    """Return the stored incarnation, or a new one, as for a store from before they existed."""
    return read_value(stable, INCARNATION_KEY, bytes.decode, "") or new_incarnation(runtime)


def save_incarnation(stable: StableStore, incarnation: str) -> None:
    """Store the data directory's id (its incarnation), unless it already has one.

    Call this before the node starts, but only after all other state has been read successfully. A
    store written by a newer version is then left unchanged.
    """
    if not read_value(stable, INCARNATION_KEY, bool, False):
        stable.set(INCARNATION_KEY, incarnation.encode())


def reset_after_recovery(stable: StableStore) -> None:
    """Forget the voters' incarnations, a rollback and the commit floor of the former cluster."""
    stable.set(INCARNATION_RECORDS_KEY, dumps([]))
    stable.set(ROLLED_BACK_KEY, b"")
    _clear_commit_floor(stable)


def readmission_mark(server_id: ServerID) -> bytes:
    """Return the extensions of an entry that demotes a wiped voter."""
    return dumps(f"readmit {server_id}")


def _supersedes(record: IncarnationRecord, other: IncarnationRecord) -> bool:
    """Return True if `record` is a later record of the same server than `other`.

    After a unanimous election (`Tally.is_unanimous`), a server whose disk was rolled back counts
    again without a configuration change. Its old and new records then have the same index, so the
    one with the later epoch is the newer one.
    """
    return (record.since, record.epoch) > (other.since, other.epoch)


class IncarnationVerdict(Enum):
    """Whether a voter's data directory is the one that this server has recorded for that voter."""

    KNOWN = "matches the recorded incarnation, so the voter counts"
    NEW = "a new incarnation, which counts once it is durably recorded"
    ANOTHER = "differs from the recorded incarnation, so the voter does not count"


class Incarnations:
    """This server's records of which data directory each voter uses.

    A voter that loses its disk and returns under its old ID has forgotten its acknowledgements and
    its votes, which can lose an acknowledged write. So each data directory has an *incarnation*: a
    random value that is created at first start, kept in the stable store, and sent in every message
    header.

    A server durably records a voter's incarnation before it counts that voter. A different
    incarnation under the same ID does not count toward elections, commits, leadership confirmation
    or the lease until the ID loses its vote in the configuration and regains it. Such a voter still
    receives the log.

    Leaders send their records to their peers, so that a server also knows about voters that it has
    never heard from. An empty incarnation, from another protocol, always counts.

    A leader that contradicts this server's committed entries is *distrusted*: it is neither counted
    nor followed, whatever its incarnation. That record is never sent to other servers, because this
    server may be the one that is wrong, and each server can detect the conflict itself.

    Main thread only, except that any thread may read `records`.
    """

    def __init__(
        self,
        context: NodeContext,
        stable: StableStore,
        disk: DiskWriter,
        membership: Membership,
    ) -> None:
        self._context = context
        self._stable = stable
        self._disk = disk
        self._membership = membership
        # All records, including those that are still waiting to be written.
        self._latest_records: dict[ServerID, IncarnationRecord] = {}
        self._report_throttles: dict[tuple[ServerID, str], Throttle] = {}
        self.records: tuple[IncarnationRecord, ...] = ()  # the durable records; replaced atomically
        # Keeps the main thread, while it edits `records`, from undoing the disk thread's update.
        self._records_lock = context.runtime.lock()
        self.proof = ReadmissionProof()  # this server's own record, which is not among `records`
        self.last_change = NO_INDEX, b""  # index and extensions of the latest configuration entry

    def load(self) -> None:
        """Load the incarnation records from the stable store. Call before the node starts."""
        stored: tuple[IncarnationRecord, ...] = read_value(
            self._stable,
            INCARNATION_RECORDS_KEY,
            lambda data: unpack_incarnation_records(loads(data), "notes"),
            (),
        )
        self._latest_records = {record.server_id: record for record in stored}
        self.proof.reset(self._latest_records.pop(self._context.config.local_id, None))
        self.records = tuple(self._latest_records.values())

    def verdict(self, server_id: ServerID, incarnation: str) -> IncarnationVerdict:
        """Decide whether a server counts toward a quorum, given the id of its data directory."""
        if not self.is_distrusted(server_id):
            record = self._valid_record(server_id)
            if not incarnation or (record is not None and record.incarnation == incarnation):
                return IncarnationVerdict.KNOWN
            if record is None or self._quorum_needs_all_voters():
                return IncarnationVerdict.NEW
        return IncarnationVerdict.ANOTHER

    def was_readmitted(
        self, server_id: ServerID, incarnation: str, presented: Iterable[IncarnationRecord]
    ) -> bool:
        """Return True if a server shows that a leader admitted it after this server's record.

        The presented record is not adopted, because its configuration may never commit. The next
        leader sends the records that count.
        """
        known = self._valid_record(server_id)
        if known is None or self.is_distrusted(server_id):
            return False
        return any(
            (record.server_id, record.incarnation) == (server_id, incarnation)
            and _supersedes(record, known)
            for record in presented
        )

    def has_record(self, server_id: ServerID) -> bool:
        """Return True if this server or its leaders have recorded `server_id`'s data directory."""
        return server_id in self._latest_records

    def is_distrusted(self, server_id: ServerID) -> bool:
        """Return True if a server contradicted committed entries and was not re-added since."""
        record = self._latest_records.get(server_id)
        if record is None or record.incarnation != _DISTRUSTED:
            return False
        return record.since >= self._membership.voting_since(server_id)

    def distrusted_servers(self) -> list[ServerID]:
        return [server_id for server_id in self._latest_records if self.is_distrusted(server_id)]

    def _valid_record(self, server_id: ServerID) -> IncarnationRecord | None:
        """Return the durable record of a voter's data directory, or None if there is none.

        A record from before the server was demoted or removed is ignored.
        """
        members = self._membership
        has_vote = members.latest.has_vote(server_id)
        valid_from = members.voting_since(server_id) if has_vote else members.latest_index + 1
        for record in self.records:
            if record.server_id == server_id and record.since >= valid_from:
                return record
        return None

    def _quorum_needs_all_voters(self) -> bool:
        """Return True if a quorum needs all voters, as it does with one or two voters.

        This must hold for both the latest and the committed configuration. Every voter then has
        every committed entry, and no leader is elected without all voters. A voter that has lost
        data may therefore count again immediately.

        When a third voter is added, `Commitment.prepare_third_voter` ensures that both existing
        voters know about it.
        """
        members = self._membership
        return all(
            configuration.quorum() >= len(configuration.voters())
            for configuration in (members.latest, members.committed)
        )

    def records_to_broadcast(
        self, leader: RPCHeader, epoch: int = 0
    ) -> tuple[IncarnationRecord, ...]:
        """Return the records of the voters' data directories that a leader sends to its peers.

        The leader includes a record of its own directory. A server that was added during this term
        has heard from no other server that could provide that record. Thread-safe.
        """
        records = [record for record in self.records if record.incarnation != _DISTRUSTED]
        if leader.incarnation:
            since = self._membership.latest_index
            records.append(IncarnationRecord(leader.id, leader.incarnation, since, epoch))
        return tuple(records)

    def records_for_rollback_check(self, server_id: ServerID) -> tuple[IncarnationRecord, ...]:
        """Return what this server has recorded about a voter's data directory, to send to it.

        Before it votes or leads, the voter compares the record with its own disk to detect a
        rollback. The result is empty if the record has no epoch (see `Epochs`) to compare.
        """
        record = self._valid_record(server_id)
        return (record,) if record is not None and record.epoch else ()

    def records_for_election(
        self, server_id: ServerID, own: RPCHeader
    ) -> tuple[IncarnationRecord, ...]:
        """Return the records for a vote request or response: the receiver's and this server's."""
        proof = self.proof.to_present(own, self._membership.latest_index)
        return self.records_for_rollback_check(server_id) + proof

    # ---- updating records: each returns the write for the disk thread, or None if none is due ----

    def prepare_record(self, server_id: ServerID, incarnation: str) -> Callable[[], None]:
        """Record a voter's incarnation as of the latest configuration."""
        record = IncarnationRecord(server_id, incarnation, self._membership.latest_index)
        self._merge_records([record])
        return self._prepare_write()

    def _merge_records(self, records: Iterable[IncarnationRecord]) -> None:
        for record in records:
            own = self._latest_records.get(record.server_id)
            if own is not None and own.incarnation == record.incarnation:
                later = own._replace(
                    since=max(own.since, record.since), epoch=max(own.epoch, record.epoch)
                )
                self._latest_records[record.server_id] = later
                continue
            self._latest_records[record.server_id] = record._replace(has=NO_INDEX)
            for report in [each for each in self._report_throttles if each[0] == record.server_id]:
                # The earlier report was about a different data directory of this server.
                del self._report_throttles[report]

    def distrust(self, server_id: ServerID) -> Callable[[], None]:
        """Stop following or counting a leader that has contradicted committed entries."""
        return self.prepare_record(server_id, _DISTRUSTED)

    def prepare_merge(
        self,
        records: Sequence[IncarnationRecord],
        *,
        leader: ServerID = "",
        matched: int = MAX_UINT64,
    ) -> Callable[[], None] | None:
        """Adopt those records of the voters' data directories that are newer than the local ones.

        If the records are from a `leader`, their indexes refer to its log, which is known to match
        the local one up to `matched`.
        """
        # A leader's record of itself has the index of its latest configuration.
        leader_index = next((i.since for i in records if i.server_id == leader), MAX_UINT64)
        learned = [record for record in records if self._is_newer(record, matched, leader_index)]
        self._merge_records(learned)
        return self._prepare_write() if learned else None

    def prepare_admission(self, matched_index: int) -> Callable[[], None] | None:
        """Adopt a leader's record of this server, if the log now matches up to its index."""
        must_write = self.proof.confirm(matched_index)
        return self._prepare_write() if must_write else None

    def prepare_clear(self) -> Callable[[], None]:
        """Drop all records, because this server's disk was rolled back and they are outdated."""
        self._latest_records = {}
        self.proof.reset()
        return self._prepare_write()

    def forget_removed(self, committed: Configuration) -> None:
        """Drop the records of servers that are not in the committed configuration.

        A server that is added again counts as a new server. The entry that adds it carries the id
        of its data directory. The old record is dropped whatever its index, because a record from a
        dishonest server could claim to be newer than that entry.
        """
        self._forget(
            record for record in self.records if committed.server(record.server_id) is None
        )
        throttles = self._report_throttles.items()
        self._report_throttles = {key: each for key, each in throttles if committed.server(key[0])}

    def truncate(self, first: int) -> None:
        """Adjust the records after the log was truncated from index `first`.

        Each record has the log index from which it is valid, and that index is lowered to below
        `first`. The truncated entries are gone, along with the incarnations that they carried. A
        record that kept its index would override the record of a server that is later added again
        at the same index.
        """
        if any(record.since >= first for record in self._latest_records.values()):

            def older(record: IncarnationRecord) -> IncarnationRecord:
                return record._replace(since=min(record.since, first - 1))

            self._latest_records = {i: older(record) for i, record in self._latest_records.items()}
            # Do not copy from `_latest_records`: a record must not count before it is durable.
            with self._records_lock:
                self.records = tuple(map(older, self.records))
            self._disk.submit("incarnations", self._prepare_write())

    def clear_distrust(self) -> None:
        """Trust leaders again after a snapshot has replaced the log that they contradicted.

        Those servers may have been removed and added again in the entries that the snapshot covers.
        """
        self._forget(record for record in self.records if record.incarnation == _DISTRUSTED)

    def _forget(self, records: Iterable[IncarnationRecord]) -> None:
        """Drop records from memory immediately, and from disk asynchronously."""
        gone = [
            record for record in records if self._latest_records.get(record.server_id) == record
        ]
        for record in gone:
            del self._latest_records[record.server_id]
        if gone:
            with self._records_lock:
                self.records = tuple(record for record in self.records if record not in gone)
            self._disk.submit("incarnations", self._prepare_write())

    def _is_newer(self, record: IncarnationRecord, matched: int, leader_index: int) -> bool:
        own = self._latest_records.get(record.server_id)
        if self.is_distrusted(record.server_id) or record.incarnation == _DISTRUSTED:
            return False
        if record.server_id == self._context.config.local_id:
            return False
        if own is None:
            return True
        if record.incarnation == own.incarnation:
            return record.since > own.since or record.epoch > own.epoch
        latest_index = self._membership.latest_index
        if record.since > min(matched, latest_index):
            # The new disk counts only in a configuration that this server may lack, and in which it
            # may have no vote. A local configuration with a higher index proves nothing, because it
            # may never commit. The leader repeats the record once the logs match that far.
            return False
        # A former leader may have sent a record from a configuration that neither log has now.
        is_abandoned = own.since > max(latest_index, leader_index)
        return is_abandoned or _supersedes(record, own)

    def encode_pins(self, incarnations: Mapping[ServerID, str]) -> bytes:
        """Encode the ids of voters' data directories, for the log entry that adds a voter.

        The result becomes the entry's extensions, and is said to *pin* those ids. Every server thus
        learns of a new voter and of its data directory in one atomic step.
        """
        pins = [IncarnationRecord(i, each, NO_INDEX) for i, each in incarnations.items() if each]
        return dumps(pack_incarnation_records(pins)) if pins else b""

    def adopt_pins(self, log: Log, own: RPCHeader) -> None:
        """Record the data directory ids that a configuration entry carries (see `encode_pins`).

        The records take effect immediately, because the entry is durable. They are also written to
        the stable store, so that they survive compaction of the entry.
        """
        self.last_change = log.index, log.extensions
        try:
            pins = unpack_incarnation_records(loads(log.extensions, DEFAULT_MAX_ITEMS), "pins")
        except ProtocolError:
            return  # the extensions are empty, or were not written by `encode_pins`
        records = [pin._replace(since=log.index) for pin in pins]
        self.proof.adopt_pin(records, own)
        if learn := self.prepare_merge(records):
            self.records = tuple(self._latest_records.values())
            self._disk.submit("incarnations", learn)

    def pending_readmission(self) -> ServerID:
        """Return the wiped voter that the latest configuration has demoted, or "". Thread-safe."""
        members, (index, mark) = self._membership, self.last_change
        if mark and index == members.latest_index:  # each response to a heartbeat asks this
            for each in members.latest.servers:
                if mark == readmission_mark(each.id):
                    return each.id
        return ""

    def _prepare_write(self) -> Callable[[], None]:
        records = tuple(self._latest_records.values())
        stored = records + self.proof.to_store()

        def action() -> None:
            self._stable.set(INCARNATION_RECORDS_KEY, dumps(pack_incarnation_records(stored)))
            with self._records_lock:
                self.records = records

        return action

    # ---- reporting ----

    def report_excluded_voter(self, server_id: ServerID, incarnation: str) -> None:
        """Count a voter whose data is not trusted, and report it at a limited rate."""
        count(self._context.metrics, "raft.voter.replaced")
        throttle = self._report_throttles.setdefault(
            (server_id, incarnation), Throttle(self._context.runtime, _REPORT_INTERVAL)
        )
        if not throttle.allow():
            return
        record = self._valid_record(server_id)
        expected = record.incarnation if record is not None else ""
        reason = "voter's data directory was replaced, so it has lost acknowledged entries"
        advice = "If they do not count again once it has caught up, run `raft doctor`"
        if self.is_distrusted(server_id):
            reason = "leader contradicts what is committed here"
            advice = "Keep this server's data directory, and run `raft doctor`"
        self._context.emit(VoterReplacedObservation(server_id, expected, incarnation))
        self._context.logger.error(
            "%s: its votes and acknowledgements do not count. %s peer=%s expected=%s found=%s",
            reason,
            advice,
            server_id,
            expected,
            incarnation,
        )

    def replaced_voters(self) -> list[ServerID]:
        """Return the reported voters that still do not count. Thread-safe."""
        return sorted(
            {
                server_id
                for server_id, incarnation in list(self._report_throttles)
                if self._membership.latest.has_vote(server_id)
                and self.verdict(server_id, incarnation) is IncarnationVerdict.ANOTHER
            }
        )


def _epoch_number(epoch: int) -> int:
    return epoch >> 8 * _EPOCH_RANDOM_BYTES


class Epochs:
    """Detects that this server's data directory was rolled back to an older copy.

    A server cannot detect a rollback of its own disk, but its peers remember what it has reported.
    So the server divides its history into periods called *epochs*, and reports the id of the latest
    one. Leaders pass that id on to their peers. If a peer names an epoch that the data directory
    does not contain, the directory was rolled back.

    A new epoch begins when the server finds a leader after a start or an election, and every 600
    election timeouts while commands arrive. An epoch id consists of an increasing number and 32
    random bits. The number lets peers identify the latest epoch. Without the random bits, a
    rolled-back server could reach the same id again by restarting a few times.

    A follower begins no epoch until it has compared its leader's records with its disk. The peers
    would otherwise adopt the new epoch of an old copy, and forget the one that reveals it.

    Any thread may read the durable state.
    """

    def __init__(self, context: NodeContext, stable: StableStore, disk: DiskWriter) -> None:
        self._context = context
        self._stable = stable
        self._disk = disk
        self._epochs: tuple[int, ...] = ()  # the durable epochs, oldest first; replaced atomically
        # Term, commit index and time at which the latest epoch began.
        self._epoch_start = NO_TERM, NO_INDEX, 0.0
        self.compared_term = NO_TERM  # of the latest leader whose records this process has checked
        self.rival_leader = "", -math.inf  # and when it was last heard; see `note_rival_leader`
        # True from when this server detects that its disk was rolled back, until a peer accepts the
        # directory's new id (its incarnation).
        self.is_rolled_back = False

    def load(self) -> None:
        """Load the epoch ids, and whether a rollback was detected. Call before the node starts."""
        self._epochs = read_value(
            self._stable, EPOCHS_KEY, lambda data: tuple(map(int, loads(data))), ()
        )
        self.is_rolled_back = read_value(self._stable, ROLLED_BACK_KEY, bool, False)

    def latest(self) -> int:
        """Return the id of the latest epoch on disk, or 0. Only this id may be sent to peers."""
        return self._epochs[-1] if self._epochs else 0

    def is_unknown(self, epoch: int) -> bool:
        """Return True if a peer remembers an epoch that this disk lacks, unless it is too old."""
        epochs = self._epochs
        is_too_old = len(epochs) == _EPOCHS_KEPT and _epoch_number(epoch) < _epoch_number(epochs[0])
        return bool(epoch) and epoch not in epochs and not is_too_old

    def advance_if_due(self, term: int, commit_index: int) -> None:
        """Begin a new epoch in the background, if that is due. Main thread, under a leader."""
        now, (of_term, of_commit, at) = self._context.runtime.monotonic(), self._epoch_start
        is_over = (
            commit_index > of_commit
            and now - at > _EPOCH_TIMEOUTS * self._context.config.election_timeout
        )
        if term != of_term or is_over:
            self._epoch_start = term, commit_index, now
            self._disk.submit("run", self._begin_epoch)

    # ---- disk thread ----

    def _begin_epoch(self, after: int = 0) -> None:
        number = _epoch_number(max(after, self.latest())) + 1
        random_bits = self._context.runtime.random_bytes(_EPOCH_RANDOM_BYTES)
        epoch = number << 8 * _EPOCH_RANDOM_BYTES | int.from_bytes(random_bits, "big")
        epochs = (*self._epochs, epoch)[-_EPOCHS_KEPT:]
        self._stable.set(EPOCHS_KEY, dumps(epochs))
        self._epochs = epochs

    def record_rollback(self, known: int) -> None:
        """Mark the disk as rolled back, and begin an epoch after `known`, which a peer names."""
        self._stable.set(ROLLED_BACK_KEY, b"1")
        self.is_rolled_back = True
        self._begin_epoch(known)

    def clear_rollback(self) -> None:
        self._stable.set(ROLLED_BACK_KEY, b"")
        self.is_rolled_back = False


def read_commit_floor(stable: StableStore) -> EntryID:
    """Return the stored commit floor, or `NO_ENTRY` (see `CommitFloor`)."""
    return read_value(stable, COMMIT_FLOOR_KEY, decode_entry_id, NO_ENTRY)


def _clear_commit_floor(stable: StableStore) -> None:
    stable.set(COMMIT_FLOOR_KEY, encode_entry_id(NO_ENTRY))
    if read_value(stable, FIRST_TERM_KEY, bool, False):
        stable.set(FIRST_TERM_KEY, b"")


class CommitFloor:
    """The commit floor: the highest index and term that leaders have reported as committed.

    A server votes only for a candidate whose log reaches the floor in both index and term. A
    legitimate leader always does, because it has every committed entry (leader completeness, thesis
    3.6.3).

    The floor protects a server that was wiped and added again under its old ID, and so has
    forgotten its votes and acknowledgements. A former member that is unaware of its own removal may
    still ask that server for a vote. The former member cannot notice the wipe if it never recorded
    the server's old data directory. But once the wiped server has heard from a leader, it knows
    more about what is committed than its own log shows.

    Once this server's own log reaches the floor, the normal election restriction is sufficient. The
    floor is then cleared, because a dishonest server could have reported any value.

    Main thread only.
    """

    def __init__(self, stable: StableStore, raft_log: RaftLog) -> None:
        self._stable = stable
        self._raft_log = raft_log
        # The highest term and the highest index reported, which may belong to different entries.
        self.floor = NO_ENTRY
        self._is_stored = False
        self._first_term = NO_TERM  # of the latest leader that has found this server's log empty

    def load(self) -> None:
        """Load the commit index that leaders reported earlier. Call before the node starts."""
        self.floor = read_commit_floor(self._stable)
        self._is_stored = self.floor != NO_ENTRY
        self._first_term = read_value(self._stable, FIRST_TERM_KEY, int, NO_TERM)

    def observe_leader(self, term: int) -> Callable[[], None] | None:
        """Return a function that stores a leader's term, if this server's log is still empty."""
        if term <= self._first_term or self._raft_log.last() != NO_ENTRY:
            return None
        self._first_term = term
        return lambda: self._stable.set(FIRST_TERM_KEY, b"%d" % term)

    def is_before_first_leader(self) -> bool:
        """Return True if this server started empty, and has no entry of that leader's term yet.

        Its latest configuration may then be long outdated. The floor does not show that, because a
        new leader reports no commit index at first.
        """
        return self._raft_log.last().term < self._first_term

    def clear(self, write: Callable[[str, Callable[[], None]], None]) -> None:
        """Forget the commit index that leaders have reported, usually as the log has reached it.

        `write` is called to run the update of the stable store, if one is needed.
        """
        self.floor = NO_ENTRY
        if self._is_stored:
            self._is_stored = False
            write("committed as told", lambda: _clear_commit_floor(self._stable))

    def observe_request(self, request: AppendEntriesRequest) -> Callable[[], None] | None:
        """Like `observe_commit`, for the commit index in a leader's request."""
        is_committed = NO_INDEX < request.prev_log_index <= request.leader_commit
        term = request.prev_log_term if is_committed else NO_TERM
        return self.observe_commit(EntryID(term, request.leader_commit))

    def observe_commit(self, committed: EntryID) -> Callable[[], None] | None:
        """Remember an entry that a leader reports as committed, if it is the highest so far.

        Return a function that writes it to disk, or None if no write is needed. The value is
        written only while the log is empty. Once the log has an entry, the election restriction
        begins to apply, and further increases are kept in memory only.
        """
        floor = EntryID(
            max(self.floor.term, committed.term), max(self.floor.index, committed.index)
        )
        if floor == self.floor:
            return None
        self.floor = floor
        if self._raft_log.last() != NO_ENTRY:
            return None
        self._is_stored = True
        return lambda: self._stable.set(COMMIT_FLOOR_KEY, encode_entry_id(floor))

    def is_catching_up(self) -> bool:
        """Return True if this server started empty and still lacks some committed entries."""
        return self._is_stored and self.rejection_reason(self._raft_log.last()) is not None

    def rejection_reason(self, last: EntryID) -> str | None:
        """Return the reason to reject a candidate whose log ends at `last`, or None to allow it."""
        if last.term < self.floor.term or last.index < self.floor.index:
            return f"log ends before what is committed at index {self.floor.index}"
        return None
