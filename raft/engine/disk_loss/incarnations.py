"""The state that a server stores in order to detect lost and rolled-back disks.

`Incarnations` records which data directory of each voter this server has counted toward a quorum.
`Runs` holds the epochs of the server's own data directory, which reveal a rollback. `Told` is the
commit floor: a wiped server does not vote for a candidate whose log ends below it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial

from raft.codec import MOST_OTHER_ITEMS, dumps, loads, pack_notes, unpack_notes
from raft.engine.context import World
from raft.engine.log.raft_log import RaftLog
from raft.engine.log.writer import Disk
from raft.engine.membership.configurations import Membership
from raft.engine.state import decode_entry_id, encode_entry_id, read_value
from raft.errors import KeyNotFoundError, ProtocolError
from raft.interfaces import StableStore
from raft.messages import AppendEntriesRequest, Note, RPCHeader
from raft.metrics import count
from raft.observer import VoterReplacedObservation
from raft.runtime import Runtime, Throttle
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, Configuration, EntryID, Log, ServerID

INCARNATION_KEY = b"Incarnation"
NOTES_KEY = b"Incarnations"

# Stored in place of the incarnation of a leader that contradicted this server's committed entries.
_DISOWNED = "disowned"
# Random bytes in an incarnation, enough that two data directories of one server never collide.
_BYTES = 8
_PERIOD = 60.0  # minimum seconds between log messages about the same replaced voter

RUNS_KEY = b"Runs"
COPY_KEY = b"IsCopy"

# Random bytes in an epoch, below its sequence number.
_CHANCE_BYTES = 4
_EPOCHS_KEPT = 100  # number of epochs stored; an older epoch is assumed to be this server's own
_EPOCH_TIMEOUTS = 600  # election timeouts after which a new epoch begins, if commands arrive

TOLD_KEY = b"CommittedAsTold"


def draw_incarnation(runtime: Runtime) -> str:
    """Return a new random incarnation."""
    return runtime.random_bytes(_BYTES).hex()


def load_incarnation(stable: StableStore, runtime: Runtime) -> str:
    """Return the data directory's stored incarnation, or a new one if it has none.

    `keep_incarnation` saves a new one. A store written by an older version has no incarnation
    either. It gets one and keeps its data.
    """
    return read_value(stable, INCARNATION_KEY, bytes.decode, "") or draw_incarnation(runtime)


def keep_incarnation(stable: StableStore, incarnation: str) -> None:
    """Save the incarnation unless one is already stored. Call before the node starts.

    Call only after all other state has been read successfully, so that a store written by a newer
    version is left unchanged.
    """
    try:
        stable.get(INCARNATION_KEY)
    except KeyNotFoundError:
        stable.set(INCARNATION_KEY, incarnation.encode())


def forget_incarnations(stable: StableStore) -> None:
    """Delete all incarnation records, after a manual recovery has replaced the membership."""
    stable.set(NOTES_KEY, dumps([]))


def _not_after(index: int, note: Note) -> Note:
    return note._replace(since=min(note.since, index))


class Verdict(Enum):
    """The result of comparing a voter's incarnation with the recorded one."""

    KNOWN = "matches the recorded incarnation, so the voter counts"
    NEW = "a new incarnation, which counts once it is durably recorded"
    ANOTHER = "differs from the recorded incarnation, so the voter does not count"


