"""Which data directory of each voter counts in one leadership (departure 21, emptied voters)."""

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
    """What each peer answers from, and whether that counts. Main thread only.

    Invariant: a voter whose incarnation is known counts only once the note on it is durable here.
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
        self.strangers: set[ServerID] = set()  # voters that do not count

    def met(self, message: PeerMet) -> None:
        """Decide about what a peer answers from; its reports so far wait for that."""
        if message.term == self._term:
            self._met[message.server_id] = message.incarnation
            self._decide(message.server_id)

    def forget(self, server_id: ServerID) -> None:
        """Expect another data directory: the server has lost its vote, and may be emptied."""
        self._met.pop(server_id, None)

    def follow(self, configuration: Configuration) -> None:
        """Decide anew: there are other voters."""
        self._met = {i: met for i, met in self._met.items() if configuration.server(i) is not None}
        for server in configuration.voters():
            if server.id in self._met:
                self._decide(server.id)

    def has_met(self, server_id: ServerID) -> bool:
        """Tell whether it is known which data directory a server has."""
        return server_id in self._met

    def pin(self, server_id: ServerID, configuration: Configuration) -> bytes:
        """Return what the entry of a configuration says of a server that gets its vote by it.

        A third voter is told of the other two, too. Either may have come back empty since it heard
        of them, without another configuration.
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
        """Note the other of two voters as of the entry that adds a third: snapshots lack pins."""
        for each in pair.voters():
            if incarnation := self._counted.get(each.id):
                write = self._core.incarnations.plan(each.id, incarnation)
                self._core.disk.submit("incarnation", write)

    def counts(self, server_id: ServerID, incarnation: str) -> bool:
        """Tell whether an answer confirms anything."""
        return not incarnation or self._counted.get(server_id) == incarnation

    def on_tick(self, named: Mapping[ServerID, tuple[str, int]]) -> None:
        """Note the runs that voters name with their incarnations, and tell those of the last look.

        Only once in a heartbeat timeout, and not right after the election: to tell all takes a
        round trip in which no entries leave.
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
        """Have all hear what has been noted since they heard it last."""
        noted = self._core.incarnations.notes, self._core.runs.latest()
        if noted != self._told:
            self._told = noted
            self._tell_notes()

    def _decide(self, server_id: ServerID) -> None:
        core, incarnation = self._core, self._met[server_id]
        if not core.membership.latest.has_vote(server_id):
            return  # what a non-voter has counts for nothing yet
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
        """On the disk thread."""
        if write.error is not None:
            self._core.inbox.post(TailWriteFailed(write.error))
        else:
            self._core.inbox.post(message)
