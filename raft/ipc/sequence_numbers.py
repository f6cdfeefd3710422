"""Sequence numbers for a client's commands, so that a retried command is applied only once.

The node opens a session for the client in the log (see `raft.sessions`). The session survives a
restart of the node, so the client can safely resend a command afterward.
"""

from __future__ import annotations

import os
from collections import deque
from itertools import count

from raft.runtime import THREADS
from raft.util.lockfree import Chore, take_out


class Numbers:
    """Allocates the sequence numbers of one session. Safe in any thread or signal handler."""

    def __init__(self, session: str) -> None:
        self._session = session
        self._pid = os.getpid()
        self._next = count(1)
        self._ended: set[int] = set()
        self._needed = 1  # the lowest sequence number whose result may still be needed
        self._news: Chore[int] = Chore(THREADS, self._look)

    def is_ours(self) -> bool:
        """Return True if this process opened the session. A forked child must open its own."""
        return self._pid == os.getpid()

    def take(self) -> tuple[int, bytes]:
        """Return the next sequence number, and the session tag to store with its command."""
        number = next(self._next)
        return number, f"once/{self._session}/{number}/{self._needed}/".encode()

    def end(self, number: int) -> None:
        """Mark a command as finished, so that the servers may discard its cached result."""
        self._news.items.append(number)
        self._news.do()

    def _look(self, ended: deque[int]) -> None:
        self._ended.update(take_out(ended))
        while self._needed in self._ended:
            self._ended.remove(self._needed)
            self._needed += 1
