"""Check Raft's safety properties (Figure 3.2 of the thesis) while a cluster runs.

Hooks in the transport, the store and the state machine report events, and each event is checked
against the earlier ones. The cost of a check depends on the size of the event, not on the length of
the log. The checker never inspects a node's internals, so it works for both threaded and simulated
clusters.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from raft.messages import AppendEntriesRequest, InstallSnapshotRequest, Request
from raft.types import NO_ENTRY, NO_INDEX, NO_TERM, EntryID, Log, LogType, ServerID


class InvariantViolation(AssertionError):  # noqa: N818 - the name is clear without "Error"
    """One of Raft's safety properties was violated."""


class Vote(NamedTuple):
    """A persisted vote. `candidate` is empty if the server has not voted in `term`."""

    term: int
    candidate: ServerID


class _ObservedEntry(NamedTuple):
    """The checksum and preceding term that were observed for a log entry."""

    checksum: int
    prev_term: int | None  # None if the preceding entry was not observed


@dataclass(slots=True)
class _CommittedEntry:
    """The entry applied at an index, and the first node that applied it."""

    term: int
    data: bytes
    node: ServerID


class Invariants:
    """Records the events of one cluster and detects safety violations. Thread-safe.

    The reporting methods never raise, because a hook must not change the behavior of the node it
    observes. The test must inspect `violations` or call `check`.
    """

    def __init__(self, *, sees_commits: bool = False) -> None:
        # Membership changes are checked only if the caller reports commits with `committed_own`.
        self._sees_commits = sees_commits
        self._lock = threading.Lock()  # guards the fields below; never held while blocking
        self.violations: list[str] = []
        self.leaders: dict[int, ServerID] = {}  # the leader of each term
        self.configurations: list[EntryID] = []  # the ids of all configuration entries
        # For each server, the last entry that it acknowledged to the leader of each term.
        self._acknowledged: dict[ServerID, dict[int, EntryID]] = {}
        self._votes: dict[tuple[ServerID, int], ServerID] = {}
        self._granted_votes: set[tuple[ServerID, int, ServerID]] = set()  # (voter, term, candidate)
        self._entries: dict[tuple[int, int], _ObservedEntry] = {}  # keyed by (index, term)
        # Term -> first index observed.
        self._first_index_by_term: dict[int, int] = {NO_TERM: NO_INDEX}
        self._committed: dict[int, _CommittedEntry] = {}
        self._max_applied_by_term: dict[int, int] = {}  # node's term -> highest index applied in it
        # Entries that a quorum stored during the term in which they were created.
        self._replicated: set[EntryID] = set()
        # Terms in which the leader committed an entry of its own.
        self._terms_with_commit: set[int] = set()
        self._progress: dict[tuple[ServerID, int], tuple[int, int]] = {}

    def check(self) -> None:
        """Raise `InvariantViolation` listing all violations found so far, if there are any."""
        if self.violations:
            raise InvariantViolation("; ".join(self.violations))

    def fail(self, text: str) -> None:
        """Record a violation. External checkers may call this too."""
        self.violations.append(text)

    # ---- event reports ----

    def sent(self, request: Request) -> None:
        """Report an outgoing request. Only AppendEntries and InstallSnapshot are checked."""
        if isinstance(request, AppendEntriesRequest):
            self.led(request.header.id, request.term)
            if request.entries:
                self.stored(request.header.id, request.prev_log_term, request.entries)
        elif isinstance(request, InstallSnapshotRequest):
            self.led(request.header.id, request.term)

    def led(self, node: ServerID, term: int) -> None:
        """Report that `node` acted as leader in `term`, and check election safety (§5.2)."""
        with self._lock:
            leader = self.leaders.setdefault(term, node)
            if leader != node:
                self.fail(f"election safety: {leader} and {node} both lead term {term}")

    def voted(self, voter: ServerID, term: int, candidate: ServerID) -> None:
        """Report a granted vote. A server may vote once per term, even across restarts (§5.2)."""
        with self._lock:
            self._granted_votes.add((voter, term, candidate))
            chosen = self._votes.setdefault((voter, term), candidate)
            if chosen != candidate:
                self.fail(f"vote: {voter} voted for {chosen} and {candidate} in term {term}")

    def acknowledged(self, node: ServerID, entry: EntryID, term: int) -> None:
        """Report that `node` acknowledged the log up to `entry` to the leader of `term`."""
        with self._lock:
            acknowledged = self._acknowledged.setdefault(node, {})
            acknowledged[term] = max(entry, acknowledged.get(term, NO_ENTRY))

    def overruled(self, node: ServerID, term: int, last: EntryID) -> None:
        """Report that a server in `term` truncated its log, which now ends with `last`.

        A newer leader may make a server discard entries that it acknowledged to an earlier leader.
        Such entries were never committed (§5.3).
        """
        with self._lock:
            acknowledged = self._acknowledged.get(node, {})
            for earlier in acknowledged:
                if earlier < term:
                    acknowledged[earlier] = min(acknowledged[earlier], last)

    def decided(self, node: ServerID, term: int, last: EntryID) -> None:
        """Report the last log entry that a server uses to grant or request votes in `term`.

        That entry must not be older than any entry that the server acknowledged in an earlier term.
        Otherwise the server could help elect a leader that is missing committed entries (§5.4.1).
        """
        with self._lock:
            acknowledged = self._acknowledged.get(node, {})
            last_acknowledged = max(
                (acknowledged[t] for t in acknowledged if t < term), default=NO_ENTRY
            )
            if last < last_acknowledged:
                self.fail(
                    f"vote: {node} votes with last entry {last}, but acknowledged"
                    f" {last_acknowledged}"
                )

    def recorded(self, node: ServerID, before: Vote, after: Vote) -> None:
        """Report a new vote record, which must not lower the term or change a vote in a term."""
        with self._lock:
            if after.term < before.term:
                self.fail(f"vote: the term of {node} fell from {before.term} to {after.term}")
            elif after.term == before.term and before.candidate not in ("", after.candidate):
                self.fail(
                    f"vote: {node} voted for {before.candidate} in term {before.term}, and now its"
                    f" record says {after.candidate or 'nobody'}"
                )

    def elected(self, node: ServerID, term: int, voters: Sequence[ServerID]) -> bool:
        """Return True if a majority of `voters` voted for `node` in `term`, counting its own vote.

        A reported vote counts even if it never reached the candidate, or if the voter later lost
        its disk.
        """
        with self._lock:
            votes = [v for v in voters if v == node or (v, term, node) in self._granted_votes]
            return len(votes) * 2 > len(voters)

    def stored(self, node: ServerID, prev_term: int | None, logs: Sequence[Log]) -> None:
        """Report consecutive entries that were stored or sent, and check log matching (§5.3).

        Entries with the same index and term must be identical, and must follow the same log prefix.
        `prev_term` is the term of the entry before `logs`, or None if it is unknown.
        """
        with self._lock:
            for log in logs:
                self._check_entry(node, prev_term, log)
                if log.term not in self._first_index_by_term:
                    self._check_leader_completeness(log)
                    self._first_index_by_term[log.term] = log.index
                prev_term = log.term

    def applied(self, node: ServerID, term: int | None, log: Log) -> None:
        """Report that a node in `term` applied an entry, or knows that the entry is committed.

        Checks state machine safety: no two nodes may apply different entries at the same index.
        `term` is None for a command that was restored from a snapshot.
        """
        with self._lock:
            first = self._committed.setdefault(log.index, _CommittedEntry(log.term, log.data, node))
            if (first.term, first.data) != (log.term, log.data):
                self.fail(
                    f"state machine safety: at {log.index} {first.node} applied {first.data!r} of"
                    f" term {first.term}, {node} {log.data!r} of term {log.term}"
                )
            if term is not None:
                upto = self._max_applied_by_term.get(term, NO_INDEX)
                self._max_applied_by_term[term] = max(upto, log.index)

    def replicated(self, entry: EntryID) -> None:
        """Report that a quorum stored `entry` during the term in which it was created."""
        with self._lock:
            self._replicated.add(entry)

    def deleted(self, node: ServerID, logs: Sequence[Log], is_kept: Callable[[Log], bool]) -> None:
        """Report consecutive entries that a node deleted.

        An intact, committed entry must remain on at least one disk, which `is_kept` tests. Entries
        that precede a committed entry in the same log also count as committed.
        """
        with self._lock:
            upto = max((log.index for log in logs if self.is_committed(log)), default=NO_INDEX)
            for log in logs:
                if log.index <= upto and log.is_intact() and not is_kept(log):
                    self.fail(
                        f"last copy: {node} deleted entry {log.index} of term {log.term}, which is"
                        " committed and on no other disk"
                    )
                    return

    def is_committed(self, log: Log) -> bool:
        """Return True if the entry was reported as applied, or as replicated to a quorum."""
        committed = self._committed.get(log.index)
        is_known = committed is not None and committed.term == log.term
        return is_known or EntryID(log.term, log.index) in self._replicated

    def committed_own(self, term: int) -> None:
        """Report that the leader of `term` committed an entry from its own term."""
        with self._lock:
            self._terms_with_commit.add(term)

    def progressed(self, node: ServerID, incarnation: int, term: int, commit_index: int) -> None:
        """Report a node's term and commit index. Neither may decrease within one incarnation."""
        with self._lock:
            old_term, old_commit = self._progress.get((node, incarnation), (NO_TERM, NO_INDEX))
            if term < old_term:
                self.fail(f"{node}: term fell from {old_term} to {term}")
            if commit_index < old_commit:
                self.fail(f"{node}: commit index fell from {old_commit} to {commit_index}")
            self._progress[node, incarnation] = (term, commit_index)

    def rebuilt(self, node: ServerID) -> None:
        """Report that a removed server's data was erased, so it now counts as a new voter."""
        with self._lock:
            self._acknowledged.pop(node, None)
            self._votes = {key: vote for key, vote in self._votes.items() if key[0] != node}

    # ---- checks (called with the lock held) ----

    def _check_entry(self, node: ServerID, prev_term: int | None, log: Log) -> None:
        key = (log.index, log.term)
        seen = self._entries.get(key)
        if seen is None or (seen.prev_term is None and seen.checksum == log.checksum):
            self._entries[key] = _ObservedEntry(log.checksum, prev_term)
            if seen is None and log.type is LogType.CONFIGURATION:
                self.configurations.append(EntryID(log.term, log.index))
                self._check_membership_change(log)
            return
        if seen.checksum != log.checksum:
            self.fail(f"log matching: {node} has a different entry {log.index} of term {log.term}")
        if prev_term is not None and seen.prev_term != prev_term:
            self.fail(
                f"log matching: at {node} entry {log.index} of term {log.term} follows one of term"
                f" {prev_term}, elsewhere one of term {seen.prev_term}"
            )

    def _check_membership_change(self, log: Log) -> None:
        """Check that a leader commits an entry in its own term before it changes the membership.

        Otherwise an uncommitted change by a former leader could resurface, and the majorities of
        the two configurations might not overlap (thesis 4.1, and its 2015 correction).
        """
        if self._sees_commits and log.term not in self._terms_with_commit and log.index > 1:
            self.fail(
                f"membership: entry {log.index} changes the configuration before any entry of"
                f" term {log.term} was committed"
            )

    def _check_leader_completeness(self, first: Log) -> None:
        """Check that a leader's first entry follows everything committed in earlier terms (§5.4).

        An entry counts as committed in an earlier term if a node in that term applied it.
        """
        earlier = [upto for term, upto in self._max_applied_by_term.items() if term < first.term]
        upto = max(earlier, default=NO_INDEX)
        if upto >= first.index:
            self.fail(
                f"leader completeness: the leader of term {first.term} begins at {first.index} but"
                f" {upto} was committed before"
            )
            return
        term = self._term_at((first.index, first.term), upto)
        if term is not None and upto in self._committed and self._committed[upto].term != term:
            self.fail(
                f"leader completeness: the leader of term {first.term} has term {term} at {upto},"
                f" where term {self._committed[upto].term} was committed before"
            )

    def _term_at(self, key: tuple[int, int], index: int) -> int | None:
        """Return the term at `index` in the log that ends with the (index, term) pair `key`.

        Return None if an entry in between was never observed.
        """
        while key[0] > index:
            seen = self._entries.get(key)
            if seen is None or seen.prev_term is None:
                return None
            key = (key[0] - 1, seen.prev_term)
        return key[1]
