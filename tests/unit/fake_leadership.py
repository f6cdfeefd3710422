"""A stand-in for `Core.leadership`, for tests that need peers but no running leader."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from raft.consensus.current_leadership import HeartbeatReport
from raft.messages import RPCHeader
from raft.types import Peer


@dataclass
class FakeLeadership:
    """Reports the peers that a test gives it."""

    peers: Sequence[Peer] = ()
    headers: Sequence[RPCHeader] = ()
    target: str = ""
    write_obstacle: str = ""
    reports: dict[str, HeartbeatReport] = field(default_factory=dict)
    waiting: int = 0

    def heartbeat_reports(self):
        return self.reports

    def peer_states(self):
        return tuple(self.peers)

    def peer_headers(self):
        return list(self.headers)

    def peer_indexes(self):
        return [peer.match_index for peer in self.peers if peer.match_index]

    def transfer_target(self):
        return self.target

    def waiting_commands(self):
        return self.waiting

    def wait_for_nonvoters(self):
        """Do nothing, because no entry is on its way."""

    def abandon(self):
        """Do nothing, because no request is pending."""
