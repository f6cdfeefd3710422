"""A pool of idle outbound connections, keyed by server id and address.

The pool is LIFO, because the most recently used connection is the least likely to be stale. An idle
connection that is readable is discarded: the peer has either closed it or sent unexpected data.
This check costs one system call, and saves the caller an error after each restart of a peer.
"""

from raft.errors import ConnectionLostError
from raft.runtime import Runtime
from raft.transport.connection import Connection
from raft.types import ServerAddress, ServerID

Target = tuple[ServerID, ServerAddress]


class ConnectionPool:
    """Keeps up to `size` idle connections per target. Thread-safe.

    A connection is either in the pool or in use by one RPC, never both. Connections are never
    closed while the lock is held.
    """

    def __init__(self, size: int, runtime: Runtime) -> None:
        self._size = size
        self._lock = runtime.lock()  # guards the attributes below
        self._idle: dict[Target, list[Connection]] = {}
        self.generation = 0
        """Incremented by `clear`. Callers read it before they take or dial a connection."""

    def acquire(self, target: Target, cluster_id: str | None) -> Connection | None:
        """Remove and return a usable idle connection, or None. Stale connections are closed.

        A connection is also stale if its handshake used a cluster id other than `cluster_id`, which
        happens when this server has learned its cluster id since then.
        """
        while True:
            with self._lock:
                idle = self._idle.get(target)
                if not idle:
                    return None
                connection = idle.pop()
            if connection.sent_cluster_id == cluster_id and _is_reusable(connection):
                return connection
            connection.close()

    def release(self, target: Target, connection: Connection, generation: int) -> None:
        """Return a connection to the pool, or close it if the pool is full.

        `generation` is the value that the caller read before it took or dialed the connection. If
        the pool has been cleared since then, the connection is closed.
        """
        with self._lock:
            idle = self._idle.setdefault(target, [])
            if generation == self.generation and len(idle) < self._size:
                idle.append(connection)
                return
        connection.close()

    def close_stale(self) -> None:
        """Close stale idle connections to all targets, including targets that are no longer used.

        Healthy connections stay in the pool throughout. Otherwise a concurrent heartbeat would
        have to dial, which can take longer than the leader's lease on a busy or distant peer.
        """
        with self._lock:
            pooled = [(target, each) for target, idle in self._idle.items() for each in idle]
        for target, connection in pooled:
            # The check does not block. It may read, so no RPC must take the connection meanwhile.
            with self._lock:
                idle = self._idle.get(target, [])
                if connection not in idle or _is_reusable(connection):
                    continue
                idle.remove(connection)
            connection.close()
        with self._lock:
            self._idle = {target: idle for target, idle in self._idle.items() if idle}

    def clear(self) -> None:
        """Close all idle connections. Connections in use are closed when they are returned."""
        with self._lock:
            self.generation += 1
            idle = [connection for kept in self._idle.values() for connection in kept]
            self._idle.clear()
        for connection in idle:
            connection.close()

    def close(self) -> None:
        """Close all idle connections, and every connection that is returned from now on."""
        with self._lock:
            self._size = 0
        self.clear()


def _is_reusable(connection: Connection) -> bool:
    try:
        return not connection.has_input()
    except ConnectionLostError:
        return False
