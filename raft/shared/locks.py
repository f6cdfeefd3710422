"""Distributed locks and semaphores.

A lock is a lease with a TTL, which a background thread renews. If the owner's process is paused for
longer than the TTL, the lease expires and another process can acquire the lock. A paused process
cannot be notified, so the owner treats the lock as lost, by its own clock, slightly before the
cluster can grant it to anyone else.

This module is the client side. The state machine grants a lock in `Items.acquire_lease` and expires
it in `Items.expire_keys`, both in `raft/shared/fsm/keyspace.py`. The renewal thread is in
`raft/shared/client/lease.py`.
"""

from __future__ import annotations

import dis
import inspect
import sys
import weakref
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from copy import copy
from math import inf
from types import CodeType, FrameType
from typing import NamedTuple, Self

from raft.errors import InvalidConfigError, NotAppliedError, RaftError
from raft.runtime import THREADS
from raft.shared.client import async_bridge
from raft.shared.client.connection import Parts
from raft.shared.client.lease import Hold
from raft.shared.client.validation import check_seconds, part_of

# Seconds that a thread waits for a lock that it already holds, in case another thread releases it,
# before reporting a self-deadlock.
_HANDOVER_TIMEOUT = 15.0
_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class LockTakenError(NotAppliedError, TimeoutError):
    """The lock did not become free within `wait` seconds."""


class LockLostError(RaftError):
    """The lock has expired, so another process may hold it now."""


class _Use(NamedTuple):
    """A `with` block on a lock that has been entered but not yet exited."""

    who: object  # the thread or task that entered the block
    hold: Hold
    scope: object  # the generator or exit stack that entered the block; see `_scope_of`


