"""The connection through which the shared primitives send commands and queries.

Locks, queues, dicts and durable functions all reach the state machine this way, either through a
`Raft` node in the same process or through a `RaftClient`.
"""

import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, NamedTuple, cast

from raft.client import RaftClient
from raft.encoding.values import dump_request
from raft.errors import (
    EnqueueTimeoutError,
    ForkedProcessError,
    FSMError,
    InvalidConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
    RaftShutdownError,
    RestoreInProgressError,
    ResultTimeoutError,
    SnapshotError,
    TransportShutdownError,
)
from raft.futures import Future
from raft.ipc import isolation
from raft.ipc.discovery import check_address, default_address, find_address, wait_for_address
from raft.ipc.protocol import normalize_address
from raft.logs import get_logger
from raft.runtime import THREADS, Deadline, start_thread
from raft.shared.client import async_bridge
from raft.shared.client.cancellation import QueryCancelled, call_cancellably
from raft.shared.client.validation import check_key
from raft.shared.fsm.commands import (
    V1_PREFIX,
    AcquireLease,
    EnableV4,
    HitMovingWindow,
    HitSlidingWindow,
    Increment,
    KeyCommand,
    ReleaseLeases,
    RunCommand,
    SetKeys,
    StartRun,
    encode,
)
from raft.shared.fsm.queries import KEY_QUERIES
from raft.util.effects import send_conditional
lazy from raft.node import Raft  # a client does not need the engine

_log = get_logger(__name__)


_POLL_RETRY_DELAY = 0.1  # seconds to wait before retrying a query that failed early
# Seconds between attempts to release a lease. Also the timeout of a release after `close`, and the
# duration below which a failed long poll counts as an early failure.
_RELEASE_RETRY_DELAY = 1.0
WATCH_TIMEOUT = 60.0  # maximum duration of one long poll for key changes, in seconds
# Seconds after which a waiter retries its acquire without being notified, in case the waiter that
# was notified never acquired the key.
_ACQUIRE_RETRY_INTERVAL = 5.0
# Seconds between cancellation checks while a thread is queued behind other waiters.
_CANCEL_CHECK_INTERVAL = 0.5
# Seconds to cache whether a legacy namespace is empty. Its keys expire, and a restore may add some.
_LEGACY_CHECK_TTL = 60.0
# Once a connection has this many open watches, further watches cover a whole namespace instead of a
# key prefix, so that more threads can share them.
_MAX_PREFIX_WATCHES = 8
_MAX_VERSION_READS = 10_000  # what an eviction leaves in `SharedConnection.version_reads`
_VERSION_4_TTL = 0.25  # seconds for which `require_version_4` trusts the node's answer

_clients: dict[str, RaftClient] = {}
_nodes_with_shared_state: weakref.WeakSet[Raft | RaftClient] = weakref.WeakSet()
_connections: dict[
    int, weakref.ref[SharedConnection]
] = {}  # connections that use a client from `_clients`, by id()


def get_client(address: str) -> RaftClient:
    """Return the process-wide client for `address`, creating it on first use.

    Clients are shared because each one opens a session, and applications often create a cache or a
    `Shared` for every request.
    """
    return _clients.get(address) or _clients.setdefault(address, RaftClient(address))


@contextmanager
def redirect_to(
    address: str, start: Callable[[], None] = lambda: None, *, is_outer: bool = False
) -> Iterator[None]:
    """Temporarily redirect all address-based connections in this process to `address`."""
    try:
        with isolation.redirect(address, default_address(), start, is_outer=is_outer):
            _forget_nodes()
            yield
    finally:
        _forget_nodes()
        if client := _clients.pop(address, None):
            client.close()


def _forget_nodes() -> None:
    for user in list(_connections.values()):
        if connection := user():
            connection.forget_node()


def _unregister_connection(key: int, _: object) -> None:
    _connections.pop(key, None)


