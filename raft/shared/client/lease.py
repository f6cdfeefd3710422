"""Client-side tracking and renewal of a lease on a lock slot or a queue item."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import partial

from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, start_thread
from raft.shared.client.connection import Lease, SharedConnection
from raft.shared.fsm.commands import SetTTL

_log = get_logger(__name__)

_TTL_SAFETY_FACTOR = (
    0.98  # Fraction of the TTL for which the client trusts a lease. Allows for 2 % clock drift.
)


class HeldLease:
    """A lease on a lock slot or queue item, held until it is released or expires.

    The lease belongs to the process that acquired it. A forked child neither holds nor releases it.
    """

    def __init__(self, parts: SharedConnection, part: str, ttl: float, lease: Lease) -> None:
        """Track a lease that `SharedConnection.acquire_lease` has returned.

        The lease is not renewed until `start_renewal` is called.
        """
        self._parts = parts
        self.part = part
        self.ttl = ttl
        self._owner, self.token, self.key = lease.owner, lease.token, lease.key
        self.value, self.tries = lease.value, lease.tries
        # The earliest possible expiry.
        self.valid_until = lease.requested_at + _TTL_SAFETY_FACTOR * ttl
        self.companion: HeldLease | None = None
        """A second lease that is acquired and released together with this one."""
        self.handover_timeout = 0.0
        """Seconds to wait for another thread to release this lease, if its owner acquires again."""
        self._released = threading.Event()
        self._pid = os.getpid()

    def is_held(self) -> bool:
        """Return True if this process certainly still holds the lease."""
        if self._released.is_set() or self.is_inherited() or THREADS.elapsed() >= self.valid_until:
            return False
        return self.companion is None or self.companion.is_held()

    def wait_until_released(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for a release; return True if the lease is not held."""
        return not self.is_held() or self._released.wait(timeout) or not self.is_held()

    def is_released(self) -> bool:
        """Return True if the owner has released the lease. Expiry does not count."""
        return self._released.is_set()

    def is_inherited(self) -> bool:
        """Return True if this process is a forked child of the process that owns the lease."""
        return self._pid != os.getpid()

    def adopt(self) -> None:
        """Make this process the owner, as when a parent passes a queue item to a forked child."""
        self._pid = os.getpid()

    def start_renewal(self, on_lost: Callable[[], object]) -> None:
        """Start a thread that renews the lease until it is released.

        The thread calls `on_lost` if the lease is lost.
        """
        start_thread("raft-shared-lock", partial(self._renew, on_lost))

    def _renew(self, on_lost: Callable[[], object]) -> None:
        while not self._released.wait(
            max(0.0, min(self.ttl / 3, self.valid_until - THREADS.elapsed()))
        ):
            requested_at = THREADS.elapsed()
            if requested_at < self.valid_until:
                renewal = SetTTL(self.part, self.key, self.token, self.ttl)
                try:
                    is_renewed = self._parts.apply(renewal, within=self.valid_until - requested_at)
                    self.valid_until = (
                        requested_at + _TTL_SAFETY_FACTOR * self.ttl if is_renewed else 0.0
                    )
                except (RaftError, TimeoutError) as error:
                    _log.warning(
                        "failed to renew lease, retrying until it expires part=%s cause=%s",
                        self.part,
                        error,
                    )
            if not self._released.is_set() and not self.is_held():
                on_lost()
                return

    def mark_released(self) -> bool:
        """Mark the lease as released locally, which also stops its renewal.

        Return True if the caller should release it in the cluster, too. That is the case only on
        the first call, and only in the owning process.
        """
        is_first = not self._released.is_set()
        self._released.set()
        return is_first and not self.is_inherited()

    def release(self) -> None:
        """Release this lease and its companion lease, if any, so that others can acquire them."""
        if self.mark_released():
            self._parts.release_leases(self._owner, self.part)
        if self.companion is not None:
            self.companion.release()
