"""Judges which voters could take over leadership, from what their heartbeats report."""

import math

from raft.config import Config
from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.consensus.replication.peers import Peers
from raft.encoding.health import ServerStatus
from raft.engine.services import Services
from raft.errors import LeadershipTransferError
from raft.types import Peer, ServerID, ServerSuffrage

_SPEED_STEP = 0.01  # seconds; smaller differences between the voters' answers are noise
# A state machine is far behind if its backlog takes more seconds than this, and more than an
# election timeout. A voter reports none below a second, so it may be nearly as far behind as a
# leader with just over a second.
MIN_BACKLOG_SECONDS = 2.0
_MAX_BACKLOG_SECONDS = 1e9  # a report may have any number, and infinity cannot be rounded


def is_ready_to_lead(peer: Peer, config: Config) -> bool:
    """Return True if the peer counts toward a quorum, is reachable and is nearly caught up."""
    is_reachable = not peer.failures and (peer.last_contact or 0.0) < config.heartbeat_timeout
    is_close = (peer.lag or 0) <= 2 * config.max_append_entries
    counts = peer.counts is True and peer.suffrage is ServerSuffrage.VOTER
    return is_reachable and is_close and counts


def healthy_voters(peers: Peers) -> set[ServerID]:
    """Return the responsive voters that report neither a full disk nor a lagging FSM."""
    return peers.responsive_voters() - {
        i for i, each in peers.reports().items() if each.is_unhealthy
    }


def slowness_rank(peer: Peer, stats: HeartbeatStats) -> int:
    """Rank a voter by how long it has lately needed to answer and to write. The fastest has 0."""
    status = ServerStatus.decode(stats.report.status)
    write = status.delays.disk if status and status.delays else 0.0
    return int(((peer.round_trip or 0.0) + stats.delay + write) / _SPEED_STEP)


def check_backlog(core: Services, peers: Peers, server_id: ServerID) -> None:
    """Raise `LeadershipTransferError` if a voter's state machine is far behind the leader's.

    That voter would win its election, and hand over again at once (`HealthHandover`). Only a
    target that a user has named is checked. The leader's own choice is the best there is, and
    a shutdown or a switch of releases needs a successor, however slow.

    A lagging log is no reason, because a number of entries does not tell how long they take.
    """
    stats = peers.heartbeat_stats().get(server_id)
    if stats is None or stats.error or not core.membership.latest.has_vote(server_id):
        return
    lag = stats.report.replay_seconds - core.startup_replay.remaining_seconds()
    if lag > max(MIN_BACKLOG_SECONDS, core.config.election_timeout):
        raise LeadershipTransferError(
            f"the state machine of {server_id} is about {lag:.1f} s behind the leader's. Wait"
            " until it has caught up, or transfer leadership without naming a server"
        )


def best_successors(core: Services, peers: Peers) -> set[ServerID]:
    """Return the best voters: by the shortest replay, then by priority, and then by speed.

    Voters with a full disk or a lagging FSM take part only if no voter is healthy. The priority
    and the speed of a voter whose log lags do not count, because the transfer would time out.
    """
    candidates = healthy_voters(peers) or peers.responsive_voters()
    heartbeats = peers.heartbeat_stats()

    def rank(peer: Peer) -> tuple[float, int, float]:
        stats = heartbeats[peer.id]
        replay = math.ceil(min(max(0.0, stats.report.replay_seconds), _MAX_BACKLOG_SECONDS))
        if not is_ready_to_lead(peer, core.config):
            return replay, 0, math.inf
        return replay, -stats.report.priority, slowness_rank(peer, stats)

    ranks = {peer.id: rank(peer) for peer in peers.states() if peer.id in candidates}
    best = min(ranks.values(), default=None)
    return {each for each in ranks if ranks[each] == best}
