"""How the shared parts of a process reach the state machine: through a node, or a client of one."""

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

_PAUSE = 0.1  # seconds before a node that cannot answer is asked again
_LATER = 1.0  # seconds before something is given back again
_LONGEST_QUESTION = 60.0  # seconds that a question for changes is open
_LONGEST_TURN = 5.0  # seconds after which somebody else looks, if who was woken did not
_LOOK = 0.5  # seconds after which a thread sees that it is not to wait any more
_RECENT = 60.0  # seconds; a worker of an early release may write to its parts meanwhile
_MOST_ASKED = 8  # such questions of a process; further ones are for all keys of a part
_NAMED = 8  # parts in a line

_clients: dict[str, RaftClient] = {}
_with_parts: weakref.WeakSet[Raft | RaftClient] = weakref.WeakSet()
_with_runs: weakref.WeakSet[object] = weakref.WeakSet()  # nodes, and connections with nodes
_users: dict[int, weakref.ref[Parts]] = {}  # who has such a client


def client_at(address: str) -> RaftClient:
    """Return the client of this process for an address: one for all who ask.

    Applications make a cache or a `Shared` for each request, and each client opens a session.
    """
    return _clients.get(address) or _clients.setdefault(address, connect(address))


@contextmanager
def redirect_to(address: str) -> Iterator[None]:
    """Have all parts of this process use another node meanwhile, whatever address they have."""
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
    """A wait for others on the thread of an event loop: all tasks would stand still meanwhile."""

    def __init__(self, part: str) -> None:
        kind, _, name = part.partition("/")
        use = f"shared.{kind}({name!r})"
        if kind == "queue":
            use = f"shared.aio.queue({name!r}).take() as work"
        super().__init__(
            f"{part} has nothing free, and this thread runs an event loop, which would stand still"
            f" until that changes. Write `async with {use}`"
        )


class Lease(NamedTuple):
    """A slot of a lock, or an item of a queue, that this process has acquired."""

    owner: bytes
    requested_at: float  # by `THREADS.elapsed`; the TTL began no earlier than this
    token: int
    key: str
    value: bytes
    tries: int


class Line:
    """Those of a process who wait for the same. The first one asks the node for all."""

    def __init__(self) -> None:
        self.first = threading.Lock()
        self.version = 0  # nothing was free then


