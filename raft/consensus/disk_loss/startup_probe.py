"""A startup check that keeps a server on an outdated disk from leading as the only voter.

The data directory may be a copy from when this server was the only voter, while the real cluster
has since grown and is still running. So the server first queries all servers that were passed to
`open_node`. It waits only for a limited time, because they may be down or permanently gone.
"""

from raft.consensus.core import Core
from raft.consensus.disk_loss.rollback_check import mark_rolled_back
from raft.consensus.inbox_messages import VoteReceived
from raft.consensus.probe import probe_request
from raft.consensus.vote_sender import VoteSender
from raft.interfaces import WithPreVote
from raft.runtime import Deadline
from raft.types import Server

_PROBE_TIMEOUTS = 10  # how long to wait for the other servers, in election timeouts
# The round number of startup queries, which look like pre-votes but belong to no election.
NO_ROUND = 0


class StartupProbe:
    """Queries the other configured servers before a sole voter elects itself.

    One instance lasts for one candidacy. Main thread only.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._deadline = Deadline(core.runtime, _PROBE_TIMEOUTS * core.config.election_timeout)
        # True until the node first leads or follows.
        has_just_started = core.state.last_contact is None
        if core.is_alone() and has_just_started and isinstance(core.transport, WithPreVote):
            core.elections.unprobed_servers = tuple(
                i for i in core.seed_addresses if i != core.local_id
            )

    def send_probes(self) -> bool:
        """Query the servers that have not responded. Return False if none is left to wait for."""
        core = self._core
        if core.elections.unprobed_servers and self._deadline.is_over():
            silent, core.elections.unprobed_servers = ", ".join(core.elections.unprobed_servers), ()
            core.logger.warning(
                "other servers did not respond, leading as the sole voter members=%s", silent
            )
        request = probe_request(core.header)
        for server_id in core.elections.unprobed_servers:
            server = Server(server_id, core.seed_addresses[server_id])
            VoteSender(core, NO_ROUND, server, request, self._deadline).send()
        return bool(core.elections.unprobed_servers)

    def next_probe_at(self) -> float:
        now, period = self._core.runtime.monotonic(), self._core.config.election_timeout
        return now + min(period, self._deadline.remaining() or 0.0)

    def handle_response(self, response: VoteReceived) -> bool:
        """Handle a response. Return True if it settles whether this server may become leader."""
        core, unprobed = self._core, self._core.elections.unprobed_servers
        if response.server_id not in unprobed or response.members_index is None:
            return False
        if response.members_index > core.membership.latest_index:
            mark_rolled_back(core, f"{response.server_id} has a newer cluster configuration")
            return True
        core.elections.unprobed_servers = tuple(i for i in unprobed if i != response.server_id)
        return not core.elections.unprobed_servers
