"""What somebody has taken for a while: a place of a lock, or an item of a queue."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from functools import partial

from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, start_thread
from raft.shared.client.connection import Lease, Parts
from raft.shared.fsm.commands import SetTTL

_log = get_logger(__name__)

_SURE = 0.98  # of the time to live: clocks may differ in speed by 2 %


class Hold:
    """What one use has, until it is given back or its time is over.

    It belongs to the process that took it: a forked child neither has it nor gives it back.
    """

    def __init__(self, parts: Parts, part: str, ttl: float, lease: Lease) -> None:
        """Note what `Parts.take` has found."""
        self._parts = parts
        self.part = part
        self.ttl = ttl
        self._owner, self.token, self.key = lease.owner, lease.token, lease.key
        self.value, self.tries = lease.value, lease.tries
        self.until = lease.requested_at + _SURE * ttl  # nobody else can have it before
        self.also: Hold | None = None
        """Something that is taken and given back together with this."""
        self.handover_timeout = 0.0
        """Seconds that the owner waits for another thread to release this, if it asks again."""
        self._left = threading.Event()
        self._pid = os.getpid()

    def is_held(self) -> bool:
        """Tell whether nobody else can have it now."""
        if self._left.is_set() or self.is_inherited() or THREADS.elapsed() >= self.until:
            return False
        return self.also is None or self.also.is_held()

    def wait_until_released(self, timeout: float) -> bool:
        """Return True if this is no longer held, after waiting for up to `timeout` seconds."""
        return not self.is_held() or self._left.wait(timeout) or not self.is_held()

    def has_ended(self) -> bool:
        """Return True if the owner has given this up."""
        return self._left.is_set()

    def is_inherited(self) -> bool:
        """Return True in a forked child of the process that this belongs to."""
        return self._pid != os.getpid()

    def adopt(self) -> None:
        """Make this process the owner, as when a parent passes a queue item to a forked child."""
        self._pid = os.getpid()

    def keep(self, on_lost: Callable[[], object]) -> None:
        """Have it live on until it is left, by a thread of its own; tell if that fails."""
        start_thread("raft-shared-lock", partial(self._renew, on_lost))

    def _renew(self, on_lost: Callable[[], object]) -> None:
        while not self._left.wait(max(0.0, min(self.ttl / 3, self.until - THREADS.elapsed()))):
            asked_at = THREADS.elapsed()
            if asked_at < self.until:
                renewal = SetTTL(self.part, self.key, self.token, self.ttl)
                try:
                    is_kept = self._parts.do(renewal, within=self.until - asked_at)
                    self.until = asked_at + _SURE * self.ttl if is_kept else 0.0
                except (RaftError, TimeoutError) as error:
                    _log.warning("it was not renewed yet part=%s cause=%s", self.part, error)
            if not self._left.is_set() and not self.is_held():
                on_lost()
                return

    def end(self) -> bool:
        """Have it no longer; tell whether it is to be given back."""
        is_first = not self._left.is_set()
        self._left.set()
        return is_first and not self.is_inherited()

    def give_back(self) -> None:
        """Have others take it."""
        if self.end():
            self._parts.leave(self._owner, self.part)
        if self.also is not None:
            self.also.give_back()