class Incarnations:
    """This server's records of the incarnation of each voter.

    Main thread only, except that any thread may read `notes`.

    A voter that loses its disk and returns under its old ID has forgotten its acknowledgements and
    its votes, which can lose an acknowledged write. So each data directory has an *incarnation*: a
    random value that is created at first start, kept in the stable store, and sent in every message
    header. A server durably records a voter's incarnation before it counts that voter. A different
    incarnation under the same ID does not count toward elections, commits, leadership confirmation
    or the lease until the ID is removed from the configuration and added again. It still receives
    the log.

    Leaders send their records to their peers, so that a server also knows about voters that it has
    never heard from. An empty incarnation (from another protocol or an older version) carries no
    information, and always counts.

    A leader that contradicts this server's committed entries is *distrusted*: it is neither counted
    nor followed, whatever its incarnation. That record is never sent to other servers, because this
    server may be the one that is wrong, and each server can detect the conflict itself.
    """

    def __init__(
        self,
        world: World,
        stable: StableStore,
        disk: Disk,
        membership: Membership,
    ) -> None:
        self._world = world
        self._stable = stable
        self._disk = disk
        self._membership = membership
        # All records, including those that are still waiting to be written.
        self._planned: dict[ServerID, Note] = {}
        self._reports: dict[tuple[ServerID, str], Throttle] = {}
        self.notes: tuple[Note, ...] = ()  # the durable records; replaced atomically

    def load(self) -> None:
        """Load the incarnation records from the stable store. Call before the node starts."""
        self.notes = read_value(
            self._stable, NOTES_KEY, lambda data: unpack_notes(loads(data), "notes"), ()
        )
        self._planned = {note.server_id: note for note in self.notes}

    def verdict(self, server_id: ServerID, incarnation: str) -> Verdict:
        """Decide whether a server with this incarnation counts toward a quorum."""
        if not self.is_disowned(server_id):
            noted = self._noted(server_id)
            if not incarnation or (noted is not None and noted.incarnation == incarnation):
                return Verdict.KNOWN
            if noted is None or self._is_everybody_needed():
                return Verdict.NEW
        return Verdict.ANOTHER

    def knows(self, server_id: ServerID) -> bool:
        """Return True if this server or one of its leaders has a record for `server_id`."""
        return server_id in self._planned

    def is_disowned(self, server_id: ServerID) -> bool:
        """Return True if a server contradicted committed entries and was not re-added since."""
        note = self._planned.get(server_id)
        if note is None or note.incarnation != _DISOWNED:
            return False
        return note.since >= self._membership.voting_since(server_id)

    def disowned(self) -> list[ServerID]:
        """Return the IDs of the servers that are distrusted for contradicting committed entries."""
        return [server_id for server_id in self._planned if self.is_disowned(server_id)]

    def _noted(self, server_id: ServerID) -> Note | None:
        """Return a voter's durable incarnation record, or None.

        A record from before the server was demoted or removed is ignored.
        """
        members = self._membership
        has_vote = members.latest.has_vote(server_id)
        valid_from = members.voting_since(server_id) if has_vote else members.latest_index + 1
        for note in self.notes:
            if note.server_id == server_id and note.since >= valid_from:
                return note
        return None

    def _is_everybody_needed(self) -> bool:
        """Return True if a quorum needs all voters, as it does with one or two voters.

        This must hold for both the latest and the committed configuration. Then every voter has
        every committed entry, and no leader is elected without all voters, so a voter that has lost
        data may count again immediately. `Commitment.add_third` ensures that both of two voters
        know when a third is added.
        """
        members = self._membership
        return all(
            configuration.quorum() >= len(configuration.voters())
            for configuration in (members.latest, members.committed)
        )

    def told(self, leader: RPCHeader, run: int = 0) -> tuple[Note, ...]:
        """Return the incarnation records that a leader sends to its peers. Thread-safe.

        They include a record of the leader itself, because a server added during its term has heard
        from no other server that could provide one.
        """
        notes = [note for note in self.notes if note.incarnation != _DISOWNED]
        if leader.incarnation:
            notes.append(Note(leader.id, leader.incarnation, self._membership.latest_index, run))
        return tuple(notes)

    def known_of(self, server_id: ServerID) -> tuple[Note, ...]:
        """Return the record to send to a voter, so that it can check itself for a rollback.

        The voter does this check before it votes or leads. The result is empty if no epoch is
        recorded for the voter.
        """
        noted = self._noted(server_id)
        return (noted,) if noted is not None and noted.run else ()

    # ---- updating records: the returned callables write them, on the disk thread ----

    def plan(self, server_id: ServerID, incarnation: str) -> Callable[[], None]:
        """Record a voter's incarnation, and return the write that makes the record durable."""
        self._take([Note(server_id, incarnation, self._membership.latest_index)])
        return self._write(self._planned.values())

    def _take(self, notes: Iterable[Note]) -> None:
        for note in notes:
            own = self._planned.get(note.server_id)
            if own is not None and own.incarnation == note.incarnation:
                later = own._replace(since=max(own.since, note.since), run=max(own.run, note.run))
                self._planned[note.server_id] = later
                continue
            self._planned[note.server_id] = note._replace(has=NO_INDEX)
            for report in [each for each in self._reports if each[0] == note.server_id]:
                del self._reports[report]  # the report was about a different data directory

    def disown(self, server_id: ServerID) -> Callable[[], None]:
        """Distrust a leader that contradicts committed entries, and return the write to run."""
        return self.plan(server_id, _DISOWNED)

    def plan_learned(self, notes: Iterable[Note]) -> Callable[[], None] | None:
        """Adopt the records that are newer than the local ones.

        Return the write that makes them durable, or None if no record is newer.
        """
        learned = [note for note in notes if self._is_news(note)]
        self._take(learned)
        return self._write(self._planned.values()) if learned else None

    def plan_forgetting(self) -> Callable[[], None]:
        """Drop all records, which a rollback has outdated. Return the write that saves this."""
        self._planned = {}
        return self._write(())

    def forget_removed(self, committed: Configuration) -> None:
        """Drop the records of servers that are not in the committed configuration.

        A server that is added again is a new server, whose incarnation is in the entry that adds
        it. The old record is dropped whatever its index, because a record from a dishonest server
        could claim to be newer than that entry.
        """
        self._forget(note for note in self.notes if committed.server(note.server_id) is None)

    def truncate(self, first: int) -> None:
        """Cap each record's index below `first`, after the log was truncated from there.

        The truncated entries and their pins are gone. A record that kept its index would override
        the record of a server that is later added again at the same index.
        """
        if any(note.since >= first for note in self._planned.values()):
            older = partial(_not_after, first - 1)
            self._planned = {i: older(note) for i, note in self._planned.items()}
            # Do not copy from `_planned`: a record must not count before it is durable.
            self.notes = tuple(map(older, self.notes))
            self._disk.submit("incarnations", self._write(self._planned.values()))

    def forget_disowned(self) -> None:
        """Stop distrusting leaders, after a snapshot replaced the log that they contradicted.

        They may have been removed and added again in the entries that the snapshot covers.
        """
        self._forget(note for note in self.notes if note.incarnation == _DISOWNED)

    def _forget(self, notes: Iterable[Note]) -> None:
        """Drop records from memory immediately, and from disk asynchronously."""
        gone = [note for note in notes if self._planned.get(note.server_id) == note]
        for note in gone:
            del self._planned[note.server_id]
        if gone:
            self.notes = tuple(note for note in self.notes if note not in gone)
            self._disk.submit("incarnations", self._write(self._planned.values()))

    def _is_news(self, note: Note) -> bool:
        own = self._planned.get(note.server_id)
        if self.is_disowned(note.server_id) or note.incarnation == _DISOWNED:
            return False
        if note.server_id == self._world.config.local_id:
            return False
        if own is None or note.since > own.since:
            return True
        if note.incarnation == own.incarnation:
            return note.run > own.run
        # After a unanimous election (`Tally.is_unanimous`), a rolled-back server counts again
        # without a configuration change. Its new incarnation is recognized by a later epoch.
        return note.since == own.since and note.run > own.run

    def pin(self, incarnations: Mapping[ServerID, str]) -> bytes:
        """Encode incarnations as the extensions of the configuration entry that adds a voter.

        Every server thus learns of a new voter and of its incarnation in one atomic step.
        """
        pins = [Note(i, each, NO_INDEX) for i, each in incarnations.items() if each]
        return dumps(pack_notes(pins)) if pins else b""

    def learn_pin(self, log: Log) -> None:
        """Adopt the incarnations that a configuration entry pins.

        They take effect immediately, because the entry is durable. They are also written to the
        stable store, so that they survive compaction of the entry.
        """
        try:
            pins = (
                unpack_notes(loads(log.extensions, MOST_OTHER_ITEMS), "pins")
                if log.extensions
                else ()
            )
        except ProtocolError:
            return  # the extensions hold something other than pins
        if learn := self.plan_learned(pin._replace(since=log.index) for pin in pins):
            self.notes = tuple(self._planned.values())
            self._disk.submit("incarnations", learn)

    def _write(self, planned: Iterable[Note]) -> Callable[[], None]:
        notes = tuple(planned)

        def action() -> None:
            self._stable.set(NOTES_KEY, dumps(pack_notes(notes)))
            self.notes = notes

        return action

    # ---- reporting ----

    def report(self, server_id: ServerID, incarnation: str) -> None:
        """Report a voter that no longer counts, through a metric, an observation and the log.

        The observation and the log message are rate-limited.
        """
        count(self._world.metrics, "raft.voter.replaced")
        throttle = self._reports.setdefault(
            (server_id, incarnation), Throttle(self._world.runtime, _PERIOD)
        )
        if not throttle.admits():
            return
        noted = self._noted(server_id)
        expected = noted.incarnation if noted is not None else ""
        reason = "voter's data directory was replaced, so it has lost acknowledged entries"
        cure = (
            "Remove the server and add it again (remove_server, then add_voter with catch_up=True)"
        )
        if self.is_disowned(server_id):
            reason = "leader contradicts what is committed here"
            cure = "Rebuild the server that the others contradict (`raft help backup`)"
        self._world.emit(VoterReplacedObservation(server_id, expected, incarnation))
        self._world.logger.error(
            "%s: its votes and acknowledgements do not count. %s peer=%s expected=%s found=%s",
            reason,
            cure,
            server_id,
            expected,
            incarnation,
        )

    def replaced(self) -> list[ServerID]:
        """Return the IDs of reported voters that still do not count. Thread-safe."""
        return sorted(
            {
                server_id
                for server_id, incarnation in list(self._reports)
                if self._membership.latest.has_vote(server_id)
                and self.verdict(server_id, incarnation) is Verdict.ANOTHER
            }
        )


