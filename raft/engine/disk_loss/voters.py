"""The leader's side of disk-loss detection: decides which voters count toward a quorum."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raft.engine.core import Core
from raft.engine.disk_loss.incarnations import Verdict
from raft.engine.inbox_messages import PeerMet, TailWriteFailed
from raft.engine.log.writer import Write
from raft.engine.replication.commitment import Commitment
from raft.messages import Note
from raft.types import NO_INDEX, Configuration, ServerID


class Voters:
    """Tracks each peer's incarnation during one leadership term, and whether the peer counts.

    Main thread only. Invariant: a voter that reports an incarnation counts toward a quorum only
    once its incarnation record is durable on this server.
    """

    def __init__(
        self, core: Core, term: int, commitment: Commitment, tell_notes: Callable[[], None]
    ) -> None:
        self._core = core
        self._tell_notes = tell_notes
        self._term = term
        self._commitment = commitment
        self._told = core.incarnations.notes, core.runs.latest()
        self._look_at = core.runtime.monotonic() + core.config.heartbeat_timeout
        self._met: dict[ServerID, str] = {}
        self._counted: dict[ServerID, str] = {}
        self.strangers: set[ServerID] = set()  # voters that do not count toward a quorum

    def met(self, message: PeerMet) -> None:
        """Record the incarnation that a peer reported, and decide whether it counts.

        The match indexes that the peer has reported so far are held back until this decision.
        """
        if message.term == self._term:
            self._met[message.server_id] = message.incarnation
            self._decide(message.server_id)

    def forget(self, server_id: ServerID) -> None:
        """Forget the incarnation of a demoted or removed voter, which may now be wiped."""
        self._met.pop(server_id, None)

    def follow(self, configuration: Configuration) -> None:
        """Re-evaluate which voters count after a configuration change."""
        self._met = {i: met for i, met in self._met.items() if configuration.server(i) is not None}
        for server in configuration.voters():
            if server.id in self._met:
                self._decide(server.id)

    def has_met(self, server_id: ServerID) -> bool:
        """Return True if the server's incarnation is known."""
        return server_id in self._met

    def pin(self, server_id: ServerID, configuration: Configuration) -> bytes:
        """Return the extensions for a configuration entry, which pin a new voter's incarnation.

        The result is empty unless the entry makes `server_id` a voter. When a third voter is added,
        the two existing voters are pinned too: either may have been wiped, without a configuration
        change, since the new voter last learned of its incarnation.
        """
        core, before = self._core, self._core.membership.latest
        if before.has_vote(server_id) or not configuration.has_vote(server_id):
            return b""
        pins = {server_id: self._met.get(server_id, "")}
        if len(before.voters()) == 2:
            counted = self._counted | {core.local_id: core.header.incarnation}
            pins |= {each.id: counted.get(each.id, "") for each in before.voters()}
        return core.incarnations.pin(pins)

    def renew(self, pair: Configuration) -> None:
        """Re-record the incarnations of two voters as of the entry that adds a third.

        That entry pins them too, but snapshots do not include pins.
        """
        for each in pair.voters():
            if incarnation := self._counted.get(each.id):
                write = self._core.incarnations.plan(each.id, incarnation)
                self._core.disk.submit("incarnation", write)

    def counts(self, server_id: ServerID, incarnation: str) -> bool:
        """Return True if a response from this incarnation of a server counts toward a quorum."""
        return not incarnation or self._counted.get(server_id) == incarnation

    def on_tick(self, named: Mapping[ServerID, tuple[str, int]]) -> None:
        """Record the epochs that voters have reported, and broadcast those recorded earlier.

        `named` maps each voter to its incarnation and epoch. This runs at most once per heartbeat
        timeout, and not right after the election, because a broadcast pauses replication for one
        round trip.
        """
        core, now = self._core, self._core.runtime.monotonic()
        if now < self._look_at or not core.membership.latest.has_other_voter(core.local_id):
            return
        self._look_at = now + core.config.heartbeat_timeout
        self._tell()
        core.runs.keep_up(self._term, core.state.commit_index)
        said = [
            Note(i, incarnation, NO_INDEX, run)
            for i, (incarnation, run) in named.items()
            if run and core.incarnations.knows(i) and self._counted.get(i) == incarnation
        ]
        if write := core.incarnations.plan_learned(said):
            core.disk.submit("runs of voters", write)

    def _tell(self) -> None:
        """Send the incarnation records to all peers if they changed since the last broadcast."""
        noted = self._core.incarnations.notes, self._core.runs.latest()
        if noted != self._told:
            self._told = noted
            self._tell_notes()

    def _decide(self, server_id: ServerID) -> None:
        core, incarnation = self._core, self._met[server_id]
        if not core.membership.latest.has_vote(server_id):
            return  # a non-voter does not count toward a quorum, so there is nothing to decide
        verdict = core.incarnations.verdict(server_id, incarnation)
        if verdict is Verdict.NEW:
            message = PeerMet(self._term, server_id, incarnation)
            core.disk.submit(
                "incarnation",
                core.incarnations.plan(server_id, incarnation),
                lambda write: self._noted(write, message),
            )
        elif verdict is Verdict.KNOWN:
            self.strangers.discard(server_id)
            self._counted[server_id] = incarnation
            self._commitment.admit(server_id, incarnation)
            self._tell()
        else:
            self.strangers.add(server_id)
            self._counted.pop(server_id, None)
            self._commitment.admit(server_id, None)
            core.incarnations.report(server_id, incarnation)

    def _noted(self, write: Write, message: PeerMet) -> None:
        """Notify the main thread that the write of an incarnation record has finished or failed.

        Runs on the disk thread.
        """
        if write.error is not None:
            self._core.inbox.post(TailWriteFailed(write.error))
        else:
            self._core.inbox.post(message)
