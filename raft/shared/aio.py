"""Asyncio wrappers for the shared primitives, which run the blocking calls in threads.

For example:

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


class _AsyncWrapper:
    """Base class of the async wrappers. Cancelling a call does not undo the operation."""

    def __init__(self, of: Any) -> None:
        self._wrapped = of


def _make_async(
    method: Callable[Concatenate[S, P], T],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    @wraps(method)
    async def call(self: _AsyncWrapper, /, *arguments: P.args, **named: P.kwargs) -> T:
        return await async_bridge.in_thread(partial(method, self._wrapped, *arguments, **named))

    return call


class AsyncDict(_AsyncWrapper):
    """Async version of `SharedDict`. The result of `copy` is local, so read it without `await`."""

    get = _make_async(SharedDict.get)
    get_many = _make_async(SharedDict.get_many)
    entry = _make_async(SharedDict.entry)
    items = _make_async(SharedDict.items)
    set = _make_async(SharedDict.set)
    add = _make_async(SharedDict.add)
    update = _make_async(SharedDict.update)
    change = _make_async(SharedDict.change)
    count = _make_async(SharedDict.count)
    touch = _make_async(SharedDict.touch)
    delete = _make_async(SharedDict.delete)
    clear = _make_async(SharedDict.clear)
    copy = _make_async(SharedDict.copy)

    async def watch(
        self, prefix: str = "", *, since: int | None = None
    ) -> AsyncIterator[DictChange]:
        """Yield changes, as `SharedDict.watch` does."""
        changes = await async_bridge.in_thread(partial(self._wrapped.watch, prefix, since=since))
        while True:
            yield await async_bridge.in_thread(partial(next, changes))


class AsyncCounter(_AsyncWrapper):
    """Async version of `Counter`."""

    add = _make_async(Counter.add)
    get = _make_async(Counter.get)


class AsyncRateLimit(_AsyncWrapper):
    """Async version of `RateLimit`."""

    hit = _make_async(RateLimit.hit)


class AsyncQueue(_AsyncWrapper):
    """Async version of `Queue`."""

    put = _make_async(Queue.put)
    size = _make_async(Queue.__len__)

    def take(self, wait: float | None = None) -> AbstractAsyncContextManager[Work]:
        """Lease the next item in an `async with` block, as `Queue.take` does for `with`."""
        return self._take(wait)

    @asynccontextmanager
    async def _take(self, wait: float | None) -> AsyncIterator[Work]:
        work = await async_bridge.acquire_in_thread(
            partial(self._wrapped.take, wait), Work.put_back
        )
        try:
            yield work
        except BaseException as error:
            await async_bridge.in_thread(partial(work.__exit__, type(error), error, None))
            raise
        await async_bridge.in_thread(work.done)


class AsyncShared:
    """Factory for the async versions of the shared primitives, returned by `Shared.aio`."""

    def __init__(self, shared: Any) -> None:
        self._shared = shared

    def dict(self, name: str, *, is_consistent: bool = True) -> AsyncDict:
        """Return the shared dict called `name`. See `Shared.dict`."""
        return AsyncDict(self._shared.dict(name, is_consistent=is_consistent))

    def counter(self, name: str) -> AsyncCounter:
        """Return the cluster-wide atomic counter called `name`."""
        return AsyncCounter(self._shared.counter(name))

    def queue(self, name: str, *, lease: float | None = 60.0) -> AsyncQueue:
        """Return the work queue called `name`. See `Shared.queue`."""
        return AsyncQueue(self._shared.queue(name, lease=lease))

    def rate_limit(self, name: str, most: int, *, per: float) -> AsyncRateLimit:
        """Return a rate limiter that allows `most` hits in any window of `per` seconds."""
        return AsyncRateLimit(self._shared.rate_limit(name, most, per=per))
