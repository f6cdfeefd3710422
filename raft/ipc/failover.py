"""Chooses one of a client's nodes to connect to, and decides when the client leaves it.

Leaving may cost the outcome of the calls in flight. So a client leaves only after a new connection
has reached a ready node, and never just because the cluster is electing a leader. Returning to the
first address costs nothing, because the node that is left finishes its requests.

An address may pass to a node of another cluster. The client uses such a node only if none of its
own cluster responds. It cannot refuse altogether, because a recovery changes the cluster id. It
then stays with the new cluster.

Watches, copies of dicts, workers and locks survive a move. The client goes back to its first
address once that node is ready, or up to 30 seconds later if the node is slow, unless it has used
`apply`, `barrier` or an admin request meanwhile. No request fails for that.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent import futures
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, NamedTuple, Protocol

from raft.encoding.results import decode_result
from raft.encoding.values import dump_value
from raft.errors import (
    ProtocolError,
    RaftError,
    ResultTimeoutError,
    UnsupportedProtocolError,
    describe_error,
)
from raft.futures import Future
from raft.ipc.credentials import CredentialFiles
from raft.ipc.obstacles import DialError, classify
from raft.ipc.protocol import (
    CLOSING_NOTICE,
    LARGE_PAYLOAD_BYTES,
    REPORT_EXPIRIES,
    Address,
    frame,
    read_frames,
)
from raft.logs import get_logger
from raft.runtime import THREADS, Deadline
from raft.status.expiry import ExpiryLog
from raft.transport.certificates import MutualTLS
from raft.transport.dialing import AddressInfo, Resolver
from raft.transport.stream import SocketStream

_log = get_logger(__name__)

IS_READY_REQUEST = dump_value(["is_ready"])
_FIRST_REQUESTS = frame(1, IS_READY_REQUEST) + frame(2, dump_value(["stats"]))

_ATTEMPT_DELAY = 0.25  # seconds for which one attempt to connect runs alone, as in RFC 8305
_READY_NODE_GRACE = 1.0  # seconds to look for a ready node, once another one has answered
_PROBE_INTERVAL = 1.0  # seconds between the requests that ask whether the node is ready
_FAILOVER_TIMEOUT = 3.0  # seconds for which a node may be silent or not ready
_RETURN_PROBES = 2  # times in a row that the first address must be ready before a client returns
# A slow probe of the first address delays the next by up to this many times its duration, so that
# the clients of a restarted node do not overload it by returning all at once.
_RETURN_DELAY_FACTOR = 50
_MAX_RETURN_DELAY = 30.0  # seconds, so that one slow probe does not keep a client away for long
# Seconds for the first search for a ready node. Each further search may take longer, which suits a
# distant node, and spares a leaderless cluster the handshakes of all its clients.
_SEARCH_TIMEOUT = 1.0
_SEARCH_BACKOFF_FACTOR = 1.5
_MAX_SEARCH_TIMEOUT = 5.0
# Acknowledged bytes that count as a sign of life. The kernel of a stopped node acknowledges too, so
# this must be more than small requests add up to.
_MIN_UPLOAD_PROGRESS = 32 * 1024


class _Responder(NamedTuple):
    """A new connection to a node that has said whether it is ready."""

    address: Address
    target: AddressInfo
    stream: SocketStream
    is_ready: bool
    cluster_id: str  # empty if the node has none


# One step of a search. It either connects, or resolves a name and returns the attempts for it.
_Attempt = Callable[[], "_Responder | list[_Attempt]"]


class Nodes:
    """The nodes that one client may use: a Unix socket, or TCP addresses. Thread-safe."""

    def __init__(self, addresses: Sequence[Address]) -> None:
        self.addresses = addresses
        self.is_local = bool(addresses[0].path)
        self.resolver = Resolver(THREADS)
        # The address and IP address that were chosen last.
        self.preferred: tuple[Address | None, AddressInfo] = None, ()
        self.cluster_id = ""  # of the last ready node that the client has used
        self.files: CredentialFiles | None = None  # if the credentials are from the environment
        self._expiry_log = ExpiryLog()
        self._seed = THREADS.random()

    def __str__(self) -> str:
        return ",".join(map(str, self.addresses))

    def reload(self, tls: MutualTLS) -> None:
        """Use new TLS certificates for future connections."""
        for address in self.addresses:
            address.reload(tls)

    def refresh_credentials(self) -> None:
        """Reread the files that have changed, and warn of certificates that expire soon."""
        renewed = files.read_if_changed() if (files := self.files) else None
        if isinstance(renewed, MutualTLS):
            self.reload(renewed)
        elif renewed:
            for address in self.addresses:
                address.replace_secret(renewed)
        now = THREADS.wall_time_ns() / 1e9
        self._expiry_log.warn(self.addresses[0].own_expiries(), now, str(self))

    def dial(self, timeout: float) -> SocketStream:
        """Connect to a ready node, or else to any. Raise `OSError` or `RaftError` on failure."""
        if self.is_local:
            return self.addresses[0].dial(timeout)
        responder = _Search(self, timeout, is_leaving=False).run()
        self.preferred = responder.address, responder.target
        if responder.is_ready:
            self.note_cluster(responder.cluster_id)
        return responder.stream

    def note_cluster(self, cluster_id: str) -> None:
        """Prefer this cluster from now on."""
        former, self.cluster_id = self.cluster_id, cluster_id or self.cluster_id
        if former not in ("", self.cluster_id):
            _log.warning("using another cluster id=%s former=%s nodes=%s", cluster_id, former, self)

    def find_ready(self, timeout: float) -> bool:
        """Return True if a new connection reaches a ready node. `dial` then tries that first.

        The current address is tried too, but last, because a load balancer may be behind it.
        """
        try:
            responder = _Search(self, timeout, is_leaving=True).run()
        except OSError, ValueError, RuntimeError, RaftError:
            return False
        responder.stream.close()
        if responder.is_ready:
            self.preferred = responder.address, responder.target
        return responder.is_ready

    def probe_first(self) -> _Responder | None:
        """Return the node at the first address, if it is ready and of the client's cluster."""
        search = _Search(self, _MAX_SEARCH_TIMEOUT, is_leaving=False, addresses=self.addresses[:1])
        responder = search.run()
        responder.stream.close()
        return responder if all(search.rank(responder)) else None

    def spread(self, targets: Sequence[AddressInfo]) -> list[AddressInfo]:
        """Return a name's IP addresses in an order of this client's own.

        `getaddrinfo` sorts them alike for all clients. Its choice between IPv4 and IPv6 is kept.
        The order is stable, so that successive probes of the first address reach the same node.
        """
        seed = self._seed, os.getpid()  # forked workers spread, too
        return sorted(targets, key=lambda i: (i[0] != targets[0][0], Random(f"{seed}{i}").random()))

    def refresh_names(self) -> None:
        """Resolve all names in the background, so that the client can move in a DNS outage."""
        for address in self.addresses:
            self.resolver.refresh(*address.host_and_port)


