"""The connection of a `RaftClient` with a node in another process."""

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

_MOST_BYTES = 1 << 30  # of an answer
_PROGRESS = 10.0  # seconds in which the node's process reads nothing of what is sent
_LAST_WORD = 1.0  # seconds beyond a timeout for connecting, and for what has become of a call


class LinkLostError(OutcomeUnknownError):
    """The process of the node has ended, or closed the connection, with requests unanswered."""


class NotServedError(NotAppliedError):
    """A request was not sent: there is no connection, or none any more."""


class Link:
    """One connection, which begins with the first request and ends once.

    Its own threads connect, read, and send for callers whom a signal handler may interrupt, to
    raise or to call: those hold nothing that others need. Other callers send themselves, which is
    faster. The threads do not know the client, which may be garbage.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._pid = os.getpid()
        self._stream: SocketStream | None = None
        self._numbers = count(1)
        self._waiting: dict[int, Future[Any]] = {}
        self._room = Waiters(THREADS)  # for callers while too many others wait
        self._unsent: dict[int, bytes] = {}  # who takes a request out decides what becomes of it
        # Numbers of requests to be sent; with a minus, of those that the node is to answer now.
        self._outbox: Chore[int] = Chore(THREADS, self._send)
        self._news = THREADS.gate()  # for the thread that sends
        self._thread = LateThread("raft-client", self._run)
        self._dialed = Future[None]()  # done when connecting has succeeded or failed
        self._why = "the connection was closed"
        self._successor: dict[str, Link] = {}
        self.is_open = True
        self.is_forbidden = False  # to this user: it does not help to try again

    def is_connected(self) -> bool:
        """Tell whether requests are on their way."""
        return self.is_open and self._stream is not None

    def ask(self, deadline: Deadline, method: str, *arguments: Any) -> Any:
        """Send a request and return the answer, or raise it; `NotServedError` if none was sent."""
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
                    f"{MOST_REQUESTS} requests of this client have no answer yet: the node is busy"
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
        """Return the answer of a node that is asked for it now: it knows what has an effect."""
        self._put_out(-number)
        try:
            return future.result(_LAST_WORD)
        except ResultTimeoutError:
            if self._take_back(number):
                raise NotServedError("it does not answer") from None
            raise

    def _take_back(self, number: int) -> bool:
        """Withdraw a request; False if it was sent."""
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
        """Send all that waits, whole: after half a request the node would understand no other."""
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
            pass  # all who wait hear of it
        finally:
            if not is_whole:
                self._end()

    def successor(self) -> Link:
        """Return the connection that takes the place of this one: the same for all who ask."""
        if self._pid != os.getpid():
            self._leave_to_parent()  # not every fork runs the hooks of Python
        return self._successor.get("") or self._successor.setdefault("", Link(self._address))

    def is_usable(self) -> bool:
        """Tell whether requests may be sent: not after the end, and not in a forked child."""
        return self.is_open and self._pid == os.getpid()

    def _leave_to_parent(self) -> None:
        """Close the descriptor in a forked child: else the node could not see the parent end."""
        if self._stream is not None:
            self._stream.abandon()

    def close(self) -> None:
        """End the connection, and those that took its place; who waits gets an error."""
        link: Link | None = self
        while link is not None:
            link._end()
            link = link._successor.get("")

    def let_go(self) -> None:
        """Have the connection ended by its own thread; takes no lock."""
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

    # ---- its threads ----

    def _run(self) -> None:
        """Connect, and send what there is until the end."""
        try:
            self._stream = self._address.dial(HANDSHAKE)
            after_fork_in_child(self._leave_to_parent)
            threading.Thread(target=self._read, name="raft-client-read", daemon=True).start()
            self._dialed.respond(None)
            while self.is_open:
                self._news.wait()
                self._outbox.do()
        except Exception as error:  # noqa: BLE001 - all who wait hear of it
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
                    _answer(future, unpack_answer(data or b""))  # none if it was too long
                except ProtocolError as error:
                    future.fail(AnswerLostError(f"the answer cannot be read: {error}"))
        except (OSError, RaftError, ValueError, TypeError):
            pass  # all who wait hear of it
        finally:
            self._end()


def _answer(future: Future[Any], answer: Any) -> None:
    if isinstance(answer, Raised):
        future.fail(answer.error)
    else:
        future.respond(answer)
