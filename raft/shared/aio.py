"""The shared parts for asyncio: the same methods, which are awaited.

async with shared.lock("report"):
    await shared.aio.dict("prices").set("tea", 3)
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from raft.shared.client import async_bridge
from raft.shared.dicts import Counter, SharedDict
from raft.shared.fsm.watches import DictChange
from raft.shared.queues import Queue, RateLimit, Work

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")


class _Awaited:
    """One of the parts, of which the methods are awaited. Cancelling one does not undo it."""

    def __init__(self, of: Any) -> None:
        self._of = of


def _awaited(
    method: Callable[Concatenate[S, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    @wraps(method)
    async def call(self: _Awaited, /, *arguments: P.args, **named: P.kwargs) -> T:
        return await async_bridge.in_thread(partial(method, self._of, *arguments, **named))

    return call


class AsyncDict(_Awaited):
    """See `SharedDict`. A `copy` of that works in tasks as it is: reading it costs nothing."""

    get = _awaited(SharedDict.get)
    get_many = _awaited(SharedDict.get_many)
    entry = _awaited(SharedDict.entry)
    items = _awaited(SharedDict.items)
    set = _awaited(SharedDict.set)
    add = _awaited(SharedDict.add)
    update = _awaited(SharedDict.update)
    change = _awaited(SharedDict.change)
    count = _awaited(SharedDict.count)
    touch = _awaited(SharedDict.touch)
    delete = _awaited(SharedDict.delete)
    clear = _awaited(SharedDict.clear)
    copy = _awaited(SharedDict.copy)

    async def watch(
        self, prefix: str = "", *, since: int | None = None
    ) -> AsyncIterator[DictChange]:
        """Yield changes, as `SharedDict.watch` does."""
        changes = await async_bridge.in_thread(partial(self._of.watch, prefix, since=since))
        while True:
            yield await async_bridge.in_thread(partial(next, changes))


class AsyncCounter(_Awaited):
    """See `Counter`."""

    add = _awaited(Counter.add)
    get = _awaited(Counter.get)


class AsyncRateLimit(_Awaited):
    """See `RateLimit`."""

    hit = _awaited(RateLimit.hit)


class AsyncQueue(_Awaited):
    """See `Queue`."""

    put = _awaited(Queue.put)
    size = _awaited(Queue.__len__)

    def take(self, wait: float | None = None) -> AbstractAsyncContextManager[Work]:
        """Have the next item for `async with`, as `Queue.take` does for `with`."""
        return self._take(wait)

    @asynccontextmanager
    async def _take(self, wait: float | None) -> AsyncIterator[Work]:
        work = await async_bridge.take(partial(self._of.take, wait), Work.put_back)
        try:
            yield work
        except BaseException as error:
            await async_bridge.in_thread(partial(work.__exit__, type(error), error, None))
            raise
        await async_bridge.in_thread(work.done)


class AsyncShared:
    """What `Shared.aio` is: makes parts whose methods are awaited."""

    def __init__(self, shared: Any) -> None:
        self._shared = shared

    def dict(self, name: str, *, is_consistent: bool = True) -> AsyncDict:
        """Return a dict: see `Shared.dict`."""
        return AsyncDict(self._shared.dict(name, is_consistent=is_consistent))

    def counter(self, name: str) -> AsyncCounter:
        """Return a number that all hosts add to."""
        return AsyncCounter(self._shared.counter(name))

    def queue(self, name: str, *, lease: float | None = 60.0) -> AsyncQueue:
        """Return a queue: see `Shared.queue`."""
        return AsyncQueue(self._shared.queue(name, lease=lease))

    def rate_limit(self, name: str, most: int, *, per: float) -> AsyncRateLimit:
        """Return a limit of `most` hits in any `per` seconds."""
        return AsyncRateLimit(self._shared.rate_limit(name, most, per=per))
