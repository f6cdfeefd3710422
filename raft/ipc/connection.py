"""The client side of the connection between a `RaftClient` and a node in another process."""

from __future__ import annotations

import os
import threading
from collections import deque
from itertools import count
from typing import Any

from raft.encoding.results import Raised, unpack_answer
from raft.encoding.values import dump_value
from raft.errors import (
    AnswerLostError,
    EnqueueTimeoutError,
    NotAppliedError,
    OutcomeUnknownError,
    ProtocolError,
    RaftError,
    ResultTimeoutError,
    describe_error,
)
from raft.futures import Future
from raft.ipc.protocol import HANDSHAKE, MOST_REQUESTS, Address, frame, read_frames
from raft.runtime import THREADS, Deadline, LateThread, after_fork_in_child, may_run_handlers
from raft.transport.stream import SocketStream
from raft.util.lockfree import Chore, Waiters, take_out

_MOST_BYTES = 1 << 30  # size limit of one response
_PROGRESS = 10.0  # seconds a send may stall because the node is not reading
_LAST_WORD = 1.0  # extra seconds after a timeout, to finish connecting or to learn a call's outcome


class LinkLostError(OutcomeUnknownError):
    """The node exited or the connection was closed while the request awaited its response."""


class NotServedError(NotAppliedError):
    """The request was not sent, because the connection could not be opened or is closed."""