def forget_copy(stable: StableStore) -> None:
    """Clear the stored flag that marks the data directory as rolled back."""
    stable.set(COPY_KEY, b"")


def _number(run: int) -> int:
    return run >> 8 * _CHANCE_BYTES


class Runs:
    """The recent epochs of this data directory. Any thread may read the durable state.

    A server cannot detect a rollback of its own disk, but its peers remember what it has reported.
    So it divides its history into *epochs*, and leaders distribute its latest epoch in their
    incarnation records. If a peer names an epoch that the data directory does not contain, the
    directory was rolled back.

    A new epoch begins when the server finds a leader after a start or an election, and every 600
    election timeouts while commands arrive. An epoch consists of an increasing number, which lets
    peers identify the latest one, and 32 random bits. Without those bits, a rolled-back server
    could catch up with the number by restarting a few times.
    """

    def __init__(self, world: World, stable: StableStore, disk: Disk) -> None:
        self._world = world
        self._stable = stable
        self._disk = disk
        self._runs: tuple[int, ...] = ()  # the durable epochs, oldest first; replaced atomically
        # Term, commit index and time at which the latest epoch began.
        self._began = NO_TERM, NO_INDEX, 0.0
        # True from the detection of a rollback until a peer accepts the new incarnation.
        self.is_copy = False

    def load(self) -> None:
        """Load the epochs and the rollback flag. Call before the node starts."""
        self._runs = read_value(
            self._stable, RUNS_KEY, lambda data: tuple(map(int, loads(data))), ()
        )
        self.is_copy = read_value(self._stable, COPY_KEY, bool, False)

    def latest(self) -> int:
        """Return the latest durable epoch, which may be reported to peers, or 0 if none exists."""
        return self._runs[-1] if self._runs else 0

    def lacks(self, run: int) -> bool:
        """Return True if this data directory does not know an epoch that a peer has recorded.

        An epoch that is older than all retained epochs is assumed to be known.
        """
        runs = self._runs
        is_too_old = len(runs) == _EPOCHS_KEPT and _number(run) < _number(runs[0])
        return bool(run) and run not in runs and not is_too_old

    def keep_up(self, term: int, commit_index: int) -> None:
        """Begin a new epoch if one is due, without waiting for the write.

        Called on the main thread while a leader is known.
        """
        now, (of_term, of_commit, at) = self._world.runtime.monotonic(), self._began
        is_over = (
            commit_index > of_commit
            and now - at > _EPOCH_TIMEOUTS * self._world.config.election_timeout
        )
        if term != of_term or is_over:
            self._began = term, commit_index, now
            self._disk.submit("run", self._begin)

    # ---- disk thread ----

    def _begin(self, after: int = 0) -> None:
        number = _number(max(after, self.latest())) + 1
        chance = self._world.runtime.random_bytes(_CHANCE_BYTES)
        runs = (*self._runs, number << 8 * _CHANCE_BYTES | int.from_bytes(chance, "big"))[
            -_EPOCHS_KEPT:
        ]
        self._stable.set(RUNS_KEY, dumps(runs))
        self._runs = runs

    def note_copy(self, known: int) -> None:
        """Mark the directory as rolled back, and begin an epoch later than the `known` one."""
        self._stable.set(COPY_KEY, b"1")
        self.is_copy = True
        self._begin(known)

    def forget_copy(self) -> None:
        """Clear the flag that marks the data directory as rolled back."""
        forget_copy(self._stable)
        self.is_copy = False


