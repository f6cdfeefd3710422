"""Sends a fresh snapshot to a follower that has started with a long replay ahead.

The follower asks for it (`engine/autopilot/startup_replay.py`). The leader agrees only if the
others will not notice, judging by how long its own snapshots have taken. So a large state is still
replayed.
"""

from raft.config import Config
from raft.consensus.inbox_messages import LeaderCallback
from raft.consensus.replication.peers import Peers
from raft.consensus.storage.size_index import MIB
from raft.engine.autopilot.startup_replay import MAX_SNAPSHOT_SECONDS
from raft.engine.services import Services
from raft.types import NO_INDEX, ServerID

_ASSUMED_SECONDS_PER_MIB = 0.02  # until a snapshot has been timed; about the pace of `json.dump`
_DEFAULT_THRESHOLD = Config().snapshot_threshold


class CatchUpSnapshots:
    """Serves the requests that arrive with the responses to heartbeats. Main thread only."""

    def __init__(self, core: Services, term: int, peers: Peers) -> None:
        self._core, self._term, self._peers = core, term, peers
        self._taken_for = NO_INDEX  # the latest request, which gets no second attempt

    def on_tick(self) -> None:
        """Send the newest snapshot to each follower that asks, or take one if it is too old."""
        core = self._core
        for server_id, report in self._peers.reachable_reports().items():
            wanted = report.wants_snapshot
            if not (wanted and self._is_cheap(server_id, report.replay_seconds)):
                continue
            is_sent = self._peers.send_snapshot(server_id, wanted)
            if not is_sent and self._taken_for < wanted <= core.state.applied_index:
                self._taken_for = core.state.applied_index
                core.logger.info("taking a snapshot to shorten a replay peer=%s", server_id)
                core.snapshotter.take_now(lambda _: self.wake())

    def wake(self) -> None:
        """Let the main thread call `on_tick` now. Thread-safe."""
        self._core.inbox.post(LeaderCallback(self._term, self.on_tick))

    def _is_cheap(self, server_id: ServerID, replay_seconds: float) -> bool:
        core, config = self._core, self._core.config
        seconds, size = core.fsm.timings.seconds, core.compaction.snapshot_size
        measured = seconds["snapshot"] + seconds["persist"] or seconds["restore"]
        if not (measured or size) and config.snapshot_threshold > _DEFAULT_THRESHOLD:
            return False  # the user avoids snapshots, and none has shown that they work
        # The state may have grown by all the commands since that measurement.
        largest = size + core.snapshotter.bytes_since_capture()
        seconds_per_mib = measured / max(1.0, size / MIB) or _ASSUMED_SECONDS_PER_MIB
        if seconds_per_mib * max(1.0, largest / MIB) > MAX_SNAPSHOT_SECONDS:
            return False
        if config.snapshot_send_rate and size / config.snapshot_send_rate > replay_seconds / 2:
            return False
        # A follower gets no entries during the transfer, so commits must not depend on it for long.
        others = self._peers.responsive_voters() - {server_id}
        return size <= config.max_append_bytes or 1 + len(others) >= core.membership.latest.quorum()
