"""The leader's side of disk-loss detection: decides which voters count toward a quorum."""

from collections.abc import Callable, Mapping

from raft.consensus.core import Core
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.inbox_messages import PeerIncarnationSeen
from raft.consensus.replication.commitment import Commitment
from raft.messages import IncarnationRecord
from raft.types import NO_INDEX, Configuration, ServerID


class VoterTracker:
    """Decides which voters count toward a quorum during one leader's term. Main thread only.

    Each peer reports its incarnation, the random id of its data directory. Invariant: a voter that
    reports an incarnation counts only once this server has durably recorded it.
    """

    def __init__(
        self, core: Core, term: int, commitment: Commitment, broadcast_records: Callable[[], None]
    ) -> None:
        self._core = core
        self._broadcast_records = broadcast_records
        self._term = term
        self._commitment = commitment
        # A former leader may have sent records from entries that can no longer commit.
        core.incarnations.truncate(core.raft_log.last_index() + 1)
        self._last_broadcast = core.incarnations.records, core.epochs.latest()
        self._next_check_at = core.runtime.monotonic() + core.config.heartbeat_timeout
        self._reported_incarnations: dict[ServerID, str] = {}
        self._counted_incarnations: dict[ServerID, str] = core.membership.member_table()
        self.excluded: set[ServerID] = set()  # voters that do not count toward a quorum

    def on_peer_identified(self, message: PeerIncarnationSeen) -> None:
        """Record the data directory id that a peer reported, and decide whether the peer counts.

        The entries that the peer has acknowledged do not count toward a commit before this
        decision.
        """
        if message.term == self._term:
            self._reported_incarnations[message.server_id] = message.incarnation
            self._evaluate_voter(message.server_id)

    def forget(self, server_id: ServerID, unless: str | None) -> None:
        """Forget the data directory of a server without a vote, which is free to wipe it.

        Keep it if its id is `unless`, which the server has just reported.
        """
        if self._reported_incarnations.get(server_id) != unless:
            self._reported_incarnations.pop(server_id, None)

    def on_configuration_change(self, configuration: Configuration) -> None:
        self._reported_incarnations = {
            i: met
            for i, met in self._reported_incarnations.items()
            if configuration.server(i) is not None
        }
        self.excluded = {each for each in self.excluded if configuration.has_vote(each)}
        for server in configuration.voters():
            if server.id in self._reported_incarnations:
                self._evaluate_voter(server.id)

    def knows_incarnation(self, server_id: ServerID) -> bool:
        """Return True if the server has reported the id of its data directory to this leader."""
        return server_id in self._reported_incarnations

    def pin_incarnations(self, server_id: ServerID, configuration: Configuration) -> bytes:
        """Encode the id of a new voter's data directory, for the configuration entry that adds it.

        The result becomes the entry's extensions. It is empty unless the entry makes `server_id` a
        voter.

        When a third voter is added, the ids of the two existing voters are included too. Either of
        them may have been wiped, without a configuration change, since the new voter last learned
        its id.
        """
        core, before = self._core, self._core.membership.latest
        if before.has_vote(server_id) or not configuration.has_vote(server_id):
            return b""
        pins = {server_id: self._reported_incarnations.get(server_id, "")}
        if len(before.voters()) == 2:
            counted = self._counted_incarnations | {core.local_id: core.header.incarnation}
            pins |= {each.id: counted.get(each.id, "") for each in before.voters()}
        return core.incarnations.encode_pins(pins)

    def refresh_records(self, pair: Configuration) -> None:
        """Record the data directories of both existing voters again, when a third voter is added.

        The entry that adds the third voter carries the same information, but a snapshot that
        replaces the entry does not.
        """
        for each in pair.voters():
            if incarnation := self._counted_incarnations.get(each.id):
                write = self._core.incarnations.prepare_record(each.id, incarnation)
                self._core.disk.submit("incarnation", write)

    def counts_for_quorum(self, server_id: ServerID, incarnation: str) -> bool:
        """Return True if a response from this server and data directory counts toward a quorum."""
        return not incarnation or self._counted_incarnations.get(server_id) == incarnation

    def on_tick(self, reported: Mapping[ServerID, tuple[str, int]]) -> None:
        """Record the `reported` incarnation and epoch of each voter, and send earlier changes.

        Every peer writes the records to disk before further entries. So this runs at most once per
        heartbeat timeout, and not right after the election.
        """
        core, now = self._core, self._core.runtime.monotonic()
        if now < self._next_check_at or core.is_alone():
            return
        self._next_check_at = now + core.config.heartbeat_timeout
        self._broadcast_if_changed()
        core.epochs.advance_if_due(self._term, core.state.commit_index)
        records = [
            IncarnationRecord(i, incarnation, NO_INDEX, epoch)
            for i, (incarnation, epoch) in reported.items()
            if epoch
            and core.incarnations.has_record(i)
            and self._counted_incarnations.get(i) == incarnation
        ]
        if write := core.incarnations.prepare_merge(records):
            core.disk.submit("runs of voters", write)

    def _broadcast_if_changed(self) -> None:
        """Send the records of the voters' data directories to all peers, if they have changed."""
        recorded = self._core.incarnations.records, self._core.epochs.latest()
        if recorded != self._last_broadcast:
            self._last_broadcast = recorded
            self._broadcast_records()

    def _evaluate_voter(self, server_id: ServerID) -> None:
        core, incarnation = self._core, self._reported_incarnations[server_id]
        if not core.membership.latest.has_vote(server_id):
            return  # a non-voter does not count toward a quorum, so there is nothing to decide
        verdict = core.incarnations.verdict(server_id, incarnation)
        if verdict is IncarnationVerdict.NEW:
            message = PeerIncarnationSeen(self._term, server_id, incarnation)
            write = core.incarnations.prepare_record(server_id, incarnation)
            core.write_then_post("incarnation", write, message)
        elif verdict is IncarnationVerdict.KNOWN:
            self.excluded.discard(server_id)
            self._counted_incarnations[server_id] = incarnation
            self._commitment.admit(server_id, incarnation)
            self._broadcast_if_changed()
        else:
            self.excluded.add(server_id)
            self._counted_incarnations.pop(server_id, None)
            self._commitment.admit(server_id, None)
            core.incarnations.report_excluded_voter(server_id, incarnation)
