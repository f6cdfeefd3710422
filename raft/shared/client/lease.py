"""Client-side tracking and renewal of a lease on a lock slot or a queue item.

The holder counts a lease from the moment at which it sent the last successful request, on its own
clock and with a margin. So it gives the lease up before the cluster can grant it to anyone else.
The thread that reports the loss never waits for the node.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

from raft.client import RaftClient
from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, start_thread
from raft.shared.client.connection import Lease, SharedConnection
from raft.shared.fsm.commands import DelayItem, SetTTL

_log = get_logger(__name__)

_CLOCK_DRIFT = 0.02  # fraction by which the clocks of two hosts may differ in speed
# Seconds that are reserved for waking the thread that reports a loss; at most a tenth of the TTL.
_NOTIFICATION_MARGIN = 0.1
# Maximum seconds between two checks of a lease. A timed wait does not count the time for which the
# machine is suspended, but the lease does.
_MAX_CHECK_INTERVAL = 1.0
_MAX_RENEWAL_RETRY_DELAY = 1.0  # seconds; the delay is at most a tenth of the TTL


def acquire_held_lease(
    connection: SharedConnection,
    part: str,
    ttl: float | None,
    slots: int,
    deadline: float,
    is_cancelled: Callable[[], bool],
) -> HeldLease | None:
    """Acquire a lease like `SharedConnection.acquire_lease`, but never return an expired one.

    If the response arrives after the lease has expired, acquire again. The first such retry is
    made even after the deadline, so that `wait=0` survives one stall of the node.
    """
    may_retry = True
    while (lease := connection.acquire_lease(part, ttl, slots, deadline, is_cancelled)) is not None:
        hold = HeldLease(connection, part, ttl or inf, lease)
        if hold.is_held():
            return hold
        hold.release()  # the cluster's TTL may have started much later than the holder's
        if not may_retry and THREADS.elapsed() >= deadline:
            break
        may_retry = False
    return None


class HeldLease:
    """A lease on a lock slot or queue item, held until it is released or expires.

    The lease belongs to the process that acquired it. A forked child neither holds nor releases it.
    """

    def __init__(self, connection: SharedConnection, part: str, ttl: float, lease: Lease) -> None:
        """Track a lease that `SharedConnection.acquire_lease` has returned.

        The lease is not renewed until `start_renewal` is called.
        """
        self._connection = connection
        self.part = part
        self.ttl = ttl
        self._owner, self.token, self.key = lease.owner, lease.token, lease.key
        self.value, self.tries = lease.value, lease.tries
        self._trusted_seconds = (1 - _CLOCK_DRIFT) * ttl - min(_NOTIFICATION_MARGIN, ttl / 10)
        self.valid_until = lease.requested_at + self._trusted_seconds
        """The `THREADS.elapsed` time at which the holder gives the lease up, unless it renews."""
        self._renew_at = lease.requested_at + ttl / 3
        self._is_lost = False  # final, even if a renewal that was in flight succeeds
        self.handover_timeout = 0.0
        """Seconds to wait for another thread to release this lease, if its owner acquires again."""
        self._released = threading.Event()
        self._ended = threading.Event()  # set when the lease is released or known to be lost
        self._pid = os.getpid()
        if isinstance(connection._node, RaftClient):
            connection._node._sessions.track_lease(self)

    def is_held(self) -> bool:
        """Return True if this process certainly still holds the lease."""
        if THREADS.elapsed() >= self.valid_until:
            self._is_lost = True
        return not (self._is_lost or self._released.is_set() or self.is_inherited())

    def wait_until_released(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for a release; return True if the lease is not held."""
        return not self.is_held() or self._released.wait(timeout) or not self.is_held()

    def is_released(self) -> bool:
        """Return True if the owner has released the lease. Expiry does not count."""
        return self._released.is_set()

    def wait_for_release(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds until `is_released` is true, and return its value."""
        return self._released.wait(timeout)

    def is_inherited(self) -> bool:
        """Return True if this process is a forked child of the process that owns the lease."""
        return self._pid != os.getpid()

    def adopt(self) -> None:
        """Make this process the owner, as when a parent passes a queue item to a forked child."""
        self._pid = os.getpid()

    def start_renewal(self, on_lost: Callable[[], object]) -> None:
        """Renew the lease in the background until it is released or lost.

        `on_lost` is called on a thread of this lease, so it may block.
        """
        start_thread("raft-shared-lock", partial(self._watch, on_lost))

    def _watch(self, on_lost: Callable[[], object]) -> None:
        """Wait for the end of the lease, and report a loss. Never sends a request."""
        # Most locks are released before their first renewal, and need no second thread.
        if self._wait_while_held(self._renew_at):
            with suppress(RuntimeError):  # the system is out of threads, so the lease will expire
                THREADS.spawn("raft-shared-renew", self._renew)
            self._wait_while_held(inf)
        self._ended.set()
        if not self._released.is_set():
            on_lost()

    def _wait_while_held(self, until: float) -> bool:
        """Return True at the `THREADS.elapsed` time `until`, or False once the lease has ended."""
        while self.is_held():
            if (now := THREADS.elapsed()) >= until:
                return True
            self._ended.wait(min(until - now, self.valid_until - now, _MAX_CHECK_INTERVAL))
        return False

    def _renew(self) -> None:
        renewal = SetTTL(self.part, self.key, self.token, self.ttl)
        while self._wait_while_held(self._renew_at):
            sent_at = THREADS.elapsed()
            try:
                is_renewed = self._connection.apply(renewal, within=self.valid_until - sent_at)
            except (RaftError, TimeoutError) as error:
                _log.warning(
                    "failed to renew lease, retrying until it expires part=%s cause=%s",
                    self.part,
                    error,
                )
                if self._connection.is_permanent_error(error):
                    return
                self._renew_at = THREADS.elapsed() + min(self.ttl / 10, _MAX_RENEWAL_RETRY_DELAY)
                continue
            if not is_renewed:
                self.valid_until = 0.0
                self._ended.set()
            elif self.is_held():
                self.valid_until = sent_at + self._trusted_seconds
                self._renew_at = sent_at + self.ttl / 3

    def mark_released(self) -> bool:
        """Mark the lease as released locally, which also stops its renewal.

        Return True if the caller should release it in the cluster, too. That is the case only on
        the first call, and only in the owning process.
        """
        is_first = not self._released.is_set()
        self._released.set()
        self._ended.set()
        return is_first and not self.is_inherited()

    def release(self) -> None:
        """Release this lease, so that others can acquire it."""
        if self.mark_released():
            self._connection.release_leases(self._owner, self.part)

    def release_after(self, delay: float) -> None:
        """Give up a queue item, and let the cluster redeliver it after `delay` seconds.

        An item whose lease has expired is redelivered at once instead.
        """
        if not self.is_held():
            self.release()
        elif self.mark_released():
            self._connection.require_version_4()
            self._connection.apply(DelayItem(self.part, self.key, self.token, float(delay)))
