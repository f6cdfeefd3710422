"""Waits for the results of any number of runs, on behalf of asyncio tasks, with one thread.

The thread alternates between reading the results and one long poll that ends when any of the runs
does. A long poll for each run would exceed a client's limit on requests in flight.
"""

import asyncio
import threading
import time
from contextlib import suppress
from functools import partial
from math import inf

from raft.errors import copy_error
from raft.runtime import start_thread
from raft.shared.client.cancellation import Cancellation, QueryCancelled
from raft.shared.client.connection import SharedConnection
from raft.shared.durable.results import is_success

POLLER_THREAD_NAME = "raft-shared-results"
_POLL_TIMEOUT = 60.0  # maximum seconds that one long poll may last
# Seconds to pause per awaited run after each round. A round's cost on the node grows with the
# number of runs, so this bounds the share of the node's time that a process takes.
_PAUSE_PER_RUN = 20e-6


class _Waiter:
    """One task's wait for one run."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.loop = asyncio.get_running_loop()
        self.future: asyncio.Future[bytes | None] = self.loop.create_future()
        # Even a timeout of zero gets one read. Each side sets its flag before it reads the other.
        self.was_read = False
        self.is_overdue = False

    def expire(self) -> None:
        """End the wait, or else let the first read end it. Runs on the event loop."""
        self.is_overdue = True
        if self.was_read:
            self.complete(None)

    def complete(self, outcome: bytes | BaseException | None) -> None:
        """Wake the task. Runs on the event loop."""
        if self.future.done():
            return
        if isinstance(outcome, BaseException):
            self.future.set_exception(outcome)
        else:
            self.future.set_result(outcome)


class ResultPoller:
    """Serves the waits of one connection, from any event loop. It has a thread while tasks wait."""

    def __init__(self, connection: SharedConnection) -> None:
        self._connection = connection
        self._lock = threading.RLock()  # the garbage collector may end a wait on any thread
        self._waiters: dict[_Waiter, None] = {}
        self._has_thread = False
        self._long_poll = Cancellation(lambda: False)  # of the current round

    async def wait(self, number: int, timeout: float) -> bytes | None:
        """Return a run's encoded result, `b""` if the run is unknown, or None after `timeout`."""
        waiter = _Waiter(number)
        timer = None if timeout == inf else waiter.loop.call_later(timeout, waiter.expire)
        try:
            with self._lock:
                self._waiters[waiter] = None
                self._long_poll.cancel()
                if not self._has_thread:
                    start_thread(POLLER_THREAD_NAME, self._run)
                    self._has_thread = True
            return await waiter.future
        finally:
            if timer is not None:
                timer.cancel()
            with self._lock:
                self._waiters.pop(waiter, None)
                if not self._waiters:
                    self._long_poll.cancel()

    # ---- on the thread ----

    def _run(self) -> None:
        is_notified = False
        while waiters := self._begin_round():
            # Only the long poll is interrupted by new waiters, which would otherwise starve reads.
            reads = Cancellation(self._is_abandoned)
            try:
                reads.run(partial(self._read, waiters, is_notified=is_notified))
                is_notified = True  # also if interrupted, because new waiters ask the leader anyway
                time.sleep(_PAUSE_PER_RUN * len(waiters))
                is_notified = self._long_poll.run(partial(self._wait_for_any, waiters))
            except QueryCancelled:
                pass
            except Exception as error:  # noqa: BLE001 - raised in the waiting tasks
                for waiter in waiters:
                    self._finish(waiter, copy_error(error))

    def _begin_round(self) -> list[_Waiter]:
        """Return the current waiters. If there are none, the thread must end."""
        with self._lock:
            waiters = [each for each in self._waiters.copy() if not each.loop.is_closed()]
            self._waiters = dict.fromkeys(waiters)
            self._has_thread = bool(waiters)
            self._long_poll = Cancellation(self._is_abandoned)
        return waiters

    def _is_abandoned(self) -> bool:
        return all(each.loop.is_closed() for each in self._waiters.copy())

    def _read(self, waiters: list[_Waiter], *, is_notified: bool) -> None:
        """Complete the waits that are over.

        A waiter's first read asks the leader, because the run may be new or just repeated. So does
        a read after a long poll that brought no news, because the node may be cut off. Otherwise
        the node's own state is read, but only its successes count: it may be replaying its log.
        """
        is_local = is_notified and all(each.was_read for each in waiters)
        numbers = list({each.number for each in waiters})
        results = self._query(numbers, is_consistent=not is_local)
        if is_local and not all(each is None or is_success(each) for each in results.values()):
            results = self._query(numbers, is_consistent=True)
        for waiter in waiters:
            if waiter.number in results:  # else the response was full
                waiter.was_read = True
                if (packed := results[waiter.number]) is not None or waiter.is_overdue:
                    self._finish(waiter, packed)

    def _query(self, numbers: list[int], *, is_consistent: bool) -> dict[int, bytes | None]:
        return dict(self._connection.query_runs("results", numbers, is_consistent=is_consistent))

    def _wait_for_any(self, waiters: list[_Waiter]) -> bool:
        """Block until one of the runs may have ended. Return False if the node did not say so."""
        if not (numbers := list({each.number for each in waiters if each in self._waiters})):
            return True
        news = self._connection.long_poll(_POLL_TIMEOUT, "ends", numbers, is_consistent=False)
        return news is not None

    def _finish(self, waiter: _Waiter, outcome: bytes | BaseException | None) -> None:
        with self._lock:
            self._waiters.pop(waiter, None)
        with suppress(RuntimeError):  # the event loop is closed
            waiter.loop.call_soon_threadsafe(waiter.complete, outcome)