class _Search:
    """One search for a ready node, through every IP address of every name.

    The attempts start one after another, but overlap, so that a silent host or a slow lookup holds
    up the others only briefly. Each runs on its own thread, and ends by the search's deadline.
    """

    def __init__(
        self, nodes: Nodes, timeout: float, *, is_leaving: bool, addresses: Sequence[Address] = ()
    ) -> None:
        self._nodes = nodes
        self._addresses = addresses or nodes.addresses
        self._deadline = Deadline(THREADS, timeout)
        self._is_leaving = is_leaving
        self._last_address, self._last_target = nodes.preferred
        self._waiting: deque[tuple[Address, _Attempt]] = deque()
        self._running: dict[futures.Future[Any], Address] = {}
        self._best: _Responder | None = None
        self._errors: dict[Address, BaseException] = {}

    def run(self) -> _Responder:
        """Return the first node of the highest rank. Raise if none has answered."""
        for address in sorted(
            self._addresses, key=lambda each: (each is self._last_address) == self._is_leaving
        ):
            self._waiting.append((address, partial(self._resolve, address)))
        self._nodes.refresh_names()
        self._nodes.refresh_credentials()
        try:
            while (self._waiting or self._running) and not all(self.rank(self._best)):
                if not self._step():
                    break
        finally:
            for future in self._running:
                future.add_done_callback(_discard)
        if self._best is None:
            raise self._failure()
        return self._best

    def rank(self, node: _Responder | None) -> tuple[bool, bool]:
        """Return whether a node is of the client's cluster, and whether it is ready."""
        if node is None:
            return False, False
        return self._nodes.cluster_id in ("", node.cluster_id), node.is_ready

    def _step(self) -> bool:
        """Start the next attempt, and wait for an outcome. Return False if the time is up."""
        if self._waiting:
            address, attempt = self._waiting.popleft()
            self._running[_start_attempt(attempt)] = address
        timeout = self._deadline.remaining() or 0.0
        if self._waiting:
            timeout = min(_ATTEMPT_DELAY, timeout / (len(self._waiting) + 1))
        elif self._best is None:
            timeout += _ATTEMPT_DELAY  # let the attempts report their own timeouts
        elif not self._is_leaving:
            is_own, _ = self.rank(self._best)
            timeout = min(timeout, _READY_NODE_GRACE if is_own else _FAILOVER_TIMEOUT)
        done, _ = futures.wait(self._running, timeout, futures.FIRST_COMPLETED)
        for future in [each for each in self._running if each in done]:
            self._note_outcome(self._running.pop(future), future)
        return bool(done or self._waiting)

    def _note_outcome(self, address: Address, future: futures.Future[Any]) -> None:
        if (error := future.exception()) is not None:
            # A node that answers with a refusal explains more than one that is down.
            if not isinstance(self._errors.get(address), RaftError):
                self._errors[address] = error
        elif isinstance(outcome := future.result(), list):
            self._waiting.extendleft((address, attempt) for attempt in reversed(outcome))
        else:
            if self._best is None or self.rank(outcome) > self.rank(self._best):
                self._best, outcome = outcome, self._best
            if outcome is not None:
                outcome.stream.close()

    def _failure(self) -> BaseException:
        addresses, late = self._addresses, TimeoutError("no answer in time")
        errors = [self._errors.get(each, late) for each in addresses]
        if len(errors) == 1 or all(isinstance(each, UnsupportedProtocolError) for each in errors):
            return errors[0]
        causes = zip(addresses, map(describe_error, errors), strict=True)
        text = "; ".join(f"{address}: {cause}" for address, cause in causes)
        return DialError(text, max(map(classify, errors)))

    # ---- attempts ----

    def _resolve(self, address: Address) -> list[_Attempt]:
        nodes = self._nodes
        targets = nodes.spread(nodes.resolver.resolve(*address.host_and_port, self._deadline))
        ordered = sorted(targets, key=lambda each: (each == self._last_target) == self._is_leaving)
        return [partial(self._connect, address, target) for target in ordered]

    def _connect(self, address: Address, target: AddressInfo) -> _Responder:
        stream = address.dial(self._deadline.remaining() or 0.0, target)
        try:
            requests, awaited = _FIRST_REQUESTS, {1, 2}
            if expiries := [[each.at, str(each.part)] for each in address.own_expiries()]:
                requests += frame(3, dump_value([REPORT_EXPIRIES, *expiries]))
                awaited.add(3)
            stream.send(requests, self._deadline.remaining())
            results: dict[int, Any] = {}
            for number, data in read_frames(stream, LARGE_PAYLOAD_BYTES, self._deadline):
                if number == CLOSING_NOTICE:
                    break
                results[number] = data and decode_result(data)
                if results.keys() == awaited:
                    cluster_id = _cluster_id(results[2])
                    return _Responder(address, target, stream, results[1] is True, cluster_id)
            raise ProtocolError(f"{address} closed the connection during the handshake")
        except BaseException:
            stream.close()
            raise


