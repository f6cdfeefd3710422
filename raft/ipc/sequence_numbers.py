"""Sequence numbers for a client's commands, so that a retried command is applied only once.

The node opens a session for the client in the log (see `raft.sessions`). The session survives a
restart of the node, so the client can safely resend a command afterward.
"""

import os
from itertools import count


class SequenceNumbers:
    """Allocates the sequence numbers of one session. Safe in any thread or signal handler."""

    def __init__(self, session: str) -> None:
        self._session = session
        self.pid = os.getpid()  # of the process that has opened the session
        self._next = count(1)
        self._finished: dict[int, bool] = {}  # the finished numbers above `_lowest_pending`
        self._lowest_pending = 1  # the lowest sequence number whose result may still be needed

    def allocate(self, operation_id: str = "") -> tuple[int, bytes]:
        """Return the next sequence number, and the session tag to store with its command."""
        number = next(self._next)
        tag = f"once/{self._session}/{number}/{self._lowest_pending}/{operation_id}"
        return number, tag.encode()

    def finish(self, number: int) -> None:
        """Mark a command as finished, so that the servers may discard its cached result."""
        self._finished[number] = True
        # Only the thread that pops the lowest number advances it, and then tries the next one.
        while self._finished.pop(self._lowest_pending, False):
            self._lowest_pending += 1
