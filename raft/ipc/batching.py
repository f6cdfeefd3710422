"""Batches concurrent commands and queries from an endpoint's clients on their way to the leader.

Nothing in this module blocks, so a single I/O thread can serve all clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent import futures
from functools import partial
from typing import Any, Generic, TypeVar

from raft.engine.batching import make_crowd
from raft.engine.forwarding.forwarder import Numbered
from raft.engine.fsm.forwarded_calls import Call
from raft.errors import ResultTimeoutError
from raft.futures import Future, IndexFuture
from raft.ipc.node_internals import inside
from raft.ipc.submissions import Submissions
from raft.messages import ReadIndexRequest, ReadIndexResponse, Response
from raft.node import Raft
from raft.runtime import THREADS, Deadline
from raft.util.lockfree import Relay, take_out

_MOST = 512  # largest number of requests that a batch waits to collect


class _Prompt:
    """A `FutureHost` that runs callbacks on the thread that completes the future.

    This is safe because the endpoint's callbacks do not block.
    """

    relay = Relay()
    gate = staticmethod(THREADS.gate)

    def run_callback(self, callback: Callable[[], None]) -> None:
        callback()

    def check_may_wait(self) -> None:
        """Do nothing, because no thread waits on these futures."""


_PROMPT = _Prompt()
T = TypeVar("T")
_Question = tuple[bytes, Future[Any], Deadline]
# A request's future, and a function to stop waiting.
_Begun = tuple[Future[Any], Callable[[], object]]


class _Group(Generic[T]):
    """Requests of one kind, batched by the same policy as requests from in-process callers."""

    def __init__(self) -> None:
        self.waiting: deque[T] = deque()
        self._crowd = make_crowd(_MOST, THREADS)
        self._unanswered: set[futures.Future[Any]] = set()  # includes unsent requests
        self._under_way = 0  # requests sent but not completed, as of the last `look`

    def look(self) -> None:
        """Report newly completed requests to the batcher. Call this before adding a request."""
        under_way = max(0, len(self._unanswered) - len(self.waiting))
        if under_way < self._under_way:
            self._crowd.answered(self._under_way - under_way, len(self.waiting))
            self._under_way = under_way

    def expect(self, future: futures.Future[Any]) -> None:
        """Track a new request until its future completes."""
        self._unanswered.add(future)
        future.add_done_callback(self.answer)

    def answer(self, future: futures.Future[Any]) -> None:
        """Record that a request no longer waits for the other servers. Thread-safe."""
        self._unanswered.discard(future)

    def patience(self) -> float | None:
        """Return how many more seconds to hold the batch, or None if it must be sent now."""
        self.look()
        if not (count := len(self.waiting)):
            return None
        now = THREADS.monotonic()
        at = self._crowd.leaves_at(count, now)
        if at > now:
            return at - now
        self._crowd.left(count)
        self._under_way += count
        return None


class Batch:
    """Collects commands and queries until the next `send`. Used only by the I/O thread."""

    def __init__(self, node: Raft) -> None:
        self._node = node
        self._core = inside(node)
        self._line = self._core.line
        self._calls: _Group[Call] = _Group()
        self._questions: _Group[_Question] = _Group()
        self.submissions = Submissions(node, _PROMPT)

    def call(
        self,
        command: bytes,
        operation_id: str | None,
        extensions: bytes,
        place: bytes = b"",
        is_in_doubt: int = False,
    ) -> _Begun:
        """Start `Raft.call` without blocking. `place` is the command's position in its session.

        A client that sends `is_in_doubt` as 0 or 1, instead of a bool, asks to be notified if its
        session has expired. Older nodes treat both forms alike.
        """
        is_told = type(is_in_doubt) is int
        numbered = Numbered(place, bool(is_in_doubt), is_told) if place else None
        return self._begin(command, operation_id, extensions, numbered)

    def open_session(self) -> _Begun:
        """Start opening a client session, without blocking."""
        return self._begin(b"", None, b"", self._core.forwarder.place_of_opening())

    def _begin(
        self, command: bytes, operation_id: str | None, extensions: bytes, place: Numbered | None
    ) -> _Begun:
        self._calls.look()
        begin = self._node._begin_call
        begun = begin(command, operation_id, extensions, _PROMPT, self._calls.waiting, place)
        self._calls.expect(begun[0])
        return begun

    def query(self, question: bytes, timeout: float | None, is_consistent: bool) -> _Begun:
        """Start `Raft.query` without blocking."""
        future: Future[Any] = Future(_PROMPT)
        if is_consistent:
            self._questions.look()
            self._questions.waiting.append((question, future, Deadline(THREADS, timeout)))
            self._questions.expect(future)
        else:
            self._core.fsm.questions.ask(question, future)
        return future, partial(future.fail, ResultTimeoutError("no answer in time"))

    def send(self) -> float | None:
        """Send the batched commands, and request a read index for the batched queries.

        On the leader, all commands are submitted together and all queries share one ReadIndex
        request. Return the seconds until `send` must be called again, or None if nothing is held
        back.
        """
        calls_wait = self._calls.patience()
        if calls_wait is None:
            self._core.forwarder.send(self._calls.waiting)
        questions_wait = self._questions.patience()
        if questions_wait is None:
            self._ask()
        waits = (calls_wait, questions_wait, self.submissions.flush())
        return min((each for each in waits if each is not None), default=None)

    def _ask(self) -> None:
        questions = take_out(self._questions.waiting)
        if questions and self._line.is_here():
            request = ReadIndexRequest(self._line.header)
            self._line.ask_here(request, partial(self._confirmed, questions))
        else:
            self._wait_for_leader(questions)

    # ---- called from any thread ----

    def _confirmed(
        self, questions: list[_Question], answer: Response | None, _: Exception | None
    ) -> None:
        """Run the queries if the ReadIndex request succeeded; otherwise wait for a leader."""
        if isinstance(answer, ReadIndexResponse) and answer.index:
            for question, future, _deadline in questions:
                self._read(question, future)
        else:
            self._wait_for_leader(questions)

    def _wait_for_leader(self, questions: list[_Question]) -> None:
        """Queue each query behind a read barrier, which completes once a leader confirms it."""
        for question, future, deadline in questions:
            if not self._line.is_possible():
                future.fail(self._core.not_leader())
                continue
            barrier: IndexFuture[int] = IndexFuture(_PROMPT)
            barrier.add_done_callback(partial(self._read_behind, question, future))
            self._core.follower_reads.add(barrier, deadline)

    def _read_behind(
        self, question: bytes, future: Future[Any], barrier: futures.Future[int]
    ) -> None:
        error = barrier.exception(0)
        if error is None:
            self._read(question, future)
        else:
            future.fail(error)

    def _read(self, question: bytes, future: Future[Any]) -> None:
        self._questions.answer(future)  # do not wait for the FSM, which may respond much later
        self._core.fsm.questions.ask(question, future)
