"""Parsing of TCP addresses, and binding of the listening socket of every port."""

import errno
import socket
from contextlib import ExitStack
from typing import Any

from raft.errors import BindError, InvalidConfigError
from raft.logs import get_logger
from raft.runtime import Deadline, Runtime
from raft.transport import forks
from raft.types import ServerAddress

logger = get_logger(__name__)

_BACKLOG = 4096  # length of the accept queue; the kernel may cap it
_BIND_RETRY_INTERVAL = 0.05  # seconds between attempts to bind
_MAX_BIND_TIMEOUT = 86400.0

_reserved: dict[ServerAddress, socket.socket] = {}  # see `reserve`


def split_address(address: ServerAddress) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into host and port. Raise `ValueError` if malformed."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"{address!r} is not of the form host:port")
    if host.startswith("[") and host.endswith("]"):
        return host[1:-1], int(port)
    if ":" in host:
        raise ValueError(f"{address!r} needs brackets around its IPv6 address, as in [::1]:7000")
    return host, int(port)


def join_address(host: str, port: int) -> ServerAddress:
    """Format an address as `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def reserve(bind: ServerAddress) -> None:
    """Listen on `bind` now, for the next `listen_with_retry`. Raise as `listen` does.

    The socket is handed over, because closing it would reset the connections that wait in it.
    """
    sock = _reserved[bind] = listen(bind)
    forks.close_in_children(sock)


def has_reserved() -> bool:
    """Return True if a socket of `reserve` has yet to be handed over."""
    return bool(_reserved)


def release_reserved() -> None:
    """Close the sockets of `reserve` that were not handed over."""
    for bind in _reserved.copy():
        if sock := _reserved.pop(bind, None):
            sock.close()


def _take_or_listen(bind: ServerAddress) -> socket.socket:
    sock = _reserved.pop(bind, None)
    release_reserved()  # another spelling of the address may hold the port
    is_closed_by_fork = sock is not None and sock.fileno() < 0
    return listen(bind) if sock is None or is_closed_by_fork else sock


def listen_with_retry(bind: ServerAddress, timeout: float, runtime: Runtime) -> socket.socket:
    """Return a socket listening on `bind`, retrying for up to `timeout` seconds.

    The retries allow time for a previous process to release the port, or for the network to come
    up.
    """
    if not 0.0 <= timeout <= _MAX_BIND_TIMEOUT:
        raise InvalidConfigError(
            f"bind_timeout must be 0 to {_MAX_BIND_TIMEOUT:g} s, not {timeout}"
        )
    deadline, pause, warned = Deadline(runtime, timeout), runtime.event(), False
    while True:
        try:
            sock = _take_or_listen(bind)
        except OSError as exc:
            is_taken = exc.errno == errno.EADDRINUSE
            if not (is_taken or exc.errno == errno.EADDRNOTAVAIL or _is_dns_error(exc)):
                raise
            if deadline.is_over():
                raise (
                    _address_in_use_error(bind, timeout)
                    if is_taken
                    else _address_unavailable_error(bind, exc)
                ) from exc
            if not warned:
                reason = "another process listens there" if is_taken else exc.strerror
                logger.warning(
                    "cannot listen at %s yet, trying for %g s: %s", bind, timeout, reason
                )
                warned = True
        else:
            _warn_if_loopback_alias(bind, sock)
            return sock
        pause.wait(_BIND_RETRY_INTERVAL)


def _is_dns_error(error: OSError) -> bool:
    """Return True if the error is a failed host name lookup, which is common during boot."""
    return isinstance(error, socket.gaierror)


def _address_in_use_error(bind: ServerAddress, timeout: float) -> OSError:
    return BindError(
        errno.EADDRINUSE,
        f"{bind} is in use: this process, or another one, still listens there after"
        f" {timeout:g} s (bind_timeout). Stop it, or choose another port. An auto-reloader"
        " (flask --debug, runserver) runs the program twice: start the node only in the child"
        " process",
    )


def _address_unavailable_error(bind: ServerAddress, error: OSError) -> OSError:
    if _is_dns_error(error):
        return error
    return BindError(error.errno, f"{bind} is not an address of this machine: {error.strerror}")


def _warn_if_loopback_alias(bind: ServerAddress, sock: socket.socket) -> None:
    """Warn if the bind host name resolves to a loopback alias such as 127.0.1.1.

    Debian's installer maps the machine's own name to such an address in /etc/hosts.
    """
    name, own = bind.rpartition(":")[0], sock.getsockname()[0]
    if own.startswith("127.") and own != "127.0.0.1" and name != own:
        logger.warning(
            "no other machine can reach this server: %s resolves to %s here. Correct /etc/hosts,"
            " or listen on all interfaces: TCPTransport('0.0.0.0:PORT', advertise=%r, ...)",
            name,
            own,
            bind,
        )


def listen(bind: ServerAddress, *, prefer_ipv4: bool = False) -> socket.socket:
    """Return a socket listening on `bind`. Raise `OSError`, or `InvalidConfigError` if malformed.

    `[::]` and an empty host accept both IPv6 and IPv4, as in Go. A name stands for its first IP
    address, or with `prefer_ipv4` for its first IPv4 address if it has one.
    """
    found = _local_addresses(bind)
    if prefer_ipv4:
        found.sort(key=lambda each: each[0] != socket.AF_INET)
    return _bind(*found[0])


def listen_on_each(bind: ServerAddress) -> list[socket.socket]:
    """Like `listen`, but return one socket for each IP address of a name."""
    with ExitStack() as opened:
        sockets = [opened.enter_context(_bind(*each)) for each in _local_addresses(bind)]
        opened.pop_all()
    return sockets


def _local_addresses(bind: ServerAddress) -> list[tuple[int, tuple[Any, ...]]]:
    """Return the address family and the socket address for each meaning of `bind`."""
    try:
        host, port = split_address(bind)
    except ValueError as exc:
        raise InvalidConfigError(f"bind address: {exc}") from exc
    host = host or ("::" if socket.has_dualstack_ipv6() else "0.0.0.0")
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except socket.gaierror as exc:  # the original error does not mention the host name
        raise socket.gaierror(exc.errno, f"bind address {bind!r}: {exc.strerror}") from exc
    return list(dict.fromkeys((family, name) for family, _, _, _, name in found))


def _bind(family: int, name: tuple[Any, ...]) -> socket.socket:
    is_dual_stack = name[0] == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server(
            name, family=family, backlog=_BACKLOG, dualstack_ipv6=is_dual_stack
        )
    except OSError as exc:
        if name[0] != "::" or exc.errno != errno.EAFNOSUPPORT:
            raise
    return _bind(socket.AF_INET, ("0.0.0.0", name[1]))  # the kernel has no IPv6
