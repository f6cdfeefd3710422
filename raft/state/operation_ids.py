"""Gives each command of a proxy its own operation id, if no web request does that."""

import threading
from collections.abc import Callable

from raft.errors import EnqueueTimeoutError
from raft.runtime import THREADS, Deadline
from raft.types import check_type
from raft.util.positions import id_at, is_result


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
            result = send(id_at(self._first, self._position), timeout)
        except Exception as error:
            if is_result(error):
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
