"""Streams that code their bytes on the way to the socket and back: TLS, or a shared secret.

The socket stays a plain one, with its descriptor, its timeouts and its ways to be closed. Only a
subclass knows the code: `_write` and `_read` turn data into records and back. Neither waits.
"""

from __future__ import annotations

import select
import socket
from collections.abc import Callable

from raft.runtime import Deadline, Runtime
from raft.transport.stream import SocketStream

_RECEIVED = 32 * 1024  # bytes taken off the socket at a time
_ENCODED = 64 * 1024  # bytes encoded at a time, for one system call


class CodedStream(SocketStream):
    """A stream whose bytes are coded.

    After an error in `send` it is of no more use, as bytes may have been encoded that never left.
    """

    def __init__(
        self,
        sock: socket.socket,
        peer: str,
        runtime: Runtime,
        on_released: Callable[[SocketStream], None],
    ) -> None:
        super().__init__(sock, peer, runtime, on_released)
        # The receiving thread's: what came off the socket, and a byte that was only looked for.
        self._raw = memoryview(bytearray(_RECEIVED))
        self._ahead = b""
        # The sending thread's. Invariant: while _encoded is not empty, it is the rest of what the
        # first _taken bytes of the current `send` were encoded to.
        self._encoded = memoryview(b"")
        self._taken = 0

    # ---- for subclasses ----

    def _write(self, data: memoryview) -> tuple[int, bytes]:
        """Encode the first bytes of `data`; return how many, and what they have become."""
        raise NotImplementedError

    def _read(self, raw: memoryview, buffer: memoryview) -> int | None:
        """Take in what came off the socket; decode into `buffer` and return how many bytes.

        None for less than a record, 0 for the end. `_may_hold` says whether more can be decoded
        without the socket; `raw` is empty then.
        """
        raise NotImplementedError

    def _send_raw(self, data: bytes, deadline: Deadline) -> None:
        """Send bytes as they are; for the handshake."""
        rest = memoryview(data)
        while rest := rest[super()._try_send(rest) :]:
            self._wait(select.POLLOUT, deadline)

    def _receive_raw(self, size: int, deadline: Deadline) -> memoryview:
        """Receive up to so many bytes as they are, none at the end; for the handshake."""
        while True:
            self._wait(select.POLLIN, deadline)
            count = super()._try_receive(self._raw[:size])
            if count is not None:
                return self._raw[:count]

    # ---- the stream ----

    def wait_readable(self, timeout: float | None) -> bool:
        """Wait for bytes, or for the end; see `Stream`.

        What comes may be a part of a record, or have no data in it, so it is looked into.
        """
        self._enter()
        try:
            deadline = Deadline(self._runtime, timeout)
            byte = bytearray(1)
            while not self._ahead:
                if not self._may_hold and not self._poll(select.POLLIN, deadline.remaining()):
                    return False
                count = self._try_receive(memoryview(byte))
                if count == 0:
                    return True
                if count is not None:
                    self._ahead = bytes(byte)
                    self._may_hold = True
                elif deadline.is_over():
                    return False
            return True
        except OSError as exc:
            raise self._lost(exc) from exc
        finally:
            self._leave()

    def _try_send(self, data: bytes | memoryview) -> int:
        if not self._encoded:
            self._taken, encoded = self._write(memoryview(data)[:_ENCODED])
            self._encoded = memoryview(encoded)
        self._encoded = self._encoded[super()._try_send(self._encoded) :]
        return 0 if self._encoded else self._taken

    def _try_receive(self, buffer: memoryview) -> int | None:
        if self._ahead:
            buffer[:1] = self._ahead
            self._ahead = b""
            return 1
        count: int | None = 0
        if not self._may_hold:
            count = super()._try_receive(self._raw)
            if not count:
                return count  # nothing, or the end
        return self._read(self._raw[: count or 0], buffer)
