"""What a server stores in order to detect lost and rolled-back disks.

- `Incarnations`: which data directory of each voter this server has counted on.
- `Runs`: the epochs of its own data directory, which reveal a rollback.
- `Told`: the commit floor, below which an emptied server grants no vote.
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

_DISOWNED = "disowned"  # stands in a note instead of an incarnation
_BYTES = 8  # of chance in an incarnation: two directories of one id never share one
_PERIOD = 60.0  # seconds between two log records about one voter

RUNS_KEY = b"Runs"
COPY_KEY = b"IsCopy"

_CHANCE_BYTES = 4
_EPOCHS_KEPT = 100  # runs; an older one is taken for ours
_EPOCH_TIMEOUTS = 600  # election timeouts

TOLD_KEY = b"CommittedAsTold"


def draw_incarnation(runtime: Runtime) -> str:
    """Return an incarnation that no directory has had."""
    return runtime.random_bytes(_BYTES).hex()


def load_incarnation(stable: StableStore, runtime: Runtime) -> str:
    """Return the incarnation of a data directory, drawn for a blank one: see `keep_incarnation`.

    A store that was written by an older version has none: it gets one now, and keeps its data.
    """
    return read_value(stable, INCARNATION_KEY, bytes.decode, "") or draw_incarnation(runtime)


def keep_incarnation(stable: StableStore, incarnation: str) -> None:
    """Make an incarnation durable if it was drawn just now; before the node runs.

    Not before all else could be read: what a newer version has written stays as it is.
    """
    try:
        stable.get(INCARNATION_KEY)
    except KeyNotFoundError:
        stable.set(INCARNATION_KEY, incarnation.encode())


def forget_incarnations(stable: StableStore) -> None:
    """Count on nobody any more: a recovery by hand has given the cluster new members."""
    stable.set(NOTES_KEY, dumps([]))


def _not_after(index: int, note: Note) -> Note:
    return note._replace(since=min(note.since, index))


class Verdict(Enum):
    """What a server makes of an incarnation."""

    KNOWN = "it is the one that was counted on"
    NEW = "none was counted on: it may be noted, and counts once that is durable"
    ANOTHER = "another one was counted on: it counts for nothing"


class Incarnations:
    """The notes of one server. Main thread only, but `notes`, which any thread may read.

    A voter that lost its disk and comes back empty, under its old id, has forgotten what it
    acknowledged and whom it voted for: an acknowledged write can be lost by it. So each data
    directory has an *incarnation*: random, made at the first start, kept in the stable store, and
    named in the header of every message. A server notes the incarnation of each voter that it
    counts on, durably and before it does. Another one under the same id counts for nothing, neither
    for a vote nor for a match, a confirmation or the lease, until a configuration has removed the
    id and added it again. It still gets the log.

    Leaders send their notes along, so that a server that has never heard the voter itself knows
    them. An incarnation "" says nothing (another protocol, an older version): it counts.

    A leader that contradicts what is committed here is *disowned*: it counts for nothing either,
    and is not followed, whatever its incarnation (departure 3, conflicts in the log). Nobody tells
    that to others. It may be this server that is wrong, and each can see for itself.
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
        self._planned: dict[ServerID, Note] = {}  # durable, or about to be
        self._reports: dict[tuple[ServerID, str], Throttle] = {}
        self.notes: tuple[Note, ...] = ()  # durable; replaced as a whole

    def load(self) -> None:
        """Read the notes; before the node runs."""
        self.notes = read_value(
            self._stable, NOTES_KEY, lambda data: unpack_notes(loads(data), "notes"), ()
        )
        self._planned = {note.server_id: note for note in self.notes}

    def verdict(self, server_id: ServerID, incarnation: str) -> Verdict:
        """Return whether a server counts that has this incarnation."""
        if not self.is_disowned(server_id):
            noted = self._noted(server_id)
            if not incarnation or (noted is not None and noted.incarnation == incarnation):
                return Verdict.KNOWN
            if noted is None or self._is_everybody_needed():
                return Verdict.NEW
        return Verdict.ANOTHER

    def knows(self, server_id: ServerID) -> bool:
        """Tell whether a server was counted on once, by this one or by one of its leaders."""
        return server_id in self._planned

    def is_disowned(self, server_id: ServerID) -> bool:
        """Tell whether a server has led with another past, and was not added again since."""
        note = self._planned.get(server_id)
        if note is None or note.incarnation != _DISOWNED:
            return False
        return note.since >= self._membership.voting_since(server_id)

    def disowned(self) -> list[ServerID]:
        """Return all servers that are disowned."""
        return [server_id for server_id in self._planned if self.is_disowned(server_id)]

    def _noted(self, server_id: ServerID) -> Note | None:
        """Return the note on a voter; one of before it lost its vote, or was removed, is void."""
        members = self._membership
        has_vote = members.latest.has_vote(server_id)
        valid_from = members.voting_since(server_id) if has_vote else members.latest_index + 1
        for note in self.notes:
            if note.server_id == server_id and note.since >= valid_from:
                return note
        return None

    def _is_everybody_needed(self) -> bool:
        """Tell whether every quorum, now and before, has all voters, as with one or two of them.

        Then every voter has every committed entry, and none is elected without the others. So a
        voter that has lost data may count again at once. Each of two voters knows when a third one
        is added: see `Commitment.add_third`.
        """
        members = self._membership
        return all(
            configuration.quorum() >= len(configuration.voters())
            for configuration in (members.latest, members.committed)
        )

    def told(self, leader: RPCHeader, run: int = 0) -> tuple[Note, ...]:
        """Return what a leader tells the others: its notes, and that they count on itself.

        Any thread. A server that was added while it led has heard nobody else.
        """
        notes = [note for note in self.notes if note.incarnation != _DISOWNED]
        if leader.incarnation:
            notes.append(Note(leader.id, leader.incarnation, self._membership.latest_index, run))
        return tuple(notes)

    def known_of(self, server_id: ServerID) -> tuple[Note, ...]:
        """Return what a voter is to compare its data directory with, before it votes or leads."""
        noted = self._noted(server_id)
        return (noted,) if noted is not None and noted.run else ()

    # ---- noting: what these return writes, and is called on the disk thread ----

    def plan(self, server_id: ServerID, incarnation: str) -> Callable[[], None]:
        """Note a voter that is to be counted on from now on."""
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
                del self._reports[report]  # it was about another directory

    def disown(self, server_id: ServerID) -> Callable[[], None]:
        """Count on a leader no more: it contradicts what is committed here."""
        return self.plan(server_id, _DISOWNED)

    def plan_learned(self, notes: Iterable[Note]) -> Callable[[], None] | None:
        """Adopt those notes of a leader that are newer than ours; None if there are none."""
        learned = [note for note in notes if self._is_news(note)]
        self._take(learned)
        return self._write(self._planned.values()) if learned else None

    def plan_forgetting(self) -> Callable[[], None]:
        """Drop all notes: they are of an older copy."""
        self._planned = {}
        return self._write(())

    def forget_removed(self, committed: Configuration) -> None:
        """Drop the notes on servers that are not members any more, whatever those say.

        If they are added again, they are other servers, and the entry that does it says which. A
        note of one that lied may claim to be newer than that.
        """
        self._forget(note for note in self.notes if committed.server(note.server_id) is None)

    def truncate(self, first: int) -> None:
        """Take no note for newer than the log: entries from `first` on are gone, pins included.

        Else it would outdo the note of a server that is added again at the same place.
        """
        if any(note.since >= first for note in self._planned.values()):
            older = partial(_not_after, first - 1)
            self._planned = {i: older(note) for i, note in self._planned.items()}
            self.notes = tuple(map(older, self.notes))  # what is not durable yet must not count
            self._disk.submit("incarnations", self._write(self._planned.values()))

    def forget_disowned(self) -> None:
        """Disown nobody any more: a snapshot has replaced the log that they contradicted.

        They may have been removed and added again in what it covers.
        """
        self._forget(note for note in self.notes if note.incarnation == _DISOWNED)

    def _forget(self, notes: Iterable[Note]) -> None:
        """Drop notes at once; the disk follows."""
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
        # Where all agree, a copy counts again without another configuration (`Tally.is_unanimous`).
        # It goes on behind the run that was known.
        return note.since == own.since and note.run > own.run

    def pin(self, incarnations: Mapping[ServerID, str]) -> bytes:
        """Return the extensions of the entry that gives a server its vote: what will count.

        So a server that knows of the vote knows the data directory, and no moment lies between.
        """
        pins = [Note(i, each, NO_INDEX) for i, each in incarnations.items() if each]
        return dumps(pack_notes(pins)) if pins else b""

    def learn_pin(self, log: Log) -> None:
        """Note what the entry of a configuration pins; it holds at once, as the entry is durable.

        It is written down for the time when the entry is compacted.
        """
        try:
            pins = (
                unpack_notes(loads(log.extensions, MOST_OTHER_ITEMS), "pins")
                if log.extensions
                else ()
            )
        except ProtocolError:
            return  # somebody else's
        if learn := self.plan_learned(pin._replace(since=log.index) for pin in pins):
            self.notes = tuple(self._planned.values())
            self._disk.submit("incarnations", learn)

    def _write(self, planned: Iterable[Note]) -> Callable[[], None]:
        notes = tuple(planned)

        def action() -> None:
            self._stable.set(NOTES_KEY, dumps(pack_notes(notes)))
            self.notes = notes

        return action

    # ---- telling ----

    def report(self, server_id: ServerID, incarnation: str) -> None:
        """Say that a voter has come back with another data directory, and what to do."""
        count(self._world.metrics, "raft.voter.replaced")
        throttle = self._reports.setdefault(
            (server_id, incarnation), Throttle(self._world.runtime, _PERIOD)
        )
        if not throttle.admits():
            return
        noted = self._noted(server_id)
        expected = noted.incarnation if noted is not None else ""
        reason = "voter has another data directory than before and forgot what it acknowledged"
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
        """Return the voters that were reported and are not removed yet; any thread."""
        return sorted(
            {
                server_id
                for server_id, incarnation in list(self._reports)
                if self._membership.latest.has_vote(server_id)
                and self.verdict(server_id, incarnation) is Verdict.ANOTHER
            }
        )


