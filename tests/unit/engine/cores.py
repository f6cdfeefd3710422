"""Builds a `Services` in a given state, for tests of the diagnostics."""

from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.encoding.health import ServerStatus
from raft.engine.diagnostics.explain import find_problems, local_findings
from raft.engine.diagnostics.peers import join_findings
from raft.engine.services import Services
from raft.messages import ServerReport
from raft.status.findings import problem_texts
from raft.testing.script import ScriptedNode, servers
from raft.types import Configuration, Peer, RaftState, ServerSuffrage
from tests.unit.fake_leadership import FakeLeadership


def node_with(configuration: Configuration) -> Services:
    return ScriptedNode(configuration).core


def leader_with(**peers: dict[str, object]) -> Services:
    """Return a leader that knows this of its peers."""
    core = node_with(servers("n1", *peers))
    core.state.set_role(RaftState.LEADER)
    core.state.set_leader("n1", "n1:1")
    known = tuple(
        Peer(name, f"{name}:1", ServerSuffrage.VOTER, counts=True, lag=0, match_index=1)
        for name in peers
    )
    changed = tuple(
        Peer(**{name: getattr(peer, name) for name in Peer.__slots__} | peers[peer.id])
        for peer in known
    )
    core.leadership = FakeLeadership(changed)
    return core


def explain(core: Services) -> list[str]:
    """Return what `Raft.explain` would."""
    return problem_texts(find_problems(core))


def describe_local_problems(core: Services) -> str:
    """Return the findings that the server would report, as one text."""
    return join_findings(local_findings(core))


def receive(core, peer, *findings, links=(), skew=0.0, **stats):
    """Give a leader the response of a peer whose calls to `links` failed two seconds ago."""
    now = core.runtime.wall_time_ns() / 1e9
    status = ServerStatus("9.9", True, findings, dict.fromkeys(links, (98.0, "refused")))
    data = ServerStatus.add_times(status.encode(), 100.0, now + skew)
    core.leadership.stats[peer] = HeartbeatStats(
        ServerReport(status=data), now, 0.0, 50.0
    )._replace(**stats)
