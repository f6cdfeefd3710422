"""Computes the leader's commit index from the voters' match indexes (§5.3, §5.4.2)."""

from collections.abc import Callable, Collection
from typing import Protocol

from raft.runtime import Runtime
from raft.types import NO_INDEX, Configuration, ServerID


def majority_index(match_indexes: Collection[int]) -> int:
    """Return the highest index that a majority has reached, or 0 if there are no voters.

    Used for the commit index, and for the heartbeat rounds that confirm a read
    (`consensus/reads.py`).
    """
    return sorted(match_indexes)[(len(match_indexes) - 1) // 2] if match_indexes else NO_INDEX


class MatchSource(Protocol):
    """An object that reports one server's match index to `Commitment`.

    The lock of `Commitment` guards `is_retired`.
    """

    is_retired: bool
    """True once the server has been removed, after which its reports are ignored."""


class Commitment:
    """Tracks the highest index that a quorum of voters has stored, for one leadership term.

    Thread-safe. The replicator threads and the disk thread report match indexes, and the main
    thread reads the result.

    `on_advance` is called when the commit index advances. It is not called again until
    `acknowledge` has been called. `on_reached` is called when a server, voter or not, reaches the
    index passed to `watch`. Both callbacks run without the lock.

    Invariant: `commit_index` never decreases, and never advances to an index below `start_index`
    or below the latest configuration's entry.
    """

    def __init__(
        self,
        runtime: Runtime,
        configuration: Configuration,
        start_index: int,
        on_advance: Callable[[], None],
        on_reached: Callable[[ServerID, int], None] = lambda _, __: None,
    ) -> None:
        self._lock = runtime.lock()  # guards the attributes below
        self._start_index = start_index
        self._on_advance = on_advance
        self._on_reached = on_reached
        self._watched: dict[ServerID, int] = {}
        self._match: dict[ServerID, int] = {s.id: NO_INDEX for s in configuration.voters()}
        # An incarnation identifies a server's data directory, and changes if the disk is wiped.
        # Only the incarnation that the leader has admitted counts toward the quorum. The latest
        # report from any other incarnation is kept in case that one is admitted later.
        self._admitted_incarnations: dict[ServerID, str | None] = {}
        self._unadmitted_matches: dict[ServerID, tuple[str, int]] = {}
        # The index of the entry that adds a third voter, and the ids of the two existing voters.
        # See `prepare_third_voter`.
        self._third_voter_change: tuple[int, tuple[ServerID, ...]] = NO_INDEX, ()
        self._advance_notified = False
        self.commit_index = NO_INDEX  # written under the lock, but may be read without it
        self.configuration_index = NO_INDEX  # likewise; of the latest change in this term

    def match(
        self,
        server_id: ServerID,
        index: int,
        source: MatchSource | None = None,
        incarnation: str = "",
    ) -> None:
        """Record that a server has durably stored the log up to `index`.

        The report does not count toward a commit if the server is not a voter, or if `source` was
        passed to `retire`. `incarnation` identifies the server's data directory. If it is given,
        the report counts only once that incarnation has been passed to `admit`.
        """
        announce = False
        with self._lock:
            if source is not None and source.is_retired:
                return
            if incarnation and self._admitted_incarnations.get(server_id) != incarnation:
                self._unadmitted_matches[server_id] = (incarnation, index)
            elif index > self._match.get(server_id, index):
                self._match[server_id] = index
                announce = index > self.commit_index and self._recalculate()
            reached = server_id in self._watched and index >= self._watched[server_id]
            if reached:
                del self._watched[server_id]
        if announce:
            self._on_advance()
        if reached:
            self._on_reached(server_id, index)

    def admit(self, server_id: ServerID, incarnation: str | None) -> None:
        """Let a server's reports count toward commits if they come from `incarnation`.

        An incarnation identifies one data directory of the server. The latest report that it has
        already made counts too. If `incarnation` is None, no incarnation of the server counts.
        """
        with self._lock:
            admitted = self._admitted_incarnations.get(server_id)
            if incarnation is not None and incarnation == admitted:
                return
            self._admitted_incarnations[server_id] = incarnation
            reported, index = self._unadmitted_matches.get(server_id, ("", NO_INDEX))
            if server_id in self._match:
                # Discard the match index of the server's previous data directory. Entries that were
                # committed with its help stay committed.
                self._match[server_id] = index if reported == incarnation else NO_INDEX
            announce = self._recalculate()
        if announce:
            self._on_advance()

    def retire(self, source: MatchSource) -> None:
        """Ignore further reports from `source`, because its server was removed.

        The same ID may be added again for a different machine while a report is in flight. That
        machine does not have the reported entries.
        """
        with self._lock:
            source.is_retired = True

    def watch(self, server_id: ServerID, index: int) -> None:
        """Call `on_reached` once, the next time the server reports at least `index`."""
        with self._lock:
            self._watched[server_id] = index

    def prepare_third_voter(self, index: int, pair: Configuration) -> None:
        """While a cluster grows from two voters to three, require both old voters for commits.

        The rule holds up to and including the entry at `index`, which adds the third voter.
        Disk-loss detection relies on both old voters knowing that a third one exists. A later
        leader does not apply this rule, because one of the two may be permanently lost by then.

        Call on the main thread, before the entry at `index` is appended.
        """
        self._third_voter_change = index, tuple(server.id for server in pair.voters())

    def set_configuration(self, configuration: Configuration, index: int = NO_INDEX) -> None:
        """Switch to the voters of the entry at `index`. Those that remain keep their match indexes.

        The new voters commit earlier entries only together with that one. So every server whose
        copy counts has stored the change (see `CorruptionTracker.prepare_configuration_mark`).
        """
        with self._lock:
            self.configuration_index, self._start_index = index, max(index, self._start_index)
            self._match = {s.id: self._match.get(s.id, NO_INDEX) for s in configuration.voters()}
            # These are not member tables, because other threads write them.
            for table in (self._admitted_incarnations, self._unadmitted_matches, self._watched):
                for server_id in [each for each in table if configuration.server(each) is None]:
                    del table[server_id]
            announce = self._recalculate()
        if announce:
            self._on_advance()

    def acknowledge(self) -> int:
        """Return the commit index, and re-enable `on_advance` for the next advance."""
        with self._lock:
            self._advance_notified = False
            return self.commit_index

    def next_index_to_commit(self) -> int:
        """Return the index that a majority must store before the commit index can advance."""
        return max(self.commit_index + 1, self._start_index)

    def acknowledged_commit_index(self, server_id: ServerID, incarnation: str) -> int:
        """Return the highest committed index that a voter has acknowledged.

        Return 0 unless `incarnation`, the id of the voter's data directory, was passed to `admit`.
        """
        with self._lock:
            if self._admitted_incarnations.get(server_id) != incarnation:
                return NO_INDEX
            return min(self._match.get(server_id, NO_INDEX), self.commit_index)

    def match_indexes(self) -> dict[ServerID, int]:
        """Return a copy of each voter's match index."""
        with self._lock:
            return dict(self._match)

    def _recalculate(self) -> bool:
        """Advance the commit index if possible. Return True if `on_advance` should be called."""
        index = majority_index(self._match.values())
        entry, pair = self._third_voter_change
        if self.commit_index < entry and (both := min(self._match[i] for i in pair)) < entry:
            index = min(index, both)
        # §5.4.2: only entries of the current term are committed by counting replicas. Earlier
        # entries are committed indirectly.
        if index <= self.commit_index or index < self._start_index:
            return False
        self.commit_index = index
        announce, self._advance_notified = not self._advance_notified, True
        return announce
