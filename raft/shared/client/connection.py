"""The connection through which the shared primitives send commands and queries.

Locks, queues, dicts and durable functions all reach the state machine this way, either through a
`Raft` node in the same process or through a `RaftClient`.
"""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, NamedTuple, TypeVar

from raft.client import RaftClient
from raft.encoding.values import dump_value
from raft.errors import (
    EnqueueTimeoutError,
    ForkedProcessError,
    FSMError,
    InvalidConfigError,
    NotAppliedError,
    RaftError,
    RaftShutdownError,
    ResultTimeoutError,
    TransportShutdownError,
)
from raft.futures import Future
from raft.logs import get_logger
from raft.node import Raft
from raft.runtime import THREADS, start_thread
from raft.shared.client import async_bridge
from raft.shared.client.discovery import (
    await_address,
    check_address,
    connect,
    find_address,
    redirected,
)
from raft.shared.client.validation import check_key
from raft.shared.fsm.commands import (
    MARK,
    AcquireLease,
    HitMovingWindow,
    HitSlidingWindow,
    Increment,
    KeyCommand,
    ReleaseLeases,
    RunCommand,
    SetKeys,
    encode,
)
from raft.types import plain

_log = get_logger(__name__)

T = TypeVar("T")

_PAUSE = 0.1  # seconds to wait before retrying a long poll that failed early
# Seconds between attempts to release a lease. Also the timeout of a release after `close`, and the
# duration below which a failed long poll counts as an early failure.
_LATER = 1.0
_LONGEST_QUESTION = 60.0  # maximum duration of one long poll for key changes, in seconds
# Seconds after which a waiter retries its acquire without being notified, in case the waiter that
# was notified never acquired the key.
_LONGEST_TURN = 5.0
_LOOK = 0.5  # seconds between cancellation checks while a thread is queued behind other waiters
# Seconds to cache whether a legacy namespace is empty. A process that runs a release before 0.1.0
# may still write to that namespace.
_RECENT = 60.0
# Once a connection has this many open watches, further watches cover a whole namespace instead of a
# key prefix, so that more threads can share them.
_MOST_ASKED = 8
_NAMED = 8  # maximum number of namespaces named in the one-line size summary

_clients: dict[str, RaftClient] = {}
_with_parts: weakref.WeakSet[Raft | RaftClient] = weakref.WeakSet()
# Nodes and client links known to support durable functions.
_with_runs: weakref.WeakSet[object] = weakref.WeakSet()
_users: dict[int, weakref.ref[Parts]] = {}  # connections that use a client from `_clients`, by id()


def client_at(address: str) -> RaftClient:
    """Return the process-wide client for `address`, creating it on first use.

    Clients are shared because each one opens a session, and applications often create a cache or a
    `Shared` for every request.
    """
    return _clients.get(address) or _clients.setdefault(address, connect(address))


@contextmanager
def redirect_to(address: str) -> Iterator[None]:
    """Temporarily redirect all address-based connections in this process to `address`."""
    redirected.append(address)
    _forget_nodes()
    try:
        yield
    finally:
        redirected.pop()
        _forget_nodes()
        if client := _clients.pop(address, None):
            client.close()


def _forget_nodes() -> None:
    for user in list(_users.values()):
        if parts := user():
            parts.forget_node()


def _forget_user(key: int, _: object) -> None:
    _users.pop(key, None)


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


class Line:
    """The threads of one process that are waiting for the same lock or queue.

    Only the thread that holds `first` watches the node for changes. The others wait to take its
    place.
    """

    def __init__(self) -> None:
        self.first = threading.Lock()
        self.version = 0  # the latest state version at which an acquire found no free key


