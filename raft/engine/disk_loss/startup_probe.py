"""The startup check that keeps a rolled-back sole voter from leading on its own.

The data directory may be a copy from when this server was the only voter, while the real cluster
has since grown and is still running. So the server first queries all servers that were passed to
`open_node`. It waits only for a limited time, because they may be down or permanently gone.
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

_PATIENCE = 10  # how long to wait for the other servers, in election timeouts
NO_ROUND = 0  # round number for probe requests, which are not part of an election


class Others:
    """Queries the other configured servers before a sole voter elects itself.

    One instance lasts for one candidacy. Main thread only.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._until = Deadline(core.runtime, _PATIENCE * core.config.election_timeout)
        is_alone = not core.membership.latest.has_other_voter(core.local_id)
        # True until the node first leads or follows.
        has_just_started = core.state.last_contact is None
        if is_alone and has_just_started and isinstance(core.transport, WithPreVote):
            core.elections.unheard = tuple(i for i in core.given if i != core.local_id)

    def ask(self) -> bool:
        """Query the servers that have not responded. Return False if none is left to wait for."""
        core = self._core
        if core.elections.unheard and self._until.is_over():
            silent, core.elections.unheard = ", ".join(core.elections.unheard), ()
            core.logger.warning(
                "other servers did not respond, leading as the sole voter members=%s", silent
            )
        question = RequestPreVoteRequest(core.header, NO_TERM, NO_INDEX, NO_TERM)
        for server_id in core.elections.unheard:
            server = Server(server_id, core.given[server_id])
            Ballot(core, NO_ROUND, server, question, self._until).send()
        return bool(core.elections.unheard)

    def ask_again_at(self) -> float:
        """Return the monotonic time at which to repeat the queries."""
        now, period = self._core.runtime.monotonic(), self._core.config.election_timeout
        return now + min(period, self._until.remaining() or 0.0)

    def hear(self, answer: VoteReceived) -> bool:
        """Handle a response. Return True if it settles whether this server may become leader."""
        core = self._core
        if answer.server_id not in core.elections.unheard or answer.members_index is None:
            return False
        if answer.members_index > core.membership.latest_index:
            be_copy(core, f"{answer.server_id} has a newer cluster configuration")
            return True
        core.elections.unheard = tuple(i for i in core.elections.unheard if i != answer.server_id)
        return not core.elections.unheard