class Link:
    """One connection to a node. It opens on the first request and is never reopened.

    Background threads connect and read. They also send on behalf of the interpreter's main thread,
    where a signal handler may raise or re-enter the client, so that thread never holds anything
    that others need. Other threads send directly, which is faster. The background threads hold no
    reference to the `RaftClient`, so it can be garbage collected.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._pid = os.getpid()
        self._stream: SocketStream | None = None
        self._numbers = count(1)
        self._waiting: dict[int, Future[Any]] = {}
        self._room = Waiters(THREADS)  # callers blocked by the limit on in-flight requests
        self._unsent: dict[int, bytes] = {}  # the thread that pops a request sends or cancels it
        # Ids of the requests to send. A negated id asks the node to respond to that request now.
        self._outbox: Chore[int] = Chore(THREADS, self._send)
        self._news = THREADS.gate()  # wakes the sender thread
        self._thread = LateThread("raft-client", self._run)
        self._dialed = Future[None]()  # done when connecting has succeeded or failed
        self._why = "the connection was closed"
        self._successor: dict[str, Link] = {}
        self.is_open = True
        self.is_forbidden = False  # connecting failed with a permission error; do not retry

    def is_connected(self) -> bool:
        """Return True if the connection has been established and is still open."""
        return self.is_open and self._stream is not None

    def ask(self, deadline: Deadline, method: str, *arguments: Any) -> Any:
        """Send a request, block for the response, and return its result or raise its error.

        Raises `NotServedError` if the request was never sent.
        """
        self._wait_for_room(deadline)
        number, data, future = next(self._numbers), dump_value([method, *arguments]), Future[Any]()
        try:
            self._enqueue(number, data, future)
            future.exception(deadline.remaining())
        except ResultTimeoutError:
            return self._last_word(number, future)
        except BaseException:
            if not self._take_back(number):
                self._put_out(-number)
            raise
        return future.result(0)

    def submit(self, deadline: Deadline, future: Future[Any], method: str, *arguments: Any) -> None:
        """Send a request without waiting for its answer, which completes `future`.

        Blocks while connecting, and while too many requests are unanswered. If this raises a
        `NotAppliedError`, nothing was sent.
        """
        if not self.is_connected():
            self._connect(deadline)
        self._wait_for_room(deadline)
        number, data = next(self._numbers), dump_value([method, *arguments])
        try:
            self._enqueue(number, data, future, may_block=False)
        except BaseException:  # raised by a signal handler
            if not self._take_back(number):
                self._put_out(-number)
            raise

    def _connect(self, deadline: Deadline) -> None:
        self._thread.start()
        left = deadline.remaining()
        try:
            self._dialed.result(None if left is None else left + _LAST_WORD)
        except ResultTimeoutError:
            raise NotServedError("it does not answer") from None
        if not self.is_connected():
            raise NotServedError(self._why)

    def _wait_for_room(self, deadline: Deadline) -> None:
        while self._is_full():
            if not self._room.wait(self._is_full, deadline):
                raise EnqueueTimeoutError(
                    f"{MOST_REQUESTS} requests from this client are pending: the node is busy"
                )

    def _enqueue(
        self, number: int, data: bytes, future: Future[Any], *, may_block: bool = True
    ) -> None:
        self._waiting[number] = future
        self._unsent[number] = frame(number, data)
        self._put_out(number, may_block=may_block)
        self._thread.start()
        if not self.is_open:
            self._lose()

    def _is_full(self) -> bool:
        return len(self._waiting) >= MOST_REQUESTS and self.is_open

    def _last_word(self, number: int, future: Future[Any]) -> Any:
        """Ask the node for the outcome of a timed-out request, and wait briefly for the response.

        Only the node knows whether the request can still take effect.
        """
        self._put_out(-number)
        try:
            return future.result(_LAST_WORD)
        except ResultTimeoutError:
            if self._take_back(number):
                raise NotServedError("it does not answer") from None
            raise

    def _take_back(self, number: int) -> bool:
        """Withdraw an unsent request. Return False if it has already been sent."""
        if self._unsent.pop(number, None) is None:
            return False
        self._waiting.pop(number, None)
        self._room.wake()
        return True

    def _put_out(self, number: int, *, may_block: bool = True) -> None:
        self._outbox.items.append(number)
        if not may_block or self._stream is None or may_run_handlers(THREADS):
            self._news.open()
        else:
            self._outbox.do()

    def _send(self, numbers: deque[int]) -> None:
        """Send all queued requests. Close the connection if the write does not complete.

        After a partial frame, the node could not parse any further request.
        """
        assert self._stream is not None
        is_whole = False
        try:
            data = [
                self._unsent.pop(number, b"") if number > 0 else frame(-number, b"")
                for number in take_out(numbers)
            ]
            self._stream.send(b"".join(data), _PROGRESS)
            is_whole = True
        except (OSError, RaftError):
            pass  # closing the connection below fails all pending requests
        finally:
            if not is_whole:
                self._end()

    def successor(self) -> Link:
        """Return the connection that replaces this one. Concurrent callers get the same object."""
        if self._pid != os.getpid():
            self._leave_to_parent()  # a fork from C code may skip Python's at-fork hooks
        return self._successor.get("") or self._successor.setdefault("", Link(self._address))

    def is_usable(self) -> bool:
        """Return True if the connection is open and was not inherited through a fork."""
        return self.is_open and self._pid == os.getpid()

    def _leave_to_parent(self) -> None:
        """Close the inherited socket in a forked child, so the node notices if the parent exits."""
        if self._stream is not None:
            self._stream.abandon()

    def close(self) -> None:
        """Close this connection and its successors, and fail all pending requests."""
        link: Link | None = self
        while link is not None:
            link._end()
            link = link._successor.get("")

    def let_go(self) -> None:
        """Signal the sender thread to close the connection. Lock-free, for use in `__del__`."""
        self.is_open = False
        self._news.open()

    def _end(self) -> None:
        self.let_go()
        if self._stream is not None and self._pid == os.getpid():
            self._stream.close()
        else:
            self._leave_to_parent()
        self._dialed.respond(None)
        self._lose()

    def _lose(self) -> None:
        for number in list(self._waiting):
            future = self._waiting.get(number)
            if self._take_back(number):
                error: RaftError = NotServedError(self._why)
            else:
                error = LinkLostError("the node's process has ended, or the client was closed")
            self._waiting.pop(number, None)
            if future is not None:
                future.fail(error)
        self._room.wake_all()

    # ---- background threads ----

    def _run(self) -> None:
        """Connect, start the reader thread, and send queued requests until closed."""
        try:
            self._stream = self._address.dial(HANDSHAKE)
            after_fork_in_child(self._leave_to_parent)
            threading.Thread(target=self._read, name="raft-client-read", daemon=True).start()
            self._dialed.respond(None)
            while self.is_open:
                self._news.wait()
                self._outbox.do()
        except Exception as error:  # noqa: BLE001 - reported to all pending requests
            self._why = describe_error(error)
            if isinstance(error, PermissionError):
                self.is_forbidden = True
                self._why += f": the node runs as another user than this process, {os.geteuid()}"
        finally:
            self._end()

    def _read(self) -> None:
        assert self._stream is not None
        try:
            for number, data in read_frames(self._stream, _MOST_BYTES):
                future = self._waiting.pop(number, None)
                self._room.wake()
                if future is None:
                    continue
                try:
                    _answer(future, unpack_answer(data or b""))  # data is None if oversized
                except ProtocolError as error:
                    future.fail(AnswerLostError(f"the answer cannot be read: {error}"))
        except (OSError, RaftError, ValueError, TypeError):
            pass  # closing the connection below fails all pending requests
        finally:
            self._end()


def _answer(future: Future[Any], answer: Any) -> None:
    if isinstance(answer, Raised):
        future.fail(answer.error)
    else:
        future.respond(answer)
