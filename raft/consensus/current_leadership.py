"""The interface through which the rest of the engine queries the current leader role.

`Core.leadership` is the `Leader` while this server leads, and None otherwise. The layers below the
roles cannot import that class, so they use this protocol.
"""

from typing import NamedTuple, Protocol

from raft.futures import Future
from raft.messages import RPCHeader
from raft.types import Peer, ServerID


class HeartbeatReport(NamedTuple):
    """The outcome of the latest heartbeats to one peer."""

    status: bytes = b""  # the `ServerStatus` of the latest response
    received_at: float = 0.0  # the leader's time of day at that response
    round_trip: float = 0.0  # of that heartbeat
    answered_for: float = 0.0  # the seconds since heartbeats have begun to succeed
    error: type[BaseException] | None = None  # of the latest heartbeat
    replay_seconds: float = 0.0  # of the peer's replay since its start, or of a long backlog
    wants_snapshot: int = 0  # see `AppendEntriesResponse`
    delay: float = 0.0  # the mean seconds by which recent heartbeats were later than the fastest


class Leadership(Protocol):
    """This server's leadership during one term. Any thread may call these methods."""

    write_obstacle: str
    """Why this leader cannot commit commands, or ""."""

    def peer_states(self) -> tuple[Peer, ...]:
        """Return the replication state of each peer."""

    def peer_headers(self) -> list[RPCHeader]:
        """Return the header of each peer's latest response."""

    def heartbeat_reports(self) -> dict[ServerID, HeartbeatReport]:
        """Return what the heartbeats to each peer have shown."""

    def peer_indexes(self) -> list[int]:
        """Return each reachable peer's last index, counting a snapshot that is in flight to it."""

    def transfer_target(self) -> ServerID:
        """Return the target of the leadership transfer in progress, or "" if there is none."""

    def waiting_commands(self) -> int:
        """Return how many commands wait for room in the log."""

    def append_waiting_commands(self) -> Future[int]:
        """Append those of `apply`. The future gets the last index, unless the term ends first."""

    def wait_for_nonvoters(self) -> None:
        """Wait a bounded time until the reachable non-voters have the committed entries."""

    def abandon(self) -> None:
        """Fail every pending request. Shutdown calls this if the main thread is stuck or dead."""
