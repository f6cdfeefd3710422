"""The facts that the leader draws from its peers' responses to heartbeats."""

from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.encoding.health import MAX_CLOCK_SKEW, ServerStatus
from raft.engine.services import Services
from raft.types import Peer, ServerID
from raft.util.network_errors import SILENCE

Link = tuple[ServerID, ServerID]  # the server that dials, and the one that it calls


class PeerReports:
    """The reports at one moment, which are empty unless this server leads. For any thread."""

    def __init__(self, core: Services) -> None:
        self._core, leadership = core, core.leadership
        self.peers = core.peers()
        self._stats = {} if leadership is None else leadership.peers.heartbeat_stats()
        decoded = {i: ServerStatus.decode(each.report.status) for i, each in self._stats.items()}
        self.statuses = {i: status for i, status in decoded.items() if status is not None}
        self.silent = [peer.id for peer in self.peers if self.is_silent(peer)]

    def of(self, server_id: ServerID) -> HeartbeatStats:
        """Return the heartbeats of a peer, which are blank if it has just been removed."""
        return self._stats.get(server_id, HeartbeatStats())

    def is_silent(self, peer: Peer) -> bool:
        """Return True if a peer does not answer heartbeats. A refusal is an answer."""
        if error := self.of(peer.id).error:
            return issubclass(error, SILENCE)
        return (peer.last_contact or 0.0) > self._core.config.heartbeat_timeout

    def current(self) -> dict[ServerID, ServerStatus]:
        """Return the statuses of the peers that still answer."""
        statuses = self.statuses.items()
        return {i: each for i, each in statuses if not (self.of(i).error or i in self.silent)}

    def clock_offsets(self) -> dict[ServerID, float]:
        """Return the seconds by which each server's clock is ahead of this one."""
        offsets = {self._core.local_id: 0.0}
        for server_id, status in self.current().items():
            report = self.of(server_id)
            if report.round_trip < MAX_CLOCK_SKEW / 2:  # a delayed response says too little
                offsets[server_id] = status.clock - report.received_at + report.round_trip / 2
        return offsets

    def broken_links(self) -> dict[Link, str]:
        """Return the error of each link between running voters that takes no new connection.

        A failure counts only if its target has answered heartbeats ever since. So a restart of the
        target is no broken link.
        """
        core, own = self._core, self._core.status
        voters = [peer.id for peer in self.peers if peer.counts and peer.id not in self.silent]
        running_for = {each: self.of(each).answered_for for each in voters}
        running_for[core.local_id] = core.runtime.monotonic() - core.state.leader_since
        reported = {core.local_id: (own.uptime(), own.failed_links)}
        for source, status in self.current().items():
            age = abs(core.runtime.wall_time_ns() / 1e9 - self.of(source).received_at)
            reported[source] = status.uptime + age, dict(status.failed_links)
        return {
            (source, target): error
            for source, (uptime, failures) in sorted(reported.items())
            for target, (failed_at, error) in failures.items()
            if {source, target} <= running_for.keys() and uptime - failed_at < running_for[target]
        }
