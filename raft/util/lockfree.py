"""Waiting for room or for news without a lock, so that a signal handler may call what waits.

A handler runs on the program's first thread, in the midst of whatever that does. If it were in the
midst of holding a lock, a handler that calls the node again would wait for its own thread, and so
would every thread of the node that takes the lock. So what the program's threads call does without:
it puts things into queues whose `append` and `pop` are one step, and looks once more afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Generic, TypeVar

from raft.runtime import Deadline, Gate, Runtime

T = TypeVar("T")


def take_out(queue: deque[T] | list[T]) -> list[T]:
    """Take everything out of a queue that others use, too; each item goes to one taker."""
    found: list[T] = []
    while queue:
        try:
            found.append(queue.pop())
        except IndexError:
            break  # somebody else had it first
    found.reverse()
    return found


class Chore(Generic[T]):
    """Work on what many threads bring, which one of them at a time does for all.

    No thread waits. If another one is at work, that one does the new items, too: it looks again
    before it ends. A signal handler may end the work by an exception after any call. So the lock is
    taken in one step with the note that it is ours, and who comes next goes on.
    """

    def __init__(self, runtime: Runtime, work: Callable[[deque[T]], None]) -> None:
        self.items: deque[T] = deque()
        self._lock = runtime.lock()  # held by who works; only ever tried
        self._work = work  # takes items out until there are none

    def do(self) -> None:
        """Work on all items, unless somebody does."""
        while self.items:
            got: list[bool] = []
            try:
                got.extend(map(self._lock.acquire, (False,)))
                if not got[0]:
                    return
                self._work(self.items)
            finally:
                if True in got:
                    self._lock.release()


class Waiters:
    """Those who wait for something, first come, first woken."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._gates: deque[Gate] = deque()

    def wait(self, is_blocked: Callable[[], bool], deadline: Deadline) -> bool:
        """Wait while it is so, until woken; False when the deadline has passed.

        The caller looks again afterwards: somebody else may have been faster.
        """
        gate = self._runtime.gate()
        is_woken = False
        try:
            self._gates.append(gate)
            # Looked at once more: who made it otherwise has perhaps not seen us yet.
            is_woken = not is_blocked() or gate.wait(deadline.remaining())
            return is_woken
        finally:
            try:
                self._gates.remove(gate)
            except ValueError:  # we were chosen
                if not is_woken:
                    self.wake()  # but leave: the next one's turn

    def wake(self, count: int = 1) -> None:
        """Have the first ones look again."""
        while count > 0 and self._gates:  # mostly nobody waits, and an exception takes its time
            count -= 1
            try:
                self._gates.popleft().open()
            except IndexError:
                return

    def wake_all(self) -> None:
        """Have all look again."""
        if self._gates:
            for gate in take_out(self._gates):
                gate.open()


class Place:
    """Where a thread waits until a `Relay` wakes it."""

    __slots__ = ("gate", "wakes_next")

    def __init__(self, gate: Gate, *, wakes_next: bool = True) -> None:
        self.gate = gate
        self.wakes_next = wakes_next


class Relay:
    """Wakes threads one after the other: each wakes the next, and then goes on.

    Python runs one thread at a time. Of threads that are woken all at once, each finds the
    interpreter taken, goes back to sleep, and has to be woken again.

    Who waits no longer, or may be in a signal handler, is not relied upon: the next one is woken
    together with it.
    """

    def __init__(self) -> None:
        self._places: deque[Place] = deque()
        self._is_held = False
        self._next: Place | None = None  # whose turn it was, when `is_stuck` looked last

    def open(self, place: Place) -> None:
        """Wake a thread when its turn comes: at once, but for those between `hold` and `start`."""
        self._places.append(place)
        if not self._is_held:
            self.pass_on()

    def leave(self, place: Place) -> None:
        """Wait no longer, woken or not: the next one's turn."""
        place.wakes_next = False
        if self._places:
            self.pass_on()

    def pass_on(self) -> None:
        """Wake the next."""
        while self._places:
            try:
                place = self._places.popleft()
            except IndexError:
                return  # somebody else had it first
            wakes_next = place.wakes_next  # before it is woken: then it leaves
            place.gate.open()
            if wakes_next:
                return

    # ---- the thread that answers ----

    def hold(self) -> None:
        """Wake nobody before `start`."""
        self._is_held = True

    def start(self) -> None:
        """Wake the first."""
        self._is_held = False
        self.pass_on()

    def is_under_way(self) -> bool:
        """Tell whether some are not woken yet."""
        return bool(self._places)

    def is_stuck(self) -> bool:
        """Tell whether the same thread is the next as when this was asked last."""
        try:
            before, self._next = self._next, self._places[0]
        except IndexError:
            return False
        return self._next is before

    def finish(self) -> None:
        """Wake all that are left: the thread whose turn it is may not get to run."""
        for place in take_out(self._places):
            place.gate.open()
