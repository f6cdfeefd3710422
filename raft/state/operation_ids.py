"""Gives each command of a proxy its own operation id, which a retried request repeats.

The first command uses the proxy's id itself. The later ones use a hash of that id and their
position, so they are never too long, and no id that a program chooses equals one by accident. Ids
are stored, so this rule must not change.
"""

import hashlib
import threading
from collections.abc import Callable

from raft.errors import EnqueueTimeoutError, FSMError, RaftError
from raft.runtime import THREADS, Deadline
from raft.types import check_type


class OperationIDs:
    """The ids of one proxy's commands. Threads take turns, because each needs the next position."""

    def __init__(self, first: str) -> None:
        check_type("operation_id", first, str)
        self._first, self._position = first, 0
        self._turn = threading.Lock()

    def send[T](self, send: Callable[[str, float | None], T], timeout: float | None) -> T:
        """Call `send` with the next id and the seconds left.

        The position advances only after a result, which may be the command's own exception. So a
        call that is repeated after any other failure has the same id.
        """
        if not self._turn.acquire(blocking=False):
            timeout = self._await_turn(timeout)
        try:
            result = send(self._next_id(), timeout)
        except Exception as error:
            if not isinstance(error, RaftError) or isinstance(error, FSMError) or error.is_answer:
                self._position += 1
            raise
        else:
            self._position += 1
            return result
        finally:
            self._turn.release()

    def _await_turn(self, timeout: float | None) -> float | None:
        deadline = Deadline(THREADS, timeout)
        seconds = -1 if timeout is None else min(max(timeout, 0.0), threading.TIMEOUT_MAX)
        if not self._turn.acquire(timeout=seconds):
            raise EnqueueTimeoutError(
                "the command was not sent: a proxy with an operation_id sends one command at a"
                " time, and an earlier one is still waiting for its result"
            )
        return deadline.remaining()

    def _next_id(self) -> str:
        if not self._position:
            return self._first
        digest = hashlib.sha256(f"{self._position} {self._first}".encode(errors="replace"))
        return f"raft:{digest.hexdigest()[:32]}"
