"""The futures of `RaftClient.apply`, `barrier` and `read_barrier`."""

import os
import sys
from collections import deque
from collections.abc import Callable
from concurrent import futures
from contextlib import suppress
from typing import Any, NamedTuple

from raft.encoding.results import Raised, decode_answer, undecodable_result
from raft.errors import ForkedProcessError, ProtocolError
from raft.futures import STANDALONE, Future, IndexFuture
from raft.ipc.protocol import INDEX_BYTES
from raft.logs import get_logger
from raft.observer import Events
from raft.runtime import THREADS, Deadline, LazyThread
from raft.util.lockfree import Waiters, WakeChain

_CLOSE_TIMEOUT = 10.0  # seconds for which `close` waits for callbacks, as a node does by default

_log = get_logger(__name__)


class LostBarrier(NamedTuple):
    """A barrier or read barrier whose connection was lost, and which waits to be sent again."""

    future: IndexFuture[Any]
    deadline: Deadline
    request: tuple[Any, ...]


class _LazyEvents(Events):
    """An events thread that starts with the first callback."""

    def __init__(self, name: str) -> None:
        super().__init__(THREADS)
        self._starter = LazyThread(name, self.run)
        self.is_started = False
        self.exited = Future[None]()

    def run_callback(self, callback: Callable[[], None]) -> None:
        """Queue a callback. Raise `RuntimeError` if the thread cannot be started."""
        if not (self.is_started or self._is_abandoned):
            self._starter.start()
            self.is_started = True
        super().run_callback(callback)

    def run(self) -> None:
        super().run()
        self.exited.respond(None)


class ClientFutureHost:
    """The `FutureHost` of the futures that one client returns in one process.

    Callbacks run one after another on a separate thread, as they do on a node. On the thread that
    reads the connection, a callback that waits for another answer would wait forever.
    """

    gate = staticmethod(THREADS.gate)

    def __init__(self) -> None:
        self.wake_chain = WakeChain()
        self.pid = os.getpid()
        self.lost_barriers: deque[LostBarrier] = deque()
        self.resender = _LazyEvents("raft-client-resend")  # a callback may wait for a barrier
        self._events = _LazyEvents("raft-client-events")
        self._unfinished: set[Future[Any]] = set()
        self._finish_waiters = Waiters(THREADS)

    def track(self, future: Future[Any]) -> None:
        """Make `close` wait until `finish` is called for a future that has no callbacks yet."""
        self._unfinished.add(future)
        if future.done():
            self.finish(future)

    def finish(self, future: Future[Any]) -> None:
        """Record that a future has completed, and has queued its callbacks."""
        self._unfinished.discard(future)
        self._finish_waiters.wake_all()

    def run_callback(self, callback: Callable[[], None]) -> None:
        if self.pid == os.getpid():  # a forked child lacks the thread
            with suppress(RuntimeError):  # no thread can be started
                return self._events.run_callback(callback)
        return STANDALONE.run_callback(callback)

    def request_close(self) -> None:
        """Let the threads exit once they are idle. Lock-free, for use in `__del__`."""
        self._events.close()
        self.resender.close()

    def close(self) -> None:
        """Wait until the futures of a closed connection have completed and run their callbacks."""
        if self.pid != os.getpid() or sys.is_finalizing():
            return
        deadline = Deadline(THREADS, _CLOSE_TIMEOUT)
        while self._has_unfinished() and not deadline.is_over():
            self._finish_waiters.wait(self._has_unfinished, deadline)
        self.request_close()
        if self._events.is_current_thread():
            return
        if self._events.is_started:
            try:
                self._events.exited.result(deadline.remaining())
            except TimeoutError:
                _log.warning("callbacks did not finish in time seconds=%g", _CLOSE_TIMEOUT)
        self._events.abandon()

    def _has_unfinished(self) -> bool:
        # `track` may have been interrupted, so ignore a future that has nothing left to do.
        return any(not each.done() or each._callbacks for each in self._unfinished.copy())

    def check_may_wait(self) -> None:
        if self.pid != os.getpid():
            raise ForkedProcessError(
                "cannot wait for this request in a forked process, because it was sent by"
                f" process {self.pid}. Wait for the result before you fork"
            )


def complete_from_reply(future: IndexFuture[Any], reply: futures.Future[Any]) -> None:
    """Complete the user's future from the node's reply, which may be an error."""
    if (error := reply.exception(0)) is not None:
        future.fail(error)
    else:
        complete_from_answer(future, reply.result(0))


def complete_from_answer(future: IndexFuture[Any], answer: bytes) -> bool:
    """Complete the user's future from a log index and an outcome, or return False if it is done."""
    future.set_index(int.from_bytes(answer[:INDEX_BYTES]))
    try:
        outcome = decode_answer(answer[INDEX_BYTES:])
    except (ProtocolError, ValueError, TypeError) as unreadable:
        outcome = Raised(undecodable_result(unreadable))
    if isinstance(outcome, Raised):
        return future.fail(outcome.error)
    return future.respond(outcome)
