"""A second socket to a local node, on which a blocked caller sends and reads by itself.

On the shared connection, a call from the interpreter's main thread passes through two other
threads, and that is how a single-threaded web worker makes every call. The direct line carries one
request at a time, so a signal handler that raises costs only the line, and no other caller notices.

Lines do not count as clients. They may use a quarter of the descriptors that a node reserves.
"""

import math
import socket
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from raft.encoding.results import Raised, decode_result
from raft.encoding.values import dump_value
from raft.errors import RaftError
from raft.ipc.failover import Nodes
from raft.ipc.protocol import FrameParser, frame
from raft.runtime import THREADS, Deadline
from raft.transport.stream import SocketStream
from raft.util import system
from raft.util.lockfree import drain

OPEN_LINE = "open_line"
"""The first request on a direct line. A crowded node rejects it."""

_CALLS_BEFORE_OPENING = 16  # a client that makes fewer calls is not worth a second socket
_MAX_REQUEST_BYTES = 4096  # an idle socket takes this much at once, without blocking
_READ_BYTES = 64 * 1024
_OPEN_TIMEOUT = 1.0  # seconds


class LineEndedError(OSError):
    """The node or this process has closed the line."""


class Line:
    """A socket that carries one request at a time. It takes no lock.

    After any exception it must be closed, because a frame may be half sent or half read. Both
    methods raise `LineEndedError` if the socket fails.
    """

    def __init__(self, sock: socket.socket, max_response_bytes: int) -> None:
        self.sock = sock
        # A signal handler may make a caller lose the line.
        weakref.finalize(self, sock.close).atexit = False
        self._frames = FrameParser(max_response_bytes)

    def send(self, request: bytes) -> None:
        """Send a request, or with b"", ask for the outcome of the pending one. Never blocks."""
        try:
            self.sock.sendall(frame(1, request))
        except OSError as error:
            raise self._translate(error) from None

    def receive(self, deadline: Deadline) -> bytes | None:
        """Return the response, or None at the deadline."""
        try:
            while (descriptor := self.sock.fileno()) >= 0:
                if not system.wait_for(descriptor, system.POLLIN, deadline.remaining()):
                    if deadline.is_over():
                        return None
                elif not (piece := self.sock.recv(_READ_BYTES)):
                    break
                elif frames := list(self._frames.feed(piece)):
                    return frames[0][1] or b""  # an oversized response is undecodable
        except OSError as error:
            raise self._translate(error) from None
        raise LineEndedError

    @staticmethod
    def _translate(error: OSError) -> OSError:
        """Keep an error that no system call has caused, such as a signal handler's timeout."""
        return error if error.errno is None else LineEndedError()


class DirectLine:
    """Opens a connection's line once it would pay, and lends it to one caller at a time."""

    def __init__(self, max_response_bytes: int, wake_opener: Callable[[], None]) -> None:
        """`wake_opener` makes a background thread call `open_if_due`."""
        self._max_response_bytes = max_response_bytes
        self._wake_opener = wake_opener
        self._line: Line | None = None
        self._idle: deque[Line] = deque()  # the thread that pops the line may use it
        self._missed_calls = 0.0  # calls that could have used a line; -inf if there will be none
        self._is_closed = False

    def borrow(self, request: bytes) -> Line | None:
        """Return the line if it is idle and suits the request. Then call `give_back` or `drop`."""
        if len(request) > _MAX_REQUEST_BYTES:
            return None
        try:
            return self._idle.pop()
        except IndexError:
            self._missed_calls += 1
        if self._is_due():
            self._wake_opener()
        return None

    def give_back(self, line: Line) -> None:
        """Return a line whose request has been answered."""
        self._idle.append(line)
        if self._is_closed:
            self.close()

    def drop(self, line: Line) -> None:
        """Close a line whose request was not answered. The node then withdraws it if it can."""
        line.sock.close()
        self._line, self._missed_calls = None, 0

    def _is_due(self) -> bool:
        return self._line is None and self._missed_calls >= _CALLS_BEFORE_OPENING

    def open_if_due(self, address: Nodes) -> None:
        """Open the line if enough calls have lacked it. After a failure, never try again."""
        if not self._is_due():
            return
        self._missed_calls = -math.inf
        if address.is_local:
            with suppress(OSError, RaftError):
                self._open(address.dial(_OPEN_TIMEOUT))

    def _open(self, stream: SocketStream) -> None:
        line = self._line = Line(stream.sock, self._max_response_bytes)
        is_accepted = False
        try:
            if type(stream) is SocketStream:  # the line does not encrypt or authenticate
                line.send(dump_value([OPEN_LINE]))
                if response := line.receive(Deadline(THREADS, _OPEN_TIMEOUT)):
                    is_accepted = not isinstance(decode_result(response), Raised)
        finally:
            if is_accepted:
                self.give_back(line)
            else:
                stream.close()

    def close(self) -> None:
        """Close the line if it is idle. Otherwise wake its user, who then drops it."""
        self._is_closed = True
        if (line := self._line) is not None:
            with suppress(OSError):
                line.sock.shutdown(socket.SHUT_RDWR)
        for line in drain(self._idle):
            line.sock.close()

    def abandon(self) -> None:
        """Close a forked child's copy of the socket, and leave the parent's line open."""
        if (line := self._line) is not None:
            line.sock.close()