class Parts:
    """Sends commands and questions. Any thread calls."""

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
        """The holds of open `with` blocks, by thread or task, part and slot."""
        self.functions: dict[str, Any] = {}
        """The durable functions that were made with it, by name."""
        self._asked: dict[tuple[object, ...], Future[Any]] = {}
        self._lines: dict[tuple[int, str], Line] = {}
        self._abandoned: dict[str, tuple[bool, float]] = {}  # and until when that is believed

    def forget_node(self) -> None:
        """Look for the node anew at the next call, and forget what the last one has said."""
        self._node, self._lines, self._abandoned = None, {}, {}

    @property
    def node(self) -> Raft | RaftClient:
        """The node, or a client of it; without an address that of `find_address`."""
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
            raise TransportShutdownError("the shared parts were closed")

    def place(self) -> object:
        """Return what is equal for all who use one node, without connecting."""
        return self._node if self._is_given else find_address(self.address)

    def _look_for_parts(self, node: Raft | RaftClient) -> None:
        """Raise if the node has no shared parts: its state machine would take our commands."""
        try:
            question = MARK + dump_value(["get", "", []])
            has_parts = node.query(question, self.timeout, is_consistent=False) == {}
        except FSMError:
            has_parts = False
        except ResultTimeoutError as error:
            raise EnqueueTimeoutError(f"nothing was sent: {error}") from None
        if not has_parts:
            raise InvalidConfigError(
                "the node has no shared parts: give its state machine to raft.shared.SharedMachine"
            )
        _with_parts.add(node)

    def close(self) -> None:
        """Make later calls raise, and end the connection if nobody else uses it.

        A node or client that was passed in stays usable, except for durable functions.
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
        """Return the address for another process; `TypeError` if this is of a node or client."""
        if self._is_given:
            raise TypeError("other processes cannot use this node: give Shared its address")
        return self.address

    def do(self, command: KeyCommand[T], *, within: float = inf) -> T:
        """Have a command applied once, and return its answer."""
        _check_keys(command)
        timeout = min(inf if self.timeout is None else self.timeout, max(0.0, within))
        data = encode(command)
        result: T = self.node.call(data, None if timeout == inf else timeout)
        return result

    def ask(self, name: str, *arguments: Any, is_consistent: bool = True) -> Any:
        """Return the answer to a question."""
        question = MARK + dump_value([name, *arguments])
        return self.node.query(question, self.timeout, is_consistent=is_consistent)

    def is_abandoned(self, part: str) -> bool:
        """Tell whether a part of an early release was empty at a recent look."""
        is_empty, until = self._abandoned.get(part, (False, 0.0))
        if THREADS.elapsed() >= until:
            is_empty = not self.ask("list", part, "", "", 1)
            self._abandoned[part] = is_empty, THREADS.elapsed() + _RECENT
        return is_empty

    # ---- durable functions ----

    def _node_with_runs(self) -> Raft | RaftClient:
        """Return the node; raise if it lacks runs. Each connection may be with another program."""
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
        """Have a command about runs applied once; `within` takes the place of the timeout."""
        timeout = self.timeout if within is None else None if within == inf else within
        result: T = self._node_with_runs().call(encode(command), timeout)
        return result

    def ask_runs(self, name: str, *arguments: Any, is_consistent: bool = True) -> Any:
        """Return the answer to a question about runs."""
        self._node_with_runs()
        return self.ask(name, *arguments, is_consistent=is_consistent)

    # ---- taking what others may have ----

    def take(
        self,
        part: str,
        ttl: float | None,
        most: int = 0,
        until: float = inf,
        is_over: Callable[[], bool] = lambda: False,
    ) -> Lease | None:
        """Take the first key of a part that nobody has, as soon as there is one.

        Return None if no key was free by `until`, a time of `THREADS.elapsed`, or as soon as
        `is_over` returns True.
        """
        owner = _name_owner()
        # A child has a line of its own: the thread that is the first in this one may not be there.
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
            raise  # nothing was taken
        except BaseException:  # it may have been, or will be: nobody waits for that here
            start_thread("raft-shared-leave", partial(self.leave, owner, part))
            raise
        finally:
            if is_first:
                line.first.release()

    def leave(self, owner: bytes, part: str, tries: int = 100) -> None:
        """Free what an owner has, now or as soon as a node answers; at the latest its time does."""
        try:
            if self.is_closed and not self._is_given:  # a block may end after `close`
                with connect(find_address(self.address)) as client:
                    Parts(client, _LATER).do(ReleaseLeases(owner, part))
            else:
                self.do(ReleaseLeases(owner, part))
        except (RaftError, TimeoutError) as error:
            if tries > 1 and not self.has_ended(error):
                _log.warning("it is given back later part=%s cause=%s", part, error)
                again = threading.Timer(_LATER, self.leave, (owner, part, tries - 1))
                again.daemon = True
                again.start()

    # ---- following changes ----

    def watch(self, timeout: float, *question: Any) -> Any:
        """Return what `Table` answers to a `watch`; None if it is to be asked again.

        It is, whatever goes wrong, until the client or the node of this process is closed.
        """
        return self.await_answer(timeout, "watch", *question)

    def await_answer(self, timeout: float, *question: Any, is_consistent: bool = True) -> Any:
        """Return an answer that may come later, as `watch` does."""
        began = THREADS.monotonic()
        try:
            node = self.node if question[0] == "watch" else self._node_with_runs()
            return node.query(MARK + dump_value(question), timeout, is_consistent=is_consistent)
        except (RaftError, TimeoutError) as error:
            if self.has_ended(error):
                raise
            if THREADS.monotonic() - began < min(
                timeout, _LATER
            ):  # it was no question without news
                _log.info("no news for a moment about=%s cause=%s", question[1], error)
                time.sleep(_PAUSE)
        return None

    def has_ended(self, error: Exception) -> bool:
        """Tell whether no later call can succeed."""
        if self.is_closed and (not self._is_given or isinstance(error, TransportShutdownError)):
            return True
        if isinstance(error, InvalidConfigError):
            return True
        if isinstance(self._node, RaftClient):
            return self._node._is_closed
        return isinstance(error, RaftShutdownError | ForkedProcessError)

    def news(self, part: str, prefix: str, since: int) -> Any:
        """Return what `watch` does after a version; threads that ask the same share a question.

        With one for each, a thousand who follow a key would slow down every write to it.
        """
        mine: Future[Any] = Future()
        asked = prefix if len(self._asked) < _MOST_ASKED else ""
        question = os.getpid(), part, asked, since  # a forked child asks for itself
        future = self._asked.setdefault(question, mine)
        if future is mine:
            try:
                mine.respond(self.watch(_LONGEST_QUESTION, *question[1:]))
            except Exception as error:  # noqa: BLE001 - it is for all who share the question
                mine.fail(error)
            finally:
                del self._asked[question]
                mine.respond(None)  # if this thread was interrupted, the others ask again
        return future.result()


def _check_keys(command: object) -> None:
    """Raise if a command would store a key from the application that is not a valid key."""
    if isinstance(command, SetKeys):
        for key in command.values:
            check_key(key)
    elif isinstance(command, (Increment, HitMovingWindow, HitSlidingWindow)):
        check_key(command.key)


def _name_owner() -> bytes:
    """Return what no other one has, and what tells people who it is."""
    where = f"{socket.gethostname()} process {os.getpid()} {threading.current_thread().name}"
    return os.urandom(12).hex().encode() + b" " + where.encode(errors="replace")[:200]


def describe_sizes(sizes: Mapping[str, Any]) -> str:
    """Return in a line what the parts hold, the largest by name."""
    size, keys = sizes["bytes"], sizes["keys"]
    most = sorted(keys, key=lambda part: -keys[part])[:_NAMED]
    named = "".join(f", {plain(str(part))}: {keys[part]}" for part in most)
    more = f", and {len(keys) - len(most)} more" if len(keys) > len(most) else ""
    return f"shared parts: {size / 1e6:.1f} MB{named}{more}"
