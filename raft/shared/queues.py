"""Queues whose items one process has at a time, and rate limits."""

from __future__ import annotations

from collections.abc import Callable
from math import inf, isfinite
from numbers import Real

from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.runtime import THREADS
from raft.shared.client.connection import Parts
from raft.shared.client.lease import Hold
from raft.shared.client.validation import (
    Value,
    check_delay,
    check_seconds,
    fit_key,
    pack,
    part_of,
    unpack,
)
from raft.shared.fsm.commands import DeleteKeys, Enqueue, HitMovingWindow, SetTTL

_log = get_logger(__name__)

_PAUSE, _LONGEST_PAUSE = 0.5, 300.0  # seconds, from the second try that fails; doubled with each
_EARLY_LIMITS = "rate/limits"  # where 8be7f14 has kept hits, by the name of the limit alone


class Queue:
    """A first-in, first-out queue that all hosts share. `Shared.queue` creates one."""

    def __init__(self, parts: Parts, name: str, lease: float | None) -> None:
        self._parts = parts
        self._part = part_of("queue", name)
        self._lease = None if lease is None else check_seconds("lease", lease)

    def put(self, value: Value) -> int:
        """Add an item, and return its number. Later items have higher numbers."""
        return self._parts.do(Enqueue(self._part, pack(value)))

    def take(self, wait: float | None = None, is_over: Callable[[], bool] = lambda: False) -> Work:
        """Return the next item, for `with`; `TimeoutError` if none comes in `wait` seconds.

        Another worker gets the item if its lease expires or this process dies. After an exception
        in the block, the item is retried at once. Further retries are delayed more and more, so
        that a bad item does not block the queue.
        """
        until = THREADS.elapsed() + (inf if wait is None else wait)
        found = self._parts.take(self._part, self._lease, 0, until, is_over)
        if found is None:
            raise TimeoutError(f"{self._part} had nothing to take for {wait or 0:g} s")
        return Work(self._parts, Hold(self._parts, self._part, self._lease or inf, found))

    def __len__(self) -> int:
        """Return how many items there are, those that are taken included."""
        try:
            return int(self._parts.ask("size", self._part))
        except ValueError:  # the node is of 8be7f14
            return int(self._parts.ask("sizes")["keys"].get(self._part, 0))


class LeaseLostError(RaftError):
    """An item's lease has expired, so another process may work on that item, too."""


class Work:
    """One item of a queue. Leaving the block removes it, or puts it back after an exception."""

    value: Value
    """What was put into the queue."""
    tries: int
    """How often the item has been taken, including this time."""

    def __init__(self, parts: Parts, hold: Hold) -> None:
        self._parts = parts
        self._hold = hold
        self._is_put_back = False  # by a call of `put_back`, which a block's end must not undo
        self._is_done = False
        self.value = unpack(hold.part, hold.value)
        self.tries = int(hold.tries)

    def done(self) -> None:
        """Remove the item; `LeaseLostError` if another worker has taken it, or it is gone.

        After a `NotAppliedError` the item is still yours: call `done` again, or `put_back`.
        """
        hold = self._hold
        if self._is_done:
            raise LeaseLostError("the item was already removed by an earlier call of done()")
        if self._is_put_back:
            raise LeaseLostError("the item was put back: others may work on it")
        is_removed = self._parts.do(DeleteKeys(hold.part, [hold.key], hold.token))
        hold.end()
        if not is_removed:
            raise LeaseLostError("the item took longer than its lease: others may work on it, too")
        self._is_done = True

    def put_back(self, delay: float = 0.0) -> None:
        """Return the item to the queue, optionally after a delay in seconds."""
        is_number = issubclass(type(delay), Real) and isfinite(delay)
        seconds = float(delay) if is_number else check_delay("delay", delay)
        self._is_put_back = True
        self._release(seconds)

    def _release(self, delay: float = 0.0) -> None:
        hold = self._hold
        if delay <= 0.0:
            hold.give_back()
        elif hold.end():
            try:
                self._parts.do(SetTTL(hold.part, hold.key, hold.token, delay))
            except (RaftError, TimeoutError) as error:
                _log.warning("an item comes back when its lease expires cause=%s", error)

    def __enter__(self) -> Work:
        self._hold.adopt()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is None:
            if self._hold.is_inherited():
                raise LeaseLostError("this block began before a fork: the parent has the item")
            self.done()
        elif self.tries == 1:
            self._release()
        else:
            self._release(min(_LONGEST_PAUSE, _PAUSE * 2 ** min(self.tries - 2, 20)))


class RateLimit:
    """A sliding-window limit across all hosts. `Shared.rate_limit` creates one."""

    def __init__(self, parts: Parts, name: object, most: int, per: float) -> None:
        if type(most) is not int or not 0 < most <= 100_000:
            raise InvalidConfigError(f"a rate limit is 1 to 100,000 hits, not {most!r}")
        if name is None:
            raise ValueError("the name of a rate limit is None: give it a string")
        self._parts = parts
        self._name, self._most, self._per = name, most, check_seconds("per", per)
        # Visitors may type a part of the name. Another `most` or `per` is another limit.
        self._key = fit_key(f"{name}/{most}/{self._per:g}")

    def hit(self) -> float:
        """Count a request and return 0.0 if it is allowed; else return the seconds to wait."""
        early = self._early_hits()
        if len(early) >= self._most:
            return early[-self._most]
        room = self._most - len(early)
        wait = self._parts.do(HitMovingWindow("rate/shared", self._key, room, self._per, 1))
        return float(min([wait, *early]))

    def _early_hits(self) -> list[float]:
        """Return for how many seconds each hit counts yet that 8be7f14 has kept, oldest first."""
        if self._parts.is_abandoned(_EARLY_LIMITS):
            return []
        name = self._name if isinstance(self._name, bytes) else fit_key(f"{self._name}")
        row = self._parts.ask("get", _EARLY_LIMITS, [name], is_consistent=False).get(name)
        times = unpack(self._key, row[0]) if row else None
        if not isinstance(times, list):  # the package `limits` has its counters there
            return []
        return [left for at in times if (left := row[2] - (times[-1] - at) / 1e9) > 0.0]
