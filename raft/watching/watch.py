"""`Watch`, which gives callers the results that a `Poller` keeps current."""

import inspect
import math
import os
import weakref
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple, cast

from raft.encoding.results import Raised, decode_answer
from raft.errors import RaftError, ResultTimeoutError, copy_error
from raft.types import check_type
from raft.watching.poller import (
    APPLIED_INDEX,
    CONFIRM_TIMEOUT,
    ConfirmTimeout,
    Poller,
    Result,
    Source,
    Subject,
    Waiter,
)

_pollers = weakref.WeakValueDictionary[object, Poller]()  # by source, process and test


class Adapter:
    """Fits a question and its results to the active release. This base class changes neither."""

    about_release: bytes | None = None

    def __init__(self, question: bytes) -> None:
        self.question = question

    def fit(self, release: bytes) -> bytes | RaftError:
        """Return the question for a release, or the error to raise if no switch comes in time."""
        return self.question

    def declarations(self, release: bytes) -> object:
        """Return the part of a release's description that changes only with its code."""
        return release

    def decode(self, result: Result) -> Any:
        """Return the value of a result, or raise the query's exception."""
        value = decode_answer(result.data)
        if isinstance(value, Raised):
            raise value.error
        return value


class _Found[T](NamedTuple):
    result: Result
    value: T

    def has(self, result: Result) -> bool:
        """Return True if `result` only confirms this one, so that it need not be decoded."""
        return result.data is self.result.data and result.release is self.result.release


class _Goal(NamedTuple):
    """A wait ends with a result that meets the condition and is new, or else at the timeout."""

    condition: Callable[[Any], object] = lambda _: True
    timeout: float | None = None
    last_digest: bytes = b""
    counts_earlier_waits: bool = False  # if so, all callers together wait once for one cause


