"""Sequence numbers for a client's commands, so that a retried command is applied only once.

The node opens a session for the client in the log (see `raft.sessions`). The session survives a
restart of the node, so the client can safely resend a command afterward.
"""

import os
from collections import deque
from itertools import count

from raft.runtime import THREADS
from raft.util.lockfree import CombiningQueue, drain


class SequenceNumbers:
    """Allocates the sequence numbers of one session. Safe in any thread or signal handler."""

    def __init__(self, session: str) -> None:
        self._session = session
        self._pid = os.getpid()
        self._next = count(1)
        self._finished: set[int] = set()
        self._lowest_pending = 1  # the lowest sequence number whose result may still be needed
        self._finish_queue: CombiningQueue[int] = CombiningQueue(
            THREADS, self._advance_lowest_pending
        )

    def belongs_to_this_process(self) -> bool:
        """Return True if this process opened the session. A forked child must open its own."""
        return self._pid == os.getpid()

    def allocate(self, operation_id: str = "") -> tuple[int, bytes]:
        """Return the next sequence number, and the session tag to store with its command."""
        number = next(self._next)
        tag = f"once/{self._session}/{number}/{self._lowest_pending}/{operation_id}"
        return number, tag.encode()

    def finish(self, number: int) -> None:
        """Mark a command as finished, so that the servers may discard its cached result."""
        self._finish_queue.items.append(number)
        self._finish_queue.process()

    def _advance_lowest_pending(self, ended: deque[int]) -> None:
        self._finished.update(drain(ended))
        while self._lowest_pending in self._finished:
            self._finished.remove(self._lowest_pending)
            self._lowest_pending += 1
