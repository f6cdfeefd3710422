"""Decides which clients an endpoint serves, so that they cannot starve the node.

Clients use file descriptors, memory and sessions, and the node needs all three for itself.
`raft.endpoint` owns the connections, and asks here before it gives them any of these.
"""

import socket
from collections.abc import Collection
from typing import Protocol

from raft.errors import InvalidConfigError, NotAppliedError
from raft.ipc.io_loop import Client
from raft.ipc.node_internals import internals_of
from raft.node import Raft
from raft.sessions import ExactlyOnce, name_in_log
from raft.util import system

_MAX_CLIENTS = system.MAX_CLIENTS
_RESERVED_CLIENTS = 4  # further connections, for the `raft` command and backups
_RESERVED_FILES = 256  # file descriptors reserved for the node, capped at a quarter of the limit
_FILES_PER_CONNECTION = 2  # its socket, and a descriptor that watches the client's process
_LINES_SHARE = 4  # direct lines may use one in this many of the reserved descriptors
_GUARANTEED_CLIENTS = 16  # clients that are admitted even when file descriptors are scarce
_MAX_UNAUTHENTICATED = 64  # unfinished handshakes; more if the process has many descriptors
# Bytes that may be buffered for all clients together: partial requests, large pending requests and
# unread responses. A client that holds more than the remaining budget gets no more.
_MAX_BUFFERED_BYTES = 256 * 1024 * 1024
_NODE_SESSIONS = 2  # the node's own session, and that from before its restart


class _Connection(Protocol):
    sessions: dict[bytes, None]

    def buffered_bytes(self) -> int: ...

    def close(self) -> None: ...


class ClientAdmission[C: _Connection]:
    """The limits on the clients of one endpoint, and the connections that count toward them.

    The accept thread, the threads of handshakes and the I/O loop all call it without a lock. So
    each table is a dict, which is copied before it is iterated.
    """

    def __init__(self, node: Raft, served: Collection[Client]) -> None:
        internals = internals_of(node)
        self._served = served  # the live table of the I/O loop, which includes the lines
        self.unauthenticated: dict[C, None] = {}  # oldest first
        self.lines: dict[C, None] = {}  # the second sockets of clients; see `direct_line`
        self._reserved: dict[C, str] = {}  # each with the reason why others are refused
        self._with_sessions: dict[C, None] = {}
        self._session_holders = internals.session_holders  # shared by the node's endpoints
        self._session_prefix = name_in_log(internals.header.id) + b"/"
        machine = internals.fsm_layers[0]
        self._max_sessions = machine.most_clients if isinstance(machine, ExactlyOnce) else 0

    # ---- connections ----

    def begin_handshake(self, connection: C, sock: socket.socket, *, is_port: bool) -> None:
        """Record a new connection, and close the oldest unauthenticated one if there is no room."""
        waiting = list(self.unauthenticated)
        # All clients of a node that stops arrive at once, and must not evict each other.
        is_full = is_port and len(waiting) >= system.connection_limit(_MAX_UNAUTHENTICATED)
        if is_full or (len(waiting) >= _MAX_UNAUTHENTICATED and _is_near_file_limit(sock)):
            self.end_handshake(waiting[0])
            waiting[0].close()
        self.unauthenticated[connection] = None

    def end_handshake(self, connection: C) -> None:
        """Stop counting a connection as unauthenticated."""
        self.unauthenticated.pop(connection, None)

    def has_room(self) -> bool:
        """Return True if the endpoint is below its client limit."""
        return len(self._served) - len(self.lines) < _MAX_CLIENTS

    def refusal_of(self, sock: socket.socket) -> str:
        """Return the reason to reject a new client, or "" if it can be served."""
        count = len(self._served) - len(self.lines)
        if not self.has_room():
            return f"{_MAX_CLIENTS} clients are served already: spread them over more nodes"
        reserved_in_use = _FILES_PER_CONNECTION * len(self.lines)
        if count >= _GUARANTEED_CLIENTS and _is_near_file_limit(sock, reserved_in_use):
            return f"{count} clients are served, and few files are left: raise `ulimit -n`"
        return ""

    def reserve(self, connection: C, refusal: str) -> bool:
        """Give a refused client one of the reserved connections. Return False if none is free."""
        self._reserved[connection] = refusal  # before counting, because handshakes run concurrently
        return len(self._reserved) <= _RESERVED_CLIENTS

    def reason_for_reserve(self, connection: C) -> str:
        """Return why a client got a reserved connection, or "" if it has an ordinary one."""
        return self._reserved.get(connection, "")

    def admit_line(self, connection: C) -> None:
        """Record that a connection is the second socket of a client, or raise `NotAppliedError`.

        Lines use some of the node's reserved descriptors, so that they keep no client out.
        """
        if _FILES_PER_CONNECTION * len(self.lines) >= _reserved_files() // _LINES_SHARE:
            raise NotAppliedError("the node has no room for another direct line")
        self.lines[connection] = None

    def release(self, connection: C) -> None:
        """Free everything that an authenticated connection has held."""
        self._with_sessions.pop(connection, None)
        self._session_holders.pop(connection, None)
        self.lines.pop(connection, None)
        self._reserved.pop(connection, None)

    # ---- memory ----

    def may_buffer(self, connection: C, size: int) -> bool:
        """Return True if `size` more bytes may be buffered for this client."""
        used = sum([client.buffered_bytes() for client in list(self._served)])
        return connection.buffered_bytes() + size <= _MAX_BUFFERED_BYTES - used

    # ---- sessions ----

    def note_session(self, connection: C, session: bytes) -> None:
        """Record the latest session that a connection has named, which may be another server's."""
        self._with_sessions[connection] = None
        if session.startswith(self._session_prefix) and connection not in self.lines:
            self._session_holders[connection] = self
        else:
            self._session_holders.pop(connection, None)

    def is_in_use(self, session: bytes) -> bool:
        """Return True if a connected client is using this session."""
        return any(session in each.sessions for each in list(self._with_sessions))

    def check_session(self, connection: C) -> None:
        """Raise `InvalidConfigError` if a new session would evict that of a connected client.

        The rejected client then sends its commands through the node's own session.
        """
        self._session_holders.pop(connection, None)  # the client has given up its last session
        endpoints, limit = list(self._session_holders.copy().values()), self._max_sessions
        # Each endpoint may use half of the server's sessions, but the node needs its own.
        is_full = endpoints.count(self) >= limit or len(endpoints) >= 2 * limit - _NODE_SESSIONS
        if limit and is_full:
            raise InvalidConfigError(
                f"cannot open another session: the limit of {len(endpoints)} clients with sessions"
                " has been reached"
            )
        self._session_holders[connection] = self


def _reserved_files() -> int:
    limit = system.open_file_limit()
    return min(_RESERVED_FILES, limit // 4) if limit > 0 else _RESERVED_FILES


def _is_near_file_limit(newest: socket.socket, reserved_in_use: int = 0) -> bool:
    """Return True if the process is close to its limit of open files.

    A new socket gets the lowest free descriptor, so all lower descriptors are in use.
    """
    limit = system.open_file_limit()
    return limit > 0 and newest.fileno() - reserved_in_use >= limit - _reserved_files()