class Parts:
    """Sends the commands and queries of the shared primitives to a node. Thread-safe."""

    def __init__(
        self, node: str | Raft | RaftClient | None = None, timeout: float | None = 10.0
    ) -> None:
        self.address = node if isinstance(node, str) else ""
        check_address(self.address)
        self.timeout = timeout
        self.is_closed = False
        self._node = None if isinstance(node, str) else node
        self._is_given = self._node is not None
        self.blocks: dict[tuple[object, str, str], Any] = {}
        """The leases of open `with` blocks, keyed by (thread or task, namespace, slot)."""
        self.functions: dict[str, Any] = {}
        """The durable functions defined through this connection, by name."""
        self._asked: dict[tuple[object, ...], Future[Any]] = {}
        self._lines: dict[tuple[int, str], Line] = {}
        # Maps a legacy namespace to whether it is empty, and to when that cached result expires.
        self._abandoned: dict[str, tuple[bool, float]] = {}

    def forget_node(self) -> None:
        """Drop the cached node and the state learned from it, so that the next call reconnects."""
        self._node, self._lines, self._abandoned = None, {}, {}

    @property
    def node(self) -> Raft | RaftClient:
        """The `Raft` node or `RaftClient` that requests are sent to.

        Unless one was passed in, connect on first use to the address that `find_address` selects.
        """
        if not self._is_given:
            self._check_open()
        if (node := self._node) is None:
            node = self._node = client_at(await_address(self.address, self.timeout))
            _users[id(self)] = weakref.ref(self, partial(_forget_user, id(self)))
        if node not in _with_parts and isinstance(node, Raft | RaftClient):
            self._look_for_parts(node)
        return node

    def _check_open(self) -> None:
        if self.is_closed:
            raise TransportShutdownError("the connection to the shared primitives is closed")

    def place(self) -> object:
        """Return a key that is equal for connections to the same node, without connecting."""
        return self._node if self._is_given else find_address(self.address)

    def _look_for_parts(self, node: Raft | RaftClient) -> None:
        """Raise `InvalidConfigError` unless the node's state machine is a `SharedMachine`.

        Without this check, commands for the shared primitives would be applied to the application's
        own state machine.
        """
        try:
            question = MARK + dump_value(["get", "", []])
            has_parts = node.query(question, self.timeout, is_consistent=False) == {}
        except FSMError:
            has_parts = False
        except ResultTimeoutError as error:
            raise EnqueueTimeoutError(f"nothing was sent: {error}") from None
        if not has_parts:
            raise InvalidConfigError(
                "the node does not support shared primitives: wrap its state machine in"
                " raft.shared.SharedMachine"
            )
        _with_parts.add(node)

    def close(self) -> None:
        """Close this connection, and its client unless another connection still uses that client.

        Later calls raise `TransportShutdownError`. If a node or client was passed in, it stays
        open, and only calls for durable functions raise.
        """
        self.is_closed = True
        client = self._node
        if self._is_given or not isinstance(client, RaftClient):
            return
        others = [user() for user in list(_users.values())]
        if not any(each and each._node is client and not each.is_closed for each in others):
            for address in [each for each, known in list(_clients.items()) if known is client]:
                _clients.pop(address, None)
            client.close()

    def address_for_others(self) -> str:
        """Return the address that another process can use to reach the same node.

        Raise `TypeError` if this connection was created from a node or client object.
        """
        if self._is_given:
            raise TypeError(
                "a Shared created from a node or client object cannot be passed to another"
                " process: create it from the node's address"
            )
        return self.address

    def do(self, command: KeyCommand[T], *, within: float = inf) -> T:
        """Apply a command exactly once and return its result.

        Block for at most `within` seconds or the connection's timeout, whichever is shorter.
        """
        _check_keys(command)
        timeout = min(inf if self.timeout is None else self.timeout, max(0.0, within))
        data = encode(command)
        result: T = self.node.call(data, None if timeout == inf else timeout)
        return result

    def ask(self, name: str, *arguments: Any, is_consistent: bool = True) -> Any:
        """Run the named read-only query on the state machine and return its result."""
        question = MARK + dump_value([name, *arguments])
        return self.node.query(question, self.timeout, is_consistent=is_consistent)

    def is_abandoned(self, part: str) -> bool:
        """Return True if a namespace used by releases before 0.1.0 is empty.

        The result is cached for `_RECENT` seconds.
        """
        is_empty, until = self._abandoned.get(part, (False, 0.0))
        if THREADS.elapsed() >= until:
            is_empty = not self.ask("list", part, "", "", 1)
            self._abandoned[part] = is_empty, THREADS.elapsed() + _RECENT
        return is_empty

    # ---- durable functions ----

    def _node_with_runs(self) -> Raft | RaftClient:
        """Return the node, or raise `NotAppliedError` if it does not support durable functions.

        The check is repeated after a client reconnects, because the node may have been restarted
        with a different release.
        """
        self._check_open()
        node = self.node
        way = node._link if isinstance(node, RaftClient) else node
        if way not in _with_runs:
            try:
                node.query(MARK + dump_value(["result", 0]), self.timeout, is_consistent=False)
            except ValueError:
                raise NotAppliedError(
                    "the node of this host is too old for durable functions: upgrade it"
                ) from None
            except ResultTimeoutError as error:
                raise EnqueueTimeoutError(f"nothing was sent: {error}") from None
            _with_runs.add(way)
        return node

    def do_runs(self, command: RunCommand[T], *, within: float | None = None) -> T:
        """Apply a durable-function command exactly once and return its result.

        `within` overrides the connection's timeout, in seconds. `inf` disables the timeout.
        """
        timeout = self.timeout if within is None else None if within == inf else within
        result: T = self._node_with_runs().call(encode(command), timeout)
        return result

    def ask_runs(self, name: str, *arguments: Any, is_consistent: bool = True) -> Any:
        """Run a read-only query about durable-function runs and return its result."""
        self._node_with_runs()
        return self.ask(name, *arguments, is_consistent=is_consistent)

    # ---- acquiring and releasing leases ----

    def take(
        self,
        part: str,
        ttl: float | None,
        most: int = 0,
        until: float = inf,
        is_over: Callable[[], bool] = lambda: False,
    ) -> Lease | None:
        """Lease a free lock slot or the next queue item, blocking until one is available.

        `most` is the lock's number of slots, or 0 for a queue. Return None once `is_over` returns
        True, or at the deadline `until`, which is a `THREADS.elapsed` time. Raise `LoopError`
        rather than block the thread of an event loop.
        """
        owner = _name_owner()
        # Wait queues are keyed by pid: the thread at the head of the parent's queue does not exist
        # in a forked child, and would never release its place there.
        line, is_first = self._lines.setdefault((os.getpid(), part), Line()), False
        try:
            while not is_over():
                asked_at = THREADS.elapsed()
                result = self.do(AcquireLease(part, owner, ttl, most))
                if result[0]:
                    return Lease(owner, asked_at, *result[1:])
                line.version, news = max(line.version, result[1]), None
                while news is None:
                    left = until - THREADS.elapsed()
                    if left <= 0.0 or is_over():
                        return None
                    if async_bridge.runs_loop():
                        raise LoopError(part)
                    is_first = is_first or line.first.acquire(timeout=min(left, _LOOK))
                    if is_first:
                        news = self.watch(min(left, _LONGEST_TURN), part, "", line.version)
            return None
        except (NotAppliedError, LoopError):
            raise  # the acquire definitely did not take effect
        # The outcome is unknown: the acquire may have committed, or may commit later. Release the
        # lease in the background.
        except BaseException:
            start_thread("raft-shared-leave", partial(self.leave, owner, part))
            raise
        finally:
            if is_first:
                line.first.release()

    def leave(self, owner: bytes, part: str, tries: int = 100) -> None:
        """Release the leases that `owner` holds in a namespace.

        If the request fails, retry in the background, for up to `tries` attempts in total. If all
        attempts fail, the leases are left to expire.
        """
        try:
            if self.is_closed and not self._is_given:  # a `with` block may exit after `close`
                with connect(find_address(self.address)) as client:
                    Parts(client, _LATER).do(ReleaseLeases(owner, part))
            else:
                self.do(ReleaseLeases(owner, part))
        except (RaftError, TimeoutError) as error:
            if tries > 1 and not self.has_ended(error):
                _log.warning("failed to release lease, will retry part=%s cause=%s", part, error)
                again = threading.Timer(_LATER, self.leave, (owner, part, tries - 1))
                again.daemon = True
                again.start()

    # ---- watching for changes ----

    def watch(self, timeout: float, *question: Any) -> Any:
        """Long-poll for key changes, and return the result of the `watch` query.

        Return None after a timeout or a transient error; the caller should then poll again. Raise
        only if the error is permanent, for example because the client or node is closed.
        """
        return self.await_answer(timeout, "watch", *question)

    def await_answer(self, timeout: float, *question: Any, is_consistent: bool = True) -> Any:
        """Run a long-poll query and return its result, or None if the caller should poll again.

        Errors are raised only if they are permanent.
        """
        began = THREADS.monotonic()
        try:
            node = self.node if question[0] == "watch" else self._node_with_runs()
            return node.query(MARK + dump_value(question), timeout, is_consistent=is_consistent)
        except (RaftError, TimeoutError) as error:
            if self.has_ended(error):
                raise
            if THREADS.monotonic() - began < min(
                timeout, _LATER
            ):  # the poll failed early, rather than timing out because nothing changed
                _log.info("long poll failed, retrying about=%s cause=%s", question[1], error)
                time.sleep(_PAUSE)
        return None

    def has_ended(self, error: Exception) -> bool:
        """Return True if `error` is permanent, so that no retry on this connection can succeed."""
        if self.is_closed and (not self._is_given or isinstance(error, TransportShutdownError)):
            return True
        if isinstance(error, InvalidConfigError):
            return True
        if isinstance(self._node, RaftClient):
            return self._node._is_closed
        return isinstance(error, RaftShutdownError | ForkedProcessError)

    def news(self, part: str, prefix: str, since: int) -> Any:
        """Long-poll for changes after version `since`; return None if the caller should poll again.

        Threads that make the same request share one `watch` query. With one query per thread, a
        thousand watchers of a key would slow down every write to it. The result may include keys
        outside `prefix`.
        """
        mine: Future[Any] = Future()
        asked = prefix if len(self._asked) < _MOST_ASKED else ""
        # A forked child must not wait for a query that its parent started.
        question = os.getpid(), part, asked, since
        future = self._asked.setdefault(question, mine)
        if future is mine:
            try:
                mine.respond(self.watch(_LONGEST_QUESTION, *question[1:]))
            except Exception as error:  # noqa: BLE001 - re-raised in all waiting threads
                mine.fail(error)
            finally:
                del self._asked[question]
                # If this thread was interrupted, make the other threads poll again.
                mine.respond(None)
        return future.result()


def _check_keys(command: object) -> None:
    """Raise `TypeError` or `ValueError` if a command would store an invalid application key."""
    if isinstance(command, SetKeys):
        for key in command.values:
            check_key(key)
    elif isinstance(command, (Increment, HitMovingWindow, HitSlidingWindow)):
        check_key(command.key)


def _name_owner() -> bytes:
    """Return a unique lease owner id: random bits, then host, pid and thread name for display."""
    where = f"{socket.gethostname()} process {os.getpid()} {threading.current_thread().name}"
    return os.urandom(12).hex().encode() + b" " + where.encode(errors="replace")[:200]


def describe_sizes(sizes: Mapping[str, Any]) -> str:
    """Return a one-line summary of the shared state: its size, and the largest namespaces."""
    size, keys = sizes["bytes"], sizes["keys"]
    most = sorted(keys, key=lambda part: -keys[part])[:_NAMED]
    named = "".join(f", {plain(str(part))}: {keys[part]}" for part in most)
    more = f", and {len(keys) - len(most)} more" if len(keys) > len(most) else ""
    return f"shared parts: {size / 1e6:.1f} MB{named}{more}"