class LoopError(RuntimeError):
    """A blocking acquire was called on an event loop's thread, where it would stall every task."""

    def __init__(self, part: str) -> None:
        kind, _, name = part.partition("/")
        use = f"shared.{kind}({name!r})"
        if kind == "queue":
            use = f"shared.aio.queue({name!r}).take() as work"
        super().__init__(
            f"{part} is not available, and waiting for it would block this thread's event loop."
            f" Use `async with {use}`"
        )


class Lease(NamedTuple):
    """A slot of a lock, or an item of a queue, that this process has acquired."""

    owner: bytes
    requested_at: float  # `THREADS.elapsed` when the request was sent; the TTL started no earlier
    token: int
    key: str
    value: bytes
    tries: int


class WaitQueue:
    """The threads of one process that are waiting for the same lock or queue.

    Only the thread that holds `head_lock` watches the node for changes. The others wait to take its
    place.
    """

    def __init__(self) -> None:
        self.head_lock = threading.Lock()
        self.version = 0  # the latest state version at which an acquire found no free key


class SharedConnection:
    """Sends the commands and queries of the shared primitives to a node. Thread-safe."""

    def __init__(
        self, node: str | list[str] | Raft | RaftClient | None = None, timeout: float | None = 10.0
    ) -> None:
        if isinstance(node, (list, tuple)):
            node = normalize_address(node)
        self.address = node if isinstance(node, str) else ""
        check_address(self.address)
        self.timeout = timeout
        self.is_closed = False
        self._node = None if isinstance(node, str) else node
        self._has_explicit_node = self._node is not None
        self.open_blocks: dict[tuple[object, str, str], Any] = {}
        """The leases of open `with` blocks, keyed by (thread or task, namespace, slot)."""
        self.functions: dict[str, Any] = {}
        """The durable functions defined through this connection, by name."""
        self.version_reads: dict[tuple[str, int], float] = {}
        """For recently read entries, by namespace and version: when the latest read was sent."""
        self.starting_watches: dict[Future[Any], int] = {}
        """The async watches that are reading their start position, each with its process id."""
        self._open_watches: dict[tuple[object, ...], Future[Any]] = {}
        # A queue lasts only while a thread is acquiring. Threads that race to create one may each
        # get their own, which costs only a second watch.
        self._wait_queues = weakref.WeakValueDictionary[tuple[int, str], WaitQueue]()
        # Maps a legacy namespace to whether it is empty, and to when that cached result expires.
        self._legacy_empty_cache: dict[str, tuple[bool, float]] = {}
        self._version_4_until = 0.0  # a `THREADS.elapsed` time
        self._per_process: dict[tuple[int, type], Any] = {}

    def per_process[T](self, kind: type[T], make: Callable[[], T]) -> T:
        """Return this connection's one object of a class with threads, which a fork would lose."""
        key = os.getpid(), kind
        return cast(T, self._per_process.get(key) or self._per_process.setdefault(key, make()))

    def forget_node(self) -> None:
        """Drop the cached node and the state learned from it, so that the next call reconnects."""
        self._node, self._legacy_empty_cache = None, {}
        self._wait_queues = weakref.WeakValueDictionary()
        self._version_4_until = 0.0

    @property
    def node(self) -> Raft | RaftClient:
        """The `Raft` node or `RaftClient` that requests are sent to.

        Unless one was passed in, connect on first use to the address that `find_address` selects.
        """
        if not self._has_explicit_node:
            self._check_open()
        if (node := self._node) is None:
            node = self._node = get_client(wait_for_address(self.address, self.timeout))
            _connections[id(self)] = weakref.ref(self, partial(_unregister_connection, id(self)))
        if node not in _nodes_with_shared_state and (isinstance(node, RaftClient) or self.is_local):
            self._check_shared_support(node)
        return node

    @property
    def is_local(self) -> bool:
        """True if the node runs in this process."""
        node = self._node
        return node is not None and not isinstance(node, RaftClient) and isinstance(node, Raft)

    def _check_open(self) -> None:
        if self.is_closed:
            raise TransportShutdownError("the connection to the shared primitives is closed")

    def node_identity(self) -> object:
        """Return a key that is equal for connections to the same node, without connecting."""
        return self._node if self._has_explicit_node else find_address(self.address)

    def _check_shared_support(self, node: Raft | RaftClient) -> None:
        """Raise `InvalidConfigError` unless the node's state machine is a `SharedMachine`.

        Without this check, commands for the shared primitives would be applied to the application's
        own state machine.
        """
        try:
            query = V1_PREFIX + dump_request(["get", "", []])
            has_shared_fsm = node.query(query, self.timeout, is_consistent=False) == {}
        except FSMError, TypeError:  # a dataclass raises the latter for an unknown query
            has_shared_fsm = False
        except ResultTimeoutError as error:
            raise EnqueueTimeoutError(f"timed out before the request was sent: {error}") from None
        if not has_shared_fsm:
            raise InvalidConfigError(
                "the node does not support shared primitives: wrap its state machine in"
                " raft.shared.SharedMachine"
            )
        _nodes_with_shared_state.add(node)

    def close(self) -> None:
        """Close this connection, and its client unless another connection still uses that client.

        Later calls raise `TransportShutdownError`. If a node or client was passed in, it stays
        open, and only calls for durable functions raise.
        """
        self.is_closed = True
        client = self._node
        if self._has_explicit_node or not isinstance(client, RaftClient):
            return
        others = [user() for user in list(_connections.values())]
        if not any(each and each._node is client and not each.is_closed for each in others):
            for address in [each for each, known in list(_clients.items()) if known is client]:
                _clients.pop(address, None)
            client.close()

    def shareable_address(self) -> str:
        """Return the address that another process can use to reach the same node.

        Raise `TypeError` if this connection was created from a node or client object.
        """
        if self._has_explicit_node:
            raise TypeError(
                "a Shared created from a node or client object cannot be passed to another"
                " process: create it from the node's address"
            )
        return self.address

    def apply[T](self, command: KeyCommand[T], *, within: float = inf) -> T:
        """Apply a command exactly once and return its result.

        Block for at most `within` seconds or the connection's timeout, whichever is shorter.
        """
        _check_keys(command)
        timeout = min(inf if self.timeout is None else self.timeout, max(0.0, within))
        send = partial(self.node.call, encode(command), None if timeout == inf else timeout)
        result: T = send_conditional(send, partial(_has_effect, command))
        return result

    def query(self, name: str, *arguments: Any, is_consistent: bool = True) -> Any:
        """Run the named read-only query on the state machine and return its result.

        Wait for a restore to be committed, as for a leader: until the connection's timeout.
        """
        query = V1_PREFIX + dump_request([name, *arguments])
        deadline = Deadline(THREADS, self.timeout)
        while True:
            try:
                return call_cancellably(
                    lambda: self.node.query(query, self.timeout, is_consistent=is_consistent)
                )
            except (RestoreInProgressError, SnapshotError) as error:
                has_failed = isinstance(error, SnapshotError) and not error._is_pending
                if has_failed or deadline.is_over():
                    raise
                time.sleep(_POLL_RETRY_DELAY)

    def is_legacy_namespace_empty(self, part: str) -> bool:
        """Return True if a legacy namespace (docs/formats.md) is empty.

        The result is cached for `_LEGACY_CHECK_TTL` seconds.
        """
        is_empty, until = self._legacy_empty_cache.get(part, (False, 0.0))
        if THREADS.elapsed() >= until:
            is_empty = not self.query("list", part, "", "", 1)
            self._legacy_empty_cache[part] = is_empty, THREADS.elapsed() + _LEGACY_CHECK_TTL
        return is_empty

    # ---- durable functions ----

    def apply_run_command[T](self, command: RunCommand[T], *, within: float | None = None) -> T:
        """Apply a durable-function command exactly once and return its result.

        `within` overrides the connection's timeout, in seconds. `inf` disables the timeout.
        """
        timeout = self.timeout if within is None else None if within == inf else within
        self._check_open()
        send = partial(self.node.call, encode(command), timeout)
        result: T = send_conditional(send, partial(_has_effect, command))
        return result

    def query_runs(self, name: str, *arguments: Any, is_consistent: bool = True) -> Any:
        """Run a read-only query about durable-function runs and return its result."""
        self._check_open()
        return self.query(name, *arguments, is_consistent=is_consistent)

    def require_version_4(self, *, within: float | None = None) -> None:
        """Enable version 4 of the commands. A restore may undo that, so the answer soon expires."""
        if (asked_at := THREADS.elapsed()) >= self._version_4_until:
            try:
                if not self.query_runs("v4", is_consistent=False):
                    self.apply_run_command(EnableV4(), within=within)
            except ResultTimeoutError as error:
                raise EnqueueTimeoutError(
                    f"timed out before the request was sent: {error}"
                ) from None
            self._version_4_until = asked_at + _VERSION_4_TTL

    # ---- acquiring and releasing leases ----

    def acquire_lease(
        self,
        part: str,
        ttl: float | None,
        slots: int = 0,
        deadline: float = inf,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> Lease | None:
        """Lease a free lock slot or the next queue item, blocking until one is available.

        `slots` is the lock's number of slots, or 0 for a queue. Return None once `is_cancelled`
        returns True, or at the deadline `deadline`, which is a `THREADS.elapsed` time. Raise
        `LoopError` rather than block the thread of an event loop.
        """
        owner, may_retry = _new_owner_id(), True
        # Wait queues are keyed by pid: the thread at the head of the parent's queue does not exist
        # in a forked child, and would never release its place there.
        waiters, is_first = self._wait_queues.setdefault((os.getpid(), part), WaitQueue()), False
        try:
            while not is_cancelled():
                requested_at = THREADS.elapsed()
                try:
                    result = self.apply(AcquireLease(part, owner, ttl, slots))
                except OutcomeUnknownError as error:
                    if isinstance(error, TimeoutError) or not may_retry:
                        raise
                    # The client may have moved to another node. Undo the acquire, and repeat it.
                    self.release_leases(owner, part)
                    owner, may_retry = _new_owner_id(), False
                    continue
                may_retry = True
                if result[0]:
                    return Lease(owner, requested_at, *result[1:])
                waiters.version, changes = max(waiters.version, result[1]), None
                while changes is None:
                    remaining = deadline - THREADS.elapsed()
                    if remaining <= 0.0 or is_cancelled():
                        return None
                    if async_bridge.in_event_loop():
                        raise LoopError(part)
                    is_first = is_first or waiters.head_lock.acquire(
                        timeout=min(remaining, _CANCEL_CHECK_INTERVAL)
                    )
                    if is_first:
                        changes = self.watch(
                            min(remaining, _ACQUIRE_RETRY_INTERVAL), part, "", waiters.version
                        )
            return None
        except NotAppliedError, LoopError, QueryCancelled:
            raise  # the acquire definitely did not take effect
        # The outcome is unknown: the acquire may have committed, or may commit later. Release the
        # lease in the background.
        except BaseException:
            start_thread("raft-shared-leave", partial(self.release_leases, owner, part))
            raise
        finally:
            if is_first:
                waiters.head_lock.release()

    def release_leases(self, owner: bytes, part: str, tries: int = 100) -> None:
        """Release the leases that `owner` holds in a namespace.

        If the request fails, retry in the background, for up to `tries` attempts in total. If all
        attempts fail, the leases are left to expire.
        """
        try:
            # A `with` block may exit after `close`.
            if self.is_closed and not self._has_explicit_node:
                with RaftClient(find_address(self.address)) as client:
                    SharedConnection(client, _RELEASE_RETRY_DELAY).apply(ReleaseLeases(owner, part))
            else:
                self.apply(ReleaseLeases(owner, part))
        except (RaftError, TimeoutError) as error:
            if tries > 1 and not self.is_permanent_error(error):
                _log.warning("failed to release lease, will retry part=%s cause=%s", part, error)
                retry_timer = threading.Timer(
                    _RELEASE_RETRY_DELAY, self.release_leases, (owner, part, tries - 1)
                )
                retry_timer.daemon = True
                Context().run(retry_timer.start)  # so that it inherits no cancellation

    # ---- watching for changes ----

    def record_version_read(self, part: str, version: int, sent_at: float) -> None:
        """Record that a key had `version` at the `THREADS.elapsed` time `sent_at`, or later."""
        self.version_reads[part, version] = sent_at
        if len(self.version_reads) > 2 * _MAX_VERSION_READS:
            reads = self.version_reads.copy()  # other threads add and evict meanwhile
            for key in sorted(reads, key=reads.__getitem__)[:-_MAX_VERSION_READS]:
                self.version_reads.pop(key, None)

    def watch(self, timeout: float, *arguments: Any) -> Any:
        """Long-poll for key changes, and return the result of the `watch` query.

        Return None after a timeout or a transient error; the caller should then poll again. Raise
        only if the error is permanent, for example because the client or node is closed.
        """
        return self.long_poll(timeout, "watch", *arguments)

    def long_poll(self, timeout: float, *query: Any, is_consistent: bool = True) -> Any:
        """Run a long-poll query and return its result, or None if the caller should poll again.

        Errors are raised only if they are permanent.
        """

        def poll() -> Any:
            if query[0] not in KEY_QUERIES:
                self._check_open()
            return self.node.query(
                V1_PREFIX + dump_request(query), timeout, is_consistent=is_consistent
            )

        began = THREADS.monotonic()
        try:
            return call_cancellably(poll)
        except (RaftError, TimeoutError) as error:
            if self.is_permanent_error(error):
                raise
            # Check if the poll failed early, rather than timing out because nothing changed.
            if THREADS.monotonic() - began < min(timeout, _RELEASE_RETRY_DELAY):
                _log.info("long poll failed, retrying about=%.100s cause=%s", query[1], error)
                time.sleep(_POLL_RETRY_DELAY)
        return None

    def is_permanent_error(self, error: Exception) -> bool:
        """Return True if `error` is permanent, so that no retry on this connection can succeed."""
        if self.is_closed and (
            not self._has_explicit_node or isinstance(error, TransportShutdownError)
        ):
            return True
        if isinstance(error, InvalidConfigError):
            return True
        if isinstance(self._node, RaftClient):
            return self._node._is_closed
        return isinstance(error, RaftShutdownError | ForkedProcessError)

    def wait_for_changes(self, part: str, prefix: str, since: int) -> Any:
        """Long-poll for changes after version `since`; return None if the caller should poll again.

        Threads that make the same request share one `watch` query. With one query per thread, a
        thousand watchers of a key would slow down every write to it. The result may include keys
        outside `prefix`.
        """
        own_future: Future[Any] = Future()
        watched_prefix = prefix if len(self._open_watches) < _MAX_PREFIX_WATCHES else ""
        # A forked child must not wait for a query that its parent started.
        watch_key = os.getpid(), part, watched_prefix, since
        future = self._open_watches.setdefault(watch_key, own_future)
        if future is own_future:
            try:
                own_future.respond(self.watch(WATCH_TIMEOUT, *watch_key[1:]))
            except Exception as error:  # noqa: BLE001 - re-raised in all waiting threads
                own_future.fail(error)
            finally:
                del self._open_watches[watch_key]
                # If this thread was interrupted, make the other threads poll again.
                own_future.respond(None)
        return call_cancellably(future.result)


def _has_effect(command: object, result: Any) -> bool:
    """Return False for the results that reach the caller as a `NotAppliedError`."""
    if isinstance(command, (AcquireLease, SetKeys)):
        return bool(result[0])
    return bool(result) or not isinstance(command, StartRun)


def _check_keys(command: object) -> None:
    """Raise `TypeError` or `ValueError` if a command would store an invalid application key."""
    if isinstance(command, SetKeys):
        for key in command.values:
            check_key(key)
    elif isinstance(command, (Increment, HitMovingWindow, HitSlidingWindow)):
        check_key(command.key)


def _new_owner_id() -> bytes:
    """Return a unique lease owner id: random bits, then host, pid and thread name for display."""
    where = f"{socket.gethostname()} process {os.getpid()} {threading.current_thread().name}"
    return os.urandom(12).hex().encode() + b" " + where.encode(errors="replace")[:200]
