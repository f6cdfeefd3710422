"""Base class for streams that wrap their data in records: TLS and shared-secret streams.

The underlying socket remains a plain socket, so polling, timeouts and closing work as they do in
`SocketStream`. A subclass implements `_encode` and `_decode`, which convert between data and
records without blocking.
"""

import socket
from collections.abc import Callable

from raft.runtime import Deadline, Runtime
from raft.transport.stream import SocketStream
from raft.util import system

_READ_SIZE = 32 * 1024  # maximum bytes read from the socket per system call
_WRITE_SIZE = 64 * 1024  # maximum bytes encoded and written per system call


class WrappedStream(SocketStream):
    """A socket stream that encodes data before sending it and decodes data after receiving it.

    The stream is unusable after an error in `send`, because encoded bytes may have been left
    unsent.
    """

    def __init__(
        self,
        sock: socket.socket,
        peer: str,
        runtime: Runtime,
        on_released: Callable[[SocketStream], None],
    ) -> None:
        super().__init__(sock, peer, runtime, on_released)
        # Owned by the receiving thread: the buffer for socket reads, and one decoded byte that
        # `wait_readable` has read ahead.
        self._raw = memoryview(bytearray(_READ_SIZE))
        self._peeked_byte = b""
        # Owned by the sending thread. While `_encoded` is not empty, it holds the unsent part of
        # the encoding of the first `_consumed` bytes passed to `_try_send`.
        self._encoded = memoryview(b"")
        self._consumed = 0

    # ---- subclass interface ----

    def _encode(self, data: memoryview) -> tuple[int, bytes]:
        """Encode a prefix of `data`. Return the number of bytes consumed and their encoding."""
        raise NotImplementedError

    def _decode(self, raw: memoryview, buffer: memoryview) -> int | None:
        """Consume `raw` bytes from the socket, decode into `buffer` and return the decoded size.

        Return None if no complete record is available, and 0 on EOF. Set `_may_have_buffered` if
        more data might be decoded without reading the socket; the next call then receives an empty
        `raw`.
        """
        raise NotImplementedError

    def _send_raw(self, data: bytes, deadline: Deadline) -> None:
        """Send handshake bytes without encoding them."""
        rest = memoryview(data)
        while rest := rest[super()._try_send(rest) :]:
            self._wait(system.POLLOUT, deadline)

    def _receive_raw(self, size: int, deadline: Deadline) -> memoryview:
        """Receive up to `size` handshake bytes without decoding them, or no bytes on EOF."""
        while True:
            self._wait(system.POLLIN, deadline)
            count = super()._try_receive(self._raw[:size])
            if count is not None:
                return self._raw[:count]

    # ---- Stream methods ----

    def wait_readable(self, timeout: float | None) -> bool:
        """Wait until decoded data or EOF is available. Return False on timeout.

        A readable socket may hold only a partial or empty record, so this decodes one byte ahead.
        """
        self._begin_io()
        try:
            deadline = Deadline(self._runtime, timeout)
            byte = bytearray(1)
            while not self._peeked_byte:
                if not self._may_have_buffered and not self._poll(
                    system.POLLIN, deadline.remaining()
                ):
                    return False
                count = self._try_receive(memoryview(byte))
                if count == 0:
                    return True
                if count is not None:
                    self._peeked_byte = bytes(byte)
                    self._may_have_buffered = True
                elif deadline.is_over():
                    return False
            return True
        except OSError as exc:
            raise self._connection_lost_error(exc) from exc
        finally:
            self._end_io()

    def _try_send(self, data: bytes | memoryview) -> int:
        if not self._encoded:
            self._consumed, encoded = self._encode(memoryview(data)[:_WRITE_SIZE])
            self._encoded = memoryview(encoded)
        self._encoded = self._encoded[super()._try_send(self._encoded) :]
        return 0 if self._encoded else self._consumed

    def _try_receive(self, buffer: memoryview) -> int | None:
        if self._peeked_byte:
            buffer[:1] = self._peeked_byte
            self._peeked_byte = b""
            return 1
        count: int | None = 0
        if not self._may_have_buffered:
            count = super()._try_receive(self._raw)
            if not count:
                return count  # None if no data is available, 0 on EOF
        return self._decode(self._raw[: count or 0], buffer)