def forget_copy(stable: StableStore) -> None:
    """Take the directory for the right one from now on."""
    stable.set(COPY_KEY, b"")


def _number(run: int) -> int:
    return run >> 8 * _CHANCE_BYTES


class Runs:
    """The latest runs of this data directory. Any thread may read what is durable.

    A server cannot see by itself that its disk was rolled back, but other servers remember what it
    has told them. So it divides its life into *runs*, and leaders spread its latest run with their
    notes. If others name a run that the directory does not know, the directory is an older copy.

    A run begins when a server has a leader, after a start or an election, and again every ten
    minutes while commands come. It has a number that rises, so that others know the latest, and 32
    bits of chance: a copy that restarts a few times would catch up with a number.
    """

    def __init__(self, world: World, stable: StableStore, disk: Disk) -> None:
        self._world = world
        self._stable = stable
        self._disk = disk
        self._runs: tuple[int, ...] = ()  # durable; replaced as a whole
        self._began = NO_TERM, NO_INDEX, 0.0  # the latest: term, commit index and time
        self.is_copy = False  # that was found out, and nobody counts on it yet

    def load(self) -> None:
        """Read the runs; before the node runs."""
        self._runs = read_value(
            self._stable, RUNS_KEY, lambda data: tuple(map(int, loads(data))), ()
        )
        self.is_copy = read_value(self._stable, COPY_KEY, bool, False)

    def latest(self) -> int:
        """Return the run that others may be told; 0 before the first."""
        return self._runs[-1] if self._runs else 0

    def lacks(self, run: int) -> bool:
        """Tell whether a run that others name is one that this directory has not seen."""
        runs = self._runs
        is_too_old = len(runs) == _EPOCHS_KEPT and _number(run) < _number(runs[0])
        return bool(run) and run not in runs and not is_too_old

    def keep_up(self, term: int, commit_index: int) -> None:
        """Begin a run if one is due; main thread, while a leader is known. Nobody waits for it."""
        now, (of_term, of_commit, at) = self._world.runtime.monotonic(), self._began
        is_over = (
            commit_index > of_commit
            and now - at > _EPOCH_TIMEOUTS * self._world.config.election_timeout
        )
        if term != of_term or is_over:
            self._began = term, commit_index, now
            self._disk.submit("run", self._begin)

    # ---- on the disk thread ----

    def _begin(self, after: int = 0) -> None:
        number = _number(max(after, self.latest())) + 1
        chance = self._world.runtime.random_bytes(_CHANCE_BYTES)
        runs = (*self._runs, number << 8 * _CHANCE_BYTES | int.from_bytes(chance, "big"))[
            -_EPOCHS_KEPT:
        ]
        self._stable.set(RUNS_KEY, dumps(runs))
        self._runs = runs

    def note_copy(self, known: int) -> None:
        """Remember to be a copy, and go on behind the run that others know."""
        self._stable.set(COPY_KEY, b"1")
        self.is_copy = True
        self._begin(known)

    def forget_copy(self) -> None:
        """Clear the mark of an older copy."""
        forget_copy(self._stable)
        self.is_copy = False


def forget_told(stable: StableStore) -> None:
    """Forget it: a recovery by hand has decided anew what is committed."""
    stable.set(TOLD_KEY, encode_entry_id(NO_ENTRY))


class Told:
    """The highest index and the highest term of what was told to be committed. Main thread only.

    A server that was emptied, and added again under its id, has voted and acknowledged before. An
    old member may not know that it was removed itself, and may still count on this server. If it
    never counted it before, it cannot notice the new directory. But once the emptied server has
    heard a leader, it knows more than its log shows. A server that may lead has everything that is
    committed (leader completeness, 3.6.3), so its log ends no earlier, in index and in term.

    Once the log of this server reaches that far, it speaks for itself, and what was told is
    forgotten: a server that lied may have said anything.
    """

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