def forget_told(stable: StableStore) -> None:
    """Clear the stored commit floor, for example after a manual recovery redefined the commits."""
    stable.set(TOLD_KEY, encode_entry_id(NO_ENTRY))


class Told:
    """The commit floor: the highest index and term that leaders have reported as committed.

    A server that was wiped and added again under its old ID has forgotten its votes and
    acknowledgements. A former member that is unaware of its own removal may still ask it for a
    vote, and cannot notice the new incarnation if it never recorded the old one. But once the wiped
    server has heard from a leader, it knows more than its log shows. A legitimate leader has every
    committed entry (leader completeness, thesis 3.6.3), so a candidate's log must reach the floor
    in both index and term.

    Once this server's own log reaches the floor, the normal election restriction is sufficient. The
    floor is then cleared, because a dishonest server could have reported any value.

    Main thread only.
    """

    def __init__(self, stable: StableStore, raft_log: RaftLog) -> None:
        self._stable = stable
        self._raft_log = raft_log
        # The highest term and the highest index reported, which may belong to different entries.
        self.upto = NO_ENTRY
        self._is_stored = False

    def load(self) -> None:
        """Load the commit floor from the stable store. Call before the node starts."""
        self.upto = read_value(self._stable, TOLD_KEY, decode_entry_id, NO_ENTRY)
        self._is_stored = self.upto != NO_ENTRY

    def forget(self, write: Callable[[str, Callable[[], None]], None]) -> None:
        """Clear the commit floor, because the log has reached it.

        `write` is called to run the update of the stable store, if one is needed.
        """
        self.upto = NO_ENTRY
        if self._is_stored:
            self._is_stored = False
            write("committed as told", lambda: forget_told(self._stable))

    def hear_request(self, request: AppendEntriesRequest) -> Callable[[], None] | None:
        """Raise the floor to a request's commit index. Return the write to run, or None."""
        is_committed = NO_INDEX < request.prev_log_index <= request.leader_commit
        term = request.prev_log_term if is_committed else NO_TERM
        return self.hear(EntryID(term, request.leader_commit))

    def hear(self, committed: EntryID) -> Callable[[], None] | None:
        """Raise the floor to a committed entry. Return the write to run, or None.

        The floor is saved only while the log is empty. Once the log has an entry, the election
        restriction begins to apply, and further increases are kept in memory only.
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
        """Return True if this server started empty and its log has not reached the floor yet."""
        return self._is_stored and self.refusal(self._raft_log.last()) is not None

    def refusal(self, last: EntryID) -> str | None:
        """Return the reason to reject a candidate whose log ends at `last`, or None to allow it."""
        if last.term < self.upto.term or last.index < self.upto.index:
            return f"log ends before what is committed at index {self.upto.index}"
        return None