def _cluster_id(stats: object) -> str:
    return str(stats.get("cluster_id", "")) if isinstance(stats, dict) else ""


def _start_attempt(attempt: Callable[[], object]) -> futures.Future[Any]:
    future: futures.Future[Any] = futures.Future()

    def run() -> None:
        try:
            future.set_result(attempt())
        except Exception as error:  # noqa: BLE001 - reported by the search
            future.set_exception(error)

    threading.Thread(target=run, name="raft-client-dial", daemon=True).start()
    return future


def _discard(future: futures.Future[Any]) -> None:
    """Close the connection of an attempt that has finished after its search."""
    if future.exception() is None and isinstance(outcome := future.result(), _Responder):
        outcome.stream.close()


class MonitoredConnection(Protocol):
    """The connection interface that `NodeMonitor` uses."""

    heard_at: float
    """The `THREADS.monotonic` time at which bytes last arrived."""
    is_pinned: bool
    """True if the client should stay for as long as the node works."""

    def wait_until_closed(self, timeout: float) -> bool:
        """Return True once the connection has closed, or False after `timeout` seconds."""

    def request(self, deadline: Deadline, method: str) -> Any:
        """Send a request, and block for its result."""

    def ask_if_ready(self) -> Future[Any]:
        """Send `is_ready` without blocking. The future fails if the connection closes."""

    def acknowledged_bytes(self) -> int:
        """Return how many bytes the node's host has received."""

    def leave(self, *, is_silent: bool) -> None:
        """Close the connection, so that requests go to a new one."""

    def hand_over(self) -> None:
        """Like `leave`, but let the node finish all its requests."""


