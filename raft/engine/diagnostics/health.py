"""Answers an operator's first questions: does the cluster take writes, and how many may fail?

Only the leader knows. The metrics use its answers directly, and `service/cluster_view.py` fetches
them for `raft status`, `raft doctor` and the web page.
"""

from __future__ import annotations

from typing import TypedDict

from raft.compat.texts import FINDING_SEPARATOR, FORECAST
from raft.engine.core import Core
from raft.engine.diagnostics.divergence import find_diverged
from raft.engine.diagnostics.growth import forecasts
from raft.messages import RPCHeader
from raft.types import ServerID


class Health(TypedDict, total=False):
    """Sent between processes, so a reader must expect other keys, and missing ones."""

    obstacle: str  # why the cluster takes no writes, or ""
    failure_tolerance: int  # how many more servers may fail, whichever they are
    silent: list[ServerID]
    successors: list[ServerID]  # the voters that could take over as the leader
    diverged: list[ServerID]
    forecasts: list[tuple[ServerID, str]]


def assess_health(core: Core) -> Health:
    """Return what this server knows. Unless it leads, that is only its forecasts. Thread-safe."""
    own = [(core.local_id, text) for text in forecasts(core)]
    if (leadership := core.leadership) is None:
        return Health(forecasts=own)
    peers, headers = leadership.peer_states(), leadership.peer_headers()
    timeout = core.config.heartbeat_timeout
    silent = [peer.id for peer in peers if peer.failures or (peer.last_contact or 0.0) > timeout]
    voters = [peer.id for peer in peers if peer.counts and peer.id not in silent]
    # A server that stands by still counts toward the quorum, but some survivor must apply commands.
    unfit = {each.id for each in headers if each.lacks_room}
    successors = [each for each in voters if each not in unfit]
    # A new leader knows nothing of a peer until that has acknowledged an entry.
    votes = 1 + sum(peer.id in voters for peer in peers if peer.match_index)
    spare_votes = votes - core.state.published().configuration.quorum()

    obstacle = leadership.write_obstacle
    if not successors and core.apply_lag.seconds > core.config.disk_stall_timeout / 2:
        obstacle = obstacle or "the state machine is stuck or far behind"
    return Health(
        obstacle=obstacle,
        failure_tolerance=0 if obstacle else max(0, min(spare_votes, len(successors))),
        silent=silent,
        successors=successors,
        diverged=sorted({*core.disputing_servers, *find_diverged(core, core.header.digest[0])[0]}),
        forecasts=own + _relayed_forecasts(headers),
    )


def _relayed_forecasts(headers: list[RPCHeader]) -> list[tuple[ServerID, str]]:
    """Return the forecasts among the findings that the peers have sent, each with its server."""
    return [
        (header.id, text)
        for header in headers
        for text in header.troubles.split(FINDING_SEPARATOR)
        if text.startswith(FORECAST)
    ]
