"""A stand-in for `Core.leadership`, for tests that need peers but no running leader."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace as Fake

from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.messages import RPCHeader, ServerReport
from raft.types import Peer


@dataclass
class FakeLeadership:
    """Reports the peers that a test gives it."""

    states: Sequence[Peer] = ()
    headers: Sequence[RPCHeader] = ()
    target: str = ""
    write_obstacle: str = ""
    stats: dict[str, HeartbeatStats] = field(default_factory=dict)
    waiting: int = 0

    def __post_init__(self):
        for peer in self.states:
            if peer.priority:
                self.hear(peer.id, priority=peer.priority)

    def hear(self, peer, **fields):
        self.stats[peer] = HeartbeatStats(ServerReport(**fields))

    @property
    def peers(self):
        return Fake(
            states=lambda: tuple(self.states),
            headers=lambda: list(self.headers),
            heartbeat_stats=lambda: self.stats,
            reports=lambda: {i: each.report for i, each in self.stats.items()},
            indexes=lambda: [peer.match_index for peer in self.states if peer.match_index],
            wait_for_nonvoters=lambda: None,
        )

    @property
    def transfers(self):
        return Fake(target=lambda: self.target)

    @property
    def hooks(self):
        return Fake(write_obstacle=self.write_obstacle, commands=Fake(waiting=lambda: self.waiting))

    def abandon(self):
        """Do nothing, because no request is pending."""
