"""Whom a server asks after its start before it leads alone (departure 21, older copies).

Its data may be a copy of the time when it was the only voter, beside a cluster that has grown and
goes on. So it asks all servers that `open_node` was given. Those may be off, or gone for good.
"""

from __future__ import annotations

from raft.engine.core import Core
from raft.engine.disk_loss.rollback_check import be_copy
from raft.engine.inbox_messages import VoteReceived
from raft.engine.roles.vote_sender import Ballot
from raft.interfaces import WithPreVote
from raft.messages import RequestPreVoteRequest
from raft.runtime import Deadline
from raft.types import NO_INDEX, NO_TERM, Server

_PATIENCE = 10  # election timeouts
NO_ROUND = 0  # these questions belong to no round of an election


class Others:
    """Those who have not answered one candidacy yet. Main thread only."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._until = Deadline(core.runtime, _PATIENCE * core.config.election_timeout)
        is_alone = not core.membership.latest.has_other_voter(core.local_id)
        has_just_started = core.state.last_contact is None  # it has neither led nor followed
        if is_alone and has_just_started and isinstance(core.transport, WithPreVote):
            core.elections.unheard = tuple(i for i in core.given if i != core.local_id)

    def ask(self) -> bool:
        """Ask those who have not answered; False if nobody is waited for any more."""
        core = self._core
        if core.elections.unheard and self._until.is_over():
            silent, core.elections.unheard = ", ".join(core.elections.unheard), ()
            core.logger.warning("leading alone without an answer of the other members=%s", silent)
        question = RequestPreVoteRequest(core.header, NO_TERM, NO_INDEX, NO_TERM)
        for server_id in core.elections.unheard:
            server = Server(server_id, core.given[server_id])
            Ballot(core, NO_ROUND, server, question, self._until).send()
        return bool(core.elections.unheard)

    def ask_again_at(self) -> float:
        """Return when to ask once more."""
        now, period = self._core.runtime.monotonic(), self._core.config.election_timeout
        return now + min(period, self._until.remaining() or 0.0)

    def hear(self, answer: VoteReceived) -> bool:
        """Take an answer; tell whether that decides if this server may lead."""
        core = self._core
        if answer.server_id not in core.elections.unheard or answer.members_index is None:
            return False
        if answer.members_index > core.membership.latest_index:
            be_copy(core, f"{answer.server_id} knows later members")
            return True
        core.elections.unheard = tuple(i for i in core.elections.unheard if i != answer.server_id)
        return not core.elections.unheard
