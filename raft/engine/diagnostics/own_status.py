"""A node's observations about itself, and the status that its heartbeats carry."""

from raft.encoding.health import HostDelays, ServerStatus
from raft.runtime import Runtime
from raft.types import Server, ServerID


class OwnStatus:
    """Any thread may read an attribute, because each is replaced as a whole."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._started_at = runtime.monotonic()
        self.encoded = b""  # the latest `ServerStatus`
        self.has_findings = False  # whether that has any
        self.ready_at = 0.0  # the uptime at which this server was last seen ready
        self.failed_links: dict[ServerID, tuple[float, str]] = {}  # as in `ServerStatus`
        self.reached: frozenset[Server] = frozenset()  # those that have accepted a connection
        self.lacks_descriptors = False
        self.delays: HostDelays | None = None  # as in `ServerStatus`
        self.crashes: tuple[float, ...] = ()  # the times of day of the starts after a crash

    def uptime(self) -> float:
        return self._runtime.monotonic() - self._started_at

    def for_leader(self, unapplied: int = 0) -> bytes:
        """Return the status for the response to a heartbeat."""
        if not (encoded := self.encoded):
            return b""
        clock = self._runtime.wall_time_ns() / 1e9
        return ServerStatus.add_times(encoded, self.uptime(), clock, unapplied)

    def for_followers(self) -> bytes:
        """Return the status for a heartbeat, which is empty while this leader has no findings."""
        return self.for_leader() if self.has_findings else b""