class Lock:
    """A lock or a semaphore, for `with` or `async with`. `Shared.lock` creates one.

    Any number of threads and tasks may share one object, and each waits for its turn. The lock is
    not reentrant. `token` and `check` refer to the caller's own block. Outside a block, they refer
    to the latest one. `with lock as held` yields a separate object that stays tied to that block,
    so a thread that is given `held` never sees the token of a later owner.
    """

    ttl: float
    """Seconds after which the lock expires unless it is renewed."""

    def __init__(
        self,
        parts: Parts,
        name: str,
        most: int,
        ttl: float,
        wait: float | None,
        on_lost: Callable[[], object] = lambda: None,
        kind: str = "lock",
    ) -> None:
        if type(most) is not int or not 0 < most <= 10_000:
            raise InvalidConfigError(f"a semaphore must have 1 to 10,000 slots, not {most!r}")
        if check_seconds("ttl", ttl) < 1.0:
            raise InvalidConfigError(f"the ttl of a lock must be at least 1 second, not {ttl!r}")
        self.part = part_of("semaphore" if most > 1 else kind, name)
        self.ttl = ttl
        # In 0.0.3, a semaphore of size one was stored as the lock of the same name. Acquire that
        # lock as well, to exclude processes that still run that release.
        self._early = part_of("lock", name) if most == 1 and kind == "semaphore" else ""
        self._parts = parts
        self._most = most
        self._wait = wait
        self._on_lost = on_lost
        self._uses: list[_Use] = []
        # The lease of the most recently entered block, even after it has exited.
        self._latest: Hold | None = None

    # ---- acquiring without a `with` block ----

    def take(self, is_over: Callable[[], bool] = lambda: False) -> Hold:
        """Acquire the lock and return its lease. Raise `LockTakenError` after `wait` seconds."""
        until = THREADS.elapsed() + (inf if self._wait is None else self._wait)
        hold = self._take(self.part, until, is_over)
        if self._early:
            try:
                hold.also = self._take(self._early, until, is_over)
            except BaseException:
                hold.give_back()
                raise
        return hold

    def _take(self, part: str, until: float, is_over: Callable[[], bool]) -> Hold:
        while True:
            found = self._parts.take(part, self.ttl, self._most, until, is_over)
            if found is None:
                raise LockTakenError(f"could not acquire {part} within {self._wait or 0:g} s")
            hold = Hold(self._parts, part, self.ttl, found)
            if hold.is_held():  # if the response arrived after the lease expired, acquire again
                hold.keep(self._on_lost)
                return hold

    # ---- `with` blocks ----

    def __enter__(self) -> Self:
        """Block until the lock is acquired. Raise `LockTakenError` after `wait` seconds."""
        self._refuse_own()
        return self._begin(self.take(), sys._getframe(1))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        """Release the lock. Raise `LockLostError` if it expired, unless the block raised."""
        if hold := self._end(error, sys._getframe(1)):
            hold.give_back()

    async def __aenter__(self) -> Self:
        """Acquire the lock without blocking the event loop."""
        self._refuse_own()
        return self._begin(await async_bridge.take(self.take, Hold.give_back), sys._getframe(1))

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        """Release the lock like `__exit__`, without blocking the event loop."""
        if hold := self._end(error, sys._getframe(1)):
            await async_bridge.in_thread(hold.give_back)

    def _refuse_own(self) -> None:
        """Raise `LockTakenError` if the caller would wait forever for a lock that it holds."""
        if self._wait is None and self._waits_for_itself():
            raise LockTakenError(
                f"the caller already holds {self.part} and would wait for itself. If another thread"
                " will release the lock, pass wait=SECONDS"
            )

    def _waits_for_itself(self) -> bool:
        """Return True if the caller already holds every slot, so that acquiring would deadlock.

        If the caller may have handed the lock to another thread, first wait for that thread to
        release it.
        """
        who, blocks = async_bridge.who_runs(), self._parts.blocks
        own = blocks.get((who, self.part, "0"))
        if self._most == 1 and own is not None and own.part == self.part:
            is_reentry = any(use[:2] == (who, own) for use in tuple(self._uses))
            may_wait = not is_reentry and not async_bridge.runs_loop()
            if not own.wait_until_released(own.handover_timeout if may_wait else 0.0):
                return True
        # A dispatcher thread may acquire every slot of a semaphore and hand them to slow workers.
        # That is not a deadlock, so count only slots that cannot have been handed over.
        for part in filter(None, (self.part, self._early)):
            slots = (blocks.get((who, part, str(slot))) for slot in range(self._most))
            if all(hold and not hold.handover_timeout and hold.is_held() for hold in slots):
                return True
        return False

    def _begin(self, hold: Hold, caller: FrameType) -> Self:
        """Record that the caller entered a `with` block; return a lock object bound to it."""
        who = async_bridge.who_runs()
        if _may_hand_over(caller.f_code):
            hold.handover_timeout = _HANDOVER_TIMEOUT
        self._uses.append(_Use(who, hold, _scope_of(caller)))
        for each in filter(None, (hold, hold.also)):
            self._parts.blocks[who, each.part, each.key] = hold
        self._latest = hold
        use = copy(self)
        use._uses, use._latest = [_Use(None, hold, None)], hold
        return use

    def _end(self, error: object, caller: FrameType) -> Hold | None:
        """Record that the caller left its `with` block, and return the lease to release, if any.

        Raise `LockLostError` if the block no longer held the lock, unless that would mask `error`.
        """
        use = self._entered_in(_scope_of(caller)) or self._mine()
        if use is None:
            if error is None:
                raise LockLostError(f"{self.part} was not taken")
            return None
        self._uses.remove(use)
        who, hold, _ = use
        for each in filter(None, (hold, hold.also)):
            if self._parts.blocks.get((who, each.part, each.key)) is hold:
                del self._parts.blocks[who, each.part, each.key]
        if error is None and not hold.is_held():
            hold.give_back()
            raise self._lost()
        return hold

    def _entered_in(self, scope: object) -> _Use | None:
        """Return the most recent open block of a scope, which is the next one to exit there."""
        me = async_bridge.who_runs()
        for use in reversed(tuple(self._uses)):
            if use.scope == scope and (scope is not None or use.who == me):
                return use
        return None

    def _mine(self) -> _Use | None:
        me, uses = async_bridge.who_runs(), tuple(self._uses)
        own = tuple(use for use in uses if use.who == me)
        found = own or uses
        return found[-1] if found else None

    def _current(self) -> Hold | None:
        """Return the lease of the caller's `with` block, or else of the most recent block."""
        use = self._mine()
        return use.hold if use else self._latest

    # ---- inspecting the lock ----

    @property
    def token(self) -> int:
        """A fencing token, which is higher for each new owner of the lock.

        Pass it to the resource that the lock protects, and make that resource reject lower tokens.
        """
        hold = self._current()
        # A semaphore of size one also acquires the lock of the same name. Only that second lease's
        # token is guaranteed to exceed the tokens of the lock's earlier owners.
        return (hold.also or hold).token if hold else 0

    @property
    def until(self) -> float:
        """The earliest time at which the lock can expire, on the `THREADS.elapsed` clock."""
        hold = self._current()
        return hold.until if hold else 0.0

    def is_held(self) -> bool:
        """Return True if the lock is certainly still held."""
        use = self._mine()
        return use is not None and use.hold.is_held()

    def check(self) -> None:
        """Raise `LockLostError` unless the lock is certainly still held."""
        if self.is_held():
            return
        hold = self._current()
        if hold is None:
            raise LockLostError(f"{self.part} was not taken")
        if hold.has_ended():
            raise LockLostError(f"{self.part} was released: another owner may hold it now")
        raise self._lost()

    def _lost(self) -> LockLostError:
        return LockLostError(
            f"{self.part} may have another owner: it was not renewed for {self.ttl:g} s because"
            " this process or its node stalled, or it was acquired by a parent process"
        )


def _scope_of(caller: FrameType) -> object:
    """Identify the generator or exit stack that enters or exits a block; None for other callers.

    `__exit__` is not told which `with` block is exiting, and blocks in different generators or exit
    stacks may exit in any order. The result must not keep the scope alive, because
    garbage-collecting a generator is what exits its open blocks.
    """
    if caller.f_code.co_flags & _GENERATOR_FLAGS:
        return id(caller), caller.f_code
    if caller.f_globals.get("__name__") == "contextlib":
        stack = caller.f_locals.get("self")
        if isinstance(stack, ExitStack | AsyncExitStack):
            return weakref.ref(stack)
    return None


def _may_hand_over(caller: CodeType) -> bool:
    """Return True if a lock acquired by the code object `caller` may be released by another thread.

    That requires either an explicit call of `__enter__`, as in `ExitStack`, or a generator, which
    any thread can resume. A `with` block in a plain function always exits on its own thread. The
    result only affects how soon a self-deadlock is reported, never who gets the lock.
    """
    has_with = dis.opmap["WITH_EXCEPT_START"] in caller.co_code[::2]
    is_explicit = not has_with or not {"__enter__", "__aenter__"}.isdisjoint(caller.co_names)
    return is_explicit or bool(caller.co_flags & _GENERATOR_FLAGS)