class NodeMonitor:
    """Watches the node of one TCP connection, on a thread of its own."""

    def __init__(self, nodes: Nodes, connection: MonitoredConnection) -> None:
        self._nodes = nodes
        self._connection = connection
        self._probe: Future[Any] | None = None  # the unanswered request, if the node is silent
        self._alive_at = self._ready_at = THREADS.monotonic()
        self._acknowledged = 0
        self._is_ready = self._knows_cluster = False
        self._first_probe: futures.Future[Any] | None = None
        self._ready_probes = 0
        self._next_probe_at = 0.0  # of the first address

    def run(self) -> None:
        """Leave the node once it fails while another is ready. Return when the connection ends."""
        pause, timeout = _PROBE_INTERVAL, _SEARCH_TIMEOUT
        is_away = self._nodes.preferred[0] is not self._nodes.addresses[0]
        while not self._connection.wait_until_closed(pause):
            self._nodes.refresh_names()
            if not self._is_failing():
                pause, timeout = _PROBE_INTERVAL, _SEARCH_TIMEOUT
                self._learn_cluster()
                if is_away and not self._connection.is_pinned:
                    self._return_if_ready()
                continue
            next_search = Deadline(THREADS, timeout * (1.0 + THREADS.random() / 4))
            # Ask again afterwards, because all nodes become ready together when an election ends.
            if self._nodes.find_ready(timeout) and self._is_failing():
                self._connection.leave(is_silent=self._probe is not None)
            pause = next_search.remaining() or 0.0
            timeout = min(timeout * _SEARCH_BACKOFF_FACTOR, _MAX_SEARCH_TIMEOUT)

    def _return_if_ready(self) -> None:
        """Probe the first address in the background, because its host may be silent."""
        if (probe := self._first_probe) is not None:
            if not probe.done() or THREADS.monotonic() < self._next_probe_at:
                return
            first = None if probe.exception() else probe.result()
            self._ready_probes = self._ready_probes + 1 if first else 0
            if first and self._ready_probes >= _RETURN_PROBES:
                self._nodes.preferred = first.address, first.target
                self._connection.hand_over()
                return
        with suppress(RuntimeError):  # no thread can be started
            self._first_probe = _start_attempt(self._probe_first)

    def _probe_first(self) -> _Responder | None:
        began = THREADS.monotonic()
        first = self._nodes.probe_first()
        now = THREADS.monotonic()
        limit = min(_RETURN_DELAY_FACTOR * (now - began), _MAX_RETURN_DELAY)
        self._next_probe_at = now + limit * THREADS.random()
        return first

    def _learn_cluster(self) -> None:
        """Ask a ready node once for its cluster, which may have formed after the client came."""
        if self._is_ready and not self._knows_cluster:
            with suppress(RaftError):
                stats = self._connection.request(Deadline(THREADS, _PROBE_INTERVAL), "stats")
                self._nodes.note_cluster(_cluster_id(stats))
                self._knows_cluster = True

    def _is_failing(self) -> bool:
        """Ask the node, and return True if it has been silent or not ready for too long."""
        if self._probe is None or self._probe.done():
            # If this process has stood still, the silence before the request was not the node's.
            self._alive_at = THREADS.monotonic() - _PROBE_INTERVAL
            self._acknowledged = self._connection.acknowledged_bytes()
            self._probe = self._connection.ask_if_ready()
        while not self._probe.done():
            if (left := _FAILOVER_TIMEOUT - self._silent_seconds()) <= 0.0:
                return True
            with suppress(ResultTimeoutError):
                self._probe.exception(min(left, _PROBE_INTERVAL))
        probe, self._probe = self._probe, None
        self._is_ready = probe.exception(0) is None and probe.result(0)
        if self._is_ready or probe.exception(0) is not None:  # a busy node may refuse to answer
            self._ready_at = THREADS.monotonic()
        return THREADS.monotonic() - self._ready_at > _FAILOVER_TIMEOUT

    def _silent_seconds(self) -> float:
        """Return the age of the last sign of life. A large message may be ahead of the probe."""
        now, acknowledged = THREADS.monotonic(), self._connection.acknowledged_bytes()
        if acknowledged - self._acknowledged >= _MIN_UPLOAD_PROGRESS:
            self._alive_at, self._acknowledged = now, acknowledged
        return now - max(self._alive_at, self._connection.heard_at)
