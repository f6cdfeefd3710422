"""A simulated transport that opens connections, and so fails as the TCP transport does.

| the peer | a new connection |
|---|---|
| has no process | `PeerUnreachableError` at once |
| has no route | `PeerUnreachableError` after the timeout |
| is starting, stalled or paused | `RPCTimeoutError` after the timeout |

A call on an open connection only times out, whatever the cause. That closes the connection.
"""

from collections import defaultdict
from collections.abc import Callable

from raft.errors import PeerUnreachableError, RPCTimeoutError
from raft.messages import RPC, ForwardRequest, Request
from raft.runtime import Deadline
from raft.testing.simulation.network import Host, SimNetwork
from raft.testing.simulation.runtime import ProcessState, SimRuntime
from raft.testing.simulation.transport import _TIMEOUT, SimPipeline, SimTransport
from raft.transport.calls import R
from raft.types import ServerAddress, ServerID

_POLL_INTERVAL = 0.05  # seconds
_GREETING_INTERVAL = 0.03  # no divisor of the period of a throttled processor


class DialingTransport(SimTransport):
    """Has an open port from its creation, but completes no handshake until its node serves."""

    def __init__(self, network: SimNetwork, process: SimRuntime, address: ServerAddress) -> None:
        super().__init__(network, process, address)
        self._is_serving = False
        self._listening: set[ServerID] = set()
        self._idle_connections: dict[Host | None, int] = defaultdict(int)

    def deliver_to(self, put: Callable[[RPC], None]) -> None:
        """Give every request to `put`, and start serving."""
        super().deliver_to(put)
        self._is_serving = True

    def check_peer(self, server_id: ServerID, address: ServerAddress, timeout: float) -> None:
        """Open and close a new connection."""
        self._dial(server_id, address, timeout).check_identity(server_id, self.cluster_id())

    def _is_listening(self, server_id: ServerID) -> bool:
        """Return True if a peer has accepted a connection, and has refused none since."""
        return server_id in self._listening

    def append_entries_pipeline(self, server_id: ServerID, address: ServerAddress) -> SimPipeline:
        """Open a pipeline on a dedicated connection."""
        self._acquire(server_id, address, _TIMEOUT)
        return super().append_entries_pipeline(server_id, address)

    def install_snapshot(self, server_id, address, request, reader, timeout=None):
        """Send a snapshot on a new connection."""
        self._dial(server_id, address, timeout or _TIMEOUT)
        return super().install_snapshot(server_id, address, request, reader, timeout)

    def _call(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: Request,
        kind: type[R],
        timeout: float | None,
    ) -> R:
        try:
            host = self._acquire(server_id, address, _TIMEOUT if timeout is None else timeout)
        except RPCTimeoutError as error:
            if isinstance(request, ForwardRequest):
                raise PeerUnreachableError(f"nothing was sent: {error}") from error
            raise
        response = super()._call(server_id, address, request, kind, timeout)
        self._idle_connections[host] += 1
        return response

    def _acquire(self, server_id: ServerID, address: ServerAddress, timeout: float) -> Host:
        """Take an idle connection or open one, and return its other end."""
        host = self.network.host(address)
        if not self._idle_connections[host]:
            return self._dial(server_id, address, timeout)
        self._idle_connections[host] -= 1
        return host

    def _dial(
        self, server_id: ServerID, address: ServerAddress, timeout: float
    ) -> DialingTransport:
        network, deadline = self.network, Deadline(self.process, timeout)
        self.process.scheduler.sleep(network.delay(address) + network.delay(self.address))
        while not self._has_route(address):
            self._wait(deadline, PeerUnreachableError(f"dialling {address} timed out"))
        host, has_greeted = network.host(address), False
        end = self.process.scheduler.now + timeout

        def greet() -> None:
            """Run apart from the caller, because two throttled hosts may never run at once."""
            nonlocal has_greeted
            has_greeted = host._is_serving and host.process.state is ProcessState.RUNNING
            if not has_greeted and self.process.scheduler.now < end:
                self.process.scheduler.call_later(_GREETING_INTERVAL, greet)

        if host is not None:
            greet()
        while host is not None and host is network.host(address):
            self._listening.add(server_id)
            if has_greeted:
                return host
            self._wait(deadline, RPCTimeoutError(f"no greeting from {address}"))
        self._listening.discard(server_id)
        raise PeerUnreachableError(f"nobody answers at {address}")

    def _has_route(self, address: ServerAddress) -> bool:
        network, own = self.network, self.address
        is_open = network.is_open(own, address) and network.is_open(address, own)
        return is_open or (own, address) in network.open_for_reads

    def _wait(self, deadline: Deadline, timeout_error: Exception) -> None:
        self._check_open()
        if deadline.is_over():
            raise timeout_error
        seconds = min(_POLL_INTERVAL, deadline.remaining())
        self.process.scheduler.park("a connection", seconds, by_clock=True)