class Watch[T]:
    """Follows the result of a query. Get one from `watch` of a node, a client or a `@query`.

    `for` and `async for` yield the current result, and then each different one. Every step is a
    linearizable read, and skips the results that were replaced meanwhile. If the query raises, so
    does the watch.

    A call that waits raises `ResultTimeoutError` once no leader has confirmed the result for ten
    seconds. The watch stays usable. It connects on first use, works in any thread and after a fork,
    and ends when it is garbage collected. A pause of its own process does not count toward the ten
    seconds. Closing the client makes it raise at once. Under uWSGI, a watch needs the same settings
    as a client: see docs/servers.md.

    Results never go back in time, even in a failover. A restored backup arrives as an ordinary
    change. A node watches at most 10,000 distinct questions, and further ones raise
    `NotAppliedError`. All questions of one client together must fit in `max_command_bytes`.
    """

    def __init__(self, source: Source, question: bytes | None) -> None:
        if question is not None:
            check_type("question", question, bytes)
        self._source, self._now = source, source.runtime.elapsed
        self._pollers: dict[object, Poller] = {}
        self._cached: _Found[T] | None = None  # by `get`
        self._use(Adapter(APPLIED_INDEX if question is None else question))

    def _use(self, adapter: Adapter) -> None:
        self._adapter, self._subject = adapter, Subject(adapter.question, adapter.about_release)

    def get(self, max_age: float = 10.0) -> T:
        """Return the result from memory. It has every write that is older than `max_age` seconds.

        The first call waits, and so does one that finds an older result. Once this process has
        been without a leader for ten seconds, or without the release that the query needs, such
        calls raise at once until that changes. Pass `math.inf` to keep serving through an outage.
        All callers get the same object, so do not change it.

        A worker that starts during an outage has no result yet, and can fall back to a query with
        `is_consistent=False`. A script that must wait longer repeats `wait_for(lambda _: True)`.
        With a test's fresh node, the result always has the test's own writes.
        """
        if isinstance(cast(object, max_age), str):
            raise TypeError(f"max_age must be seconds. For a key, write `get()[{max_age!r}]`")
        poller, subject, found = self._poller(), self._subject, self._cached
        result = poller.results.get(subject)
        # A test must see its own writes.
        if result is not None and poller.test_node is None:
            age = self._now() - result.sent_at
            # The first call asks the node, unless it accepts any age.
            if age < max_age and (found or max_age == math.inf):
                if found and found.has(result):
                    return found.value
                if self._adapter.fit(result.release) == subject.question:
                    self._subscribe(poller, subject)
                    found = self._cached = _Found(result, self._adapter.decode(result))
                    return found.value
        found = self._cached = self._wait(_Goal(counts_earlier_waits=True))
        return found.value

    def wait_for(self, condition: Callable[[T], object], timeout: float | None = None) -> T:
        """Return the result once `condition(result)` is true, or else after `timeout` seconds.

        In both cases it reflects every write that was acknowledged before this call. So without a
        leader, the call may outlast `timeout`.
        """
        return self._wait(_Goal(condition, timeout)).value

    async def wait_for_async(
        self, condition: Callable[[T], object], timeout: float | None = None
    ) -> T:
        """Like `wait_for`, but for asyncio. It uses no thread of its own, and can be cancelled."""
        return (await self._wait_async(_Goal(condition, timeout))).value

    def __iter__(self) -> Iterator[T]:
        return _Changes(self)

    def __aiter__(self) -> AsyncIterator[T]:
        return _Changes(self)

    def _poller(self) -> Poller:
        """Return the poller to use now. A forked child and a test's node each need their own."""
        test_node = self._source.test_node()
        scope, own = (os.getpid(), test_node), self._pollers
        if scope not in own:
            key = self._source.start_poll, scope
            own.setdefault(scope, _pollers.setdefault(key, Poller(self._source, test_node)))
        return own[scope]

    def _subscribe(self, poller: Poller, subject: Subject) -> None:
        """Make the poller keep a result current for as long as this watch exists."""
        subscriptions = poller.subscriptions
        subscriptions[weakref.ref(self, subscriptions.pop)] = subject

    def _wait(self, goal: _Goal) -> _Found[T]:
        wakeup = self._source.runtime.gate()
        with closing(self._steps(goal, wakeup.open)) as steps:
            while not isinstance(step := next(steps), _Found):
                wakeup.wait(step)
            return step

    async def _wait_async(self, goal: _Goal) -> _Found[T]:
        import asyncio  # it is slow to import, and most programs do not need it

        loop, wakeup = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(wakeup.set)

        with closing(self._steps(goal, wake)) as steps:
            while not isinstance(step := next(steps), _Found):
                timer = loop.call_later(step, wakeup.set)
                try:
                    await wakeup.wait()
                except asyncio.CancelledError:
                    if self._cached is None:  # or else `get` still needs it
                        self._poller().subscriptions.pop(weakref.ref(self), None)
                    raise
                finally:
                    timer.cancel()
                wakeup.clear()
            return step

    def _steps(self, goal: _Goal, wake: Callable[[], None]) -> Generator[float | _Found[T]]:
        """Yield the seconds for which to wait for `wake`, and finally the outcome."""
        if inspect.iscoroutinefunction(goal.condition):
            raise TypeError("a condition must be a plain function, not an `async def`")
        self._source.before_waiting()
        until = math.inf if goal.timeout is None else self._now() + goal.timeout
        while True:
            poller, waiter = self._poller(), Waiter(self._subject, wake)
            self._subscribe(poller, waiter.subject)
            try:
                poller.waiters[waiter] = None
                yield from self._follow(poller, waiter, goal, until)
            finally:
                poller.waiters.pop(waiter, None)

    def _follow(
        self, poller: Poller, waiter: Waiter, goal: _Goal, until: float
    ) -> Iterator[float | _Found[T]]:
        """Yield the steps of a wait. Return if it needs another poller or subject."""
        first_poll, timeout = poller.confirm(waiter), ConfirmTimeout(self._now())
        found: _Found[T] | None = None
        gap: RaftError | None = None
        while poller is self._poller():
            result = poller.results.get(waiter.subject)
            if result is not None and result.poll < first_poll:
                result = None  # it may lack writes from before this call
            if result is not None and not waiter.has_seen(result):
                waiter.seen, found, gap = result, None, None
                question = self._adapter.fit(result.release)
                if isinstance(question, RaftError):
                    gap = question
                    declared = self._adapter.declarations(result.release)
                    if poller.lacking_release[0] != declared:
                        poller.lacking_release = declared, self._now()
                elif question != waiter.subject.question:
                    self._subject = waiter.subject._replace(question=question)
                    return
                elif result.digest != goal.last_digest:
                    found = _Found(result, self._adapter.decode(result))
                    if goal.condition(found.value):
                        yield found
                continue  # a poll may have ended before `seen` was set, or during the condition
            if result is not None and gap is None and result.sent_at > timeout.since:
                timeout = ConfirmTimeout(result.sent_at)
            if (failure := poller.failure) is not None and failure[0] >= first_poll:
                raise copy_error(failure[1])
            now = self._now()
            if found and now >= until:
                yield found
            left = min(timeout.remaining(now), until - now if found or gap else math.inf)
            yield _next_sleep(poller, goal, gap, now, left)


def _next_sleep(
    poller: Poller, goal: _Goal, gap: RaftError | None, now: float, left: float
) -> float:
    """Return how long a caller may wait, which is at most `left`, or raise its error."""
    if goal.counts_earlier_waits:
        since = min(poller.failing_since, poller.lacking_release[1] if gap else math.inf)
        left = min(left, since + CONFIRM_TIMEOUT - now)
    if left > 0.0:
        return left
    if goal.counts_earlier_waits:
        poller.keep_until = now + CONFIRM_TIMEOUT
    raise gap or _unconfirmed_error(poller)


class _Changes[T](Iterator[T], AsyncIterator[T]):
    """Iterates over a watch. A generator would end silently after an error or a cancellation."""

    def __init__(self, watch: Watch[T]) -> None:
        self._watch, self._goal = watch, _Goal()

    def __next__(self) -> T:
        return self._advance(self._watch._wait(self._goal))

    async def __anext__(self) -> T:
        return self._advance(await self._watch._wait_async(self._goal))

    def _advance(self, found: _Found[T]) -> T:
        self._goal = _Goal(last_digest=found.result.digest)
        return found.value


def _unconfirmed_error(poller: Poller) -> ResultTimeoutError:
    reason = poller.problem or "the node is busy, or the watched queries are too slow"
    error = ResultTimeoutError(f"the watched result may be outdated: {reason}. See `raft doctor`")
    error.is_read = True
    return error
