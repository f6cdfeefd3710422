"""Numbers for the commands of one client, so that each takes effect once though it is sent again.

The node of the client's host opens a session in the log (`raft.sessions`). It outlives the node's
process, so the client can send a command again to the next one.
"""

from __future__ import annotations

import os
from collections import deque
from itertools import count

from raft.runtime import THREADS
from raft.util.lockfree import Chore, take_out


class Numbers:
    """Those of one session. Any thread and any signal handler calls."""

    def __init__(self, session: str) -> None:
        self._session = session
        self._pid = os.getpid()
        self._next = count(1)
        self._ended: set[int] = set()
        self._needed = 1  # nobody waits for answers to commands before this one
        self._news: Chore[int] = Chore(THREADS, self._look)

    def is_ours(self) -> bool:
        """Tell whether this process may use them: a forked child begins a session of its own."""
        return self._pid == os.getpid()

    def take(self) -> tuple[int, bytes]:
        """Return the next number, and the place of its command as the log has it."""
        number = next(self._next)
        return number, f"once/{self._session}/{number}/{self._needed}/".encode()

    def end(self, number: int) -> None:
        """Say that nobody waits for the answer to a command any more."""
        self._news.items.append(number)
        self._news.do()

    def _look(self, ended: deque[int]) -> None:
        self._ended.update(take_out(ended))
        while self._needed in self._ended:
            self._ended.remove(self._needed)
            self._needed += 1
