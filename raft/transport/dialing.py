"""Name resolution and outbound TCP connections, for both servers and clients."""

import errno
import math
import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from raft.errors import PeerUnreachableError
from raft.logs import get_logger
from raft.runtime import Deadline, Runtime, Throttle
from raft.transport import forks
from raft.transport.stream import SocketStream
from raft.util import system

logger = get_logger(__name__)

_KEEPALIVE_SECONDS = 15  # idle seconds before the first TCP keepalive probe, and between probes
_KEEPALIVE_PROBES = 4  # unanswered probes after which a connection is considered dead
# Seconds after which a lookup counts as slow. A vote request must survive this delay.
_SLOW_LOOKUP = 0.1
_REFRESH_INTERVAL = 10.0  # seconds for which `Resolver.refresh` is content with a lookup's result
_MAX_KNOWN_NAMES = 1024
_WARNING_INTERVAL = 60.0  # minimum seconds between warnings about failed lookups

AddressInfo = tuple[Any, ...]
"""One item of the result of `socket.getaddrinfo`."""


class _Lookup:
    """One DNS lookup. `done` is set when the lookup finishes or the resolver is closed."""

    def __init__(self, runtime: Runtime) -> None:
        self.done = runtime.event()
        self.slow_after = Deadline(runtime, _SLOW_LOOKUP)
        self.error: Exception = PeerUnreachableError("the transport is closed")


class Resolver:
    """Resolves host names with a timeout, and outlasts a DNS outage. Thread-safe and fork-safe.

    Every `resolve` looks the name up again, so a changed record takes effect at once. If the lookup
    fails or is slow, the last result is used. The handshake rejects a host that has taken over a
    stale IP address.

    `getaddrinfo` cannot be interrupted, so it runs on a helper thread. Concurrent lookups of the
    same host and port share one thread.
    """

    def __init__(self, runtime: Runtime, *, forgets_deleted_names: bool = False) -> None:
        """`forgets_deleted_names` drops the last result if the name server denies the name."""
        self._runtime = runtime
        self._forgets_deleted_names = forgets_deleted_names
        # The key has a process id, because a forked child lacks its parent's helper threads.
        self._pending: dict[tuple[int, str, int], _Lookup] = {}
        # The last result for each host and port, and when it arrived.
        self._known: dict[tuple[str, int], tuple[list[AddressInfo], float]] = {}
        self._warnings = Throttle(runtime, _WARNING_INTERVAL)  # a race only repeats a warning

    def resolve(self, host: str, port: int, deadline: Deadline) -> list[AddressInfo]:
        """Return at least one address. Raise `OSError`, `ValueError` or `PeerUnreachableError`."""
        if numeric := _parse_numeric(host, port):
            return numeric
        lookup, timeout = self._look_up(host, port), deadline.remaining()
        if (host, port) in self._known:
            # Leave most of a short timeout for connecting.
            longest = math.inf if timeout is None else timeout / 4
            timeout = min(lookup.slow_after.remaining() or 0.0, longest)
        is_done = lookup.done.wait(timeout)
        if known := self._known.get((host, port)):
            return known[0]
        if is_done:
            raise lookup.error
        raise PeerUnreachableError(f"the name {host} was not resolved in time")

    def refresh(self, host: str, port: int) -> None:
        """Look a name up in the background, unless that has succeeded recently. Never blocks."""
        _, resolved_at = self._known.get((host, port), (None, -math.inf))
        is_due = self._runtime.monotonic() - resolved_at >= _REFRESH_INTERVAL
        if is_due and not _parse_numeric(host, port):
            self._look_up(host, port)

    def close(self) -> None:
        """Wake all threads that are waiting for a lookup."""
        for lookup in self._pending.copy().values():
            lookup.done.set()

    def _look_up(self, host: str, port: int) -> _Lookup:
        key, new = (os.getpid(), host, port), _Lookup(self._runtime)
        lookup = self._pending.setdefault(key, new)
        if lookup is new:
            try:
                self._runtime.spawn("raft-resolve", partial(self._run, key, lookup))
            except RuntimeError as exc:
                self._finish(key, lookup, exc)
        return lookup

    def _run(self, key: tuple[int, str, int], lookup: _Lookup) -> None:
        _, host, port = key
        error: Exception = PeerUnreachableError(f"host name {host} did not resolve to any address")
        try:
            if addresses := _getaddrinfo(host, port, 0):
                if len(self._known) >= _MAX_KNOWN_NAMES:
                    self._known.clear()  # `refresh` brings back the names that are still in use
                self._known[host, port] = addresses, self._runtime.monotonic()
        except (OSError, ValueError) as exc:
            error = exc
            if self._forgets_deleted_names and getattr(exc, "errno", 0) == socket.EAI_NONAME:
                self._known.pop((host, port), None)
            if (host, port) in self._known and self._warnings.allow():
                logger.warning(
                    "name lookup failed, using the last known address host=%s error=%s", host, exc
                )
        finally:
            self._finish(key, lookup, error)

    def _finish(self, key: tuple[int, str, int], lookup: _Lookup, error: Exception) -> None:
        lookup.error = error
        del self._pending[key]
        lookup.done.set()


def _parse_numeric(host: str, port: int) -> list[AddressInfo]:
    """Return the addresses of a host that is given as an IP address, or none for a name."""
    try:
        return _getaddrinfo(host, port, socket.AI_NUMERICHOST)
    except OSError, ValueError:
        return []


def _getaddrinfo(host: str, port: int, flags: int) -> list[AddressInfo]:
    return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags))


def connect(
    target: AddressInfo, timeout: float, wrap: Callable[[socket.socket], SocketStream]
) -> SocketStream:
    """Connect to one IP address within `timeout` seconds, or raise `OSError`.

    `wrap` makes the stream before the socket connects, so that closing it cancels the attempt.
    """
    family, kind, protocol, _, name = target
    with system.FORK_LOCK:
        sock = socket.socket(family, kind, protocol)
        forks.close_in_children(sock)
    try:
        set_socket_options(sock)
        stream = wrap(sock)
    except BaseException:
        sock.close()
        raise
    try:
        code = sock.connect_ex(name)
        if code == system.CONNECTING_ERRNO:
            if not stream.wait_writable(timeout):
                raise TimeoutError(f"no answer within {timeout:.3g} s")
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise system.socket_error(code)
        if sock.getsockname() == sock.getpeername():
            # TCP self-connect: if nothing listens on a local port in the ephemeral range, the
            # socket can be assigned that port and connect to itself.
            raise ConnectionRefusedError("nothing is listening on that port")
    except BaseException:
        stream.close()
        raise
    return stream


def set_socket_options(sock: socket.socket) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalive to detect dead hosts within minutes."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        system.set_keepalive(sock, _KEEPALIVE_SECONDS, _KEEPALIVE_PROBES)
    except OSError as exc:
        if exc.errno != errno.EINVAL:  # from macOS after a reset, which the first read will report
            raise
