"""The base of the streams that run TLS 1.3: with certificates (`tls.py`) or a secret (`secret.py`).

TLS runs on in-memory buffers (`ssl.MemoryBIO`) on top of a plain socket, so polling, timeouts and
closing work as they do in `SocketStream`. An OpenSSL connection must not be used by two threads at
once, and this design needs a lock only while encrypting or decrypting, never while waiting for the
network.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress

from raft.errors import ConnectionLostError, ProtocolError, RaftError, RPCTimeoutError
from raft.runtime import Deadline, Runtime
from raft.transport.certificates import describe_ssl_error
from raft.transport.stream import SocketStream
from raft.types import ServerID
from raft.util import system

SECRET_NAME_PREFIX = "raft-secret-"
"""Begins the name of a pre-shared key, which the dialing side sends unencrypted."""

_READ_SIZE = 64 * 1024  # maximum bytes read from the socket per system call
_WRITE_SIZE = 64 * 1024  # bytes after which no further record joins a system call
# Maximum bytes of OpenSSL's own replies, such as key updates, left unsent.
_MAX_PENDING_TLS_BYTES = 4096
_MAX_OPENING_BYTES = 4096  # enough for a ClientHello with a post-quantum key
_ALERT_TIMEOUT = 1.0  # seconds to wait for a rejected peer to read the TLS alert


class EncryptedStream(SocketStream):
    """A socket stream that TLS encrypts. A subclass decides how the peer is authenticated.

    The stream is unusable after an error in `send`, because encrypted bytes may have been left
    unsent. It closes without sending close_notify. Frames are length-prefixed, so truncation is
    detected without it.
    """

    def __init__(
        self,
        sock: socket.socket,
        peer: str,
        runtime: Runtime,
        on_released: Callable[[SocketStream], None],
        context: ssl.SSLContext,
        *,
        inbound: bool,
    ) -> None:
        super().__init__(sock, peer, runtime, on_released)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=inbound)
        # After the handshake, this lock guards the TLS object and its two buffers.
        self._tls_lock = runtime.lock()
        # Owned by the receiving thread: one decrypted byte that `wait_readable` has read ahead.
        self._peeked_byte = b""
        # Owned by the sending thread. While `_unsent` is not empty, it holds the rest of the
        # records for the first `_consumed` bytes passed to `_try_send`.
        self._unsent = b""
        self._consumed = 0

    # ---- handshake (single-threaded) ----

    def secure(self, timeout: float | None) -> frozenset[ServerID] | None:
        """Perform the TLS handshake. Return the peer's proven ids, or None if it has none."""
        return self._use(self._secure, Deadline(self._runtime, timeout))

    def _secure(self, deadline: Deadline) -> frozenset[ServerID] | None:
        opening = bytearray()
        try:
            self._handshake(deadline, opening)
            self._may_have_buffered = True
            return self._authenticate()
        except (ssl.SSLError, ValueError) as exc:
            self._send_alert()
            raise self._handshake_error(exc, bytes(opening)) from exc

    def _authenticate(self) -> frozenset[ServerID] | None:
        """Check the peer after a complete handshake, and return the result of `secure`."""
        raise NotImplementedError

    def _handshake_error(self, error: Exception, opening: bytes) -> RaftError:
        """Describe a failed handshake. `opening` holds the peer's first bytes, as a hint only."""
        reason = describe_ssl_error(error) if isinstance(error, ssl.SSLError) else str(error)
        return ProtocolError(f"TLS handshake with {self.peer} failed: {reason}")

    def _is_turned_away(self, error: Exception) -> bool:
        """Return True if the dialed peer has no way to authenticate that this side has offered."""
        reason = getattr(error, "reason", None) or ""
        return not self._tls.server_side and reason.endswith("ALERT_HANDSHAKE_FAILURE")

    def _handshake(self, deadline: Deadline, opening: bytearray) -> None:
        while True:
            try:
                self._tls.do_handshake()
                is_done = True
            except ssl.SSLWantReadError:
                is_done = False
            self._send_raw(self._outgoing.read(), deadline)
            if is_done:
                return
            raw = self._receive_raw(deadline)
            if not raw:
                lost = self._connection_lost_error("closed during the TLS handshake")
                raise lost from ssl.SSLEOFError()
            opening += raw[: _MAX_OPENING_BYTES - len(opening)]
            self._incoming.write(raw)

    def _send_alert(self) -> None:
        """Send the TLS alert for a failed handshake, and give the peer time to read it.

        Closing the socket with unread data would reset the connection, and the peer would lose the
        alert.
        """
        deadline = Deadline(self._runtime, _ALERT_TIMEOUT)
        try:
            self._send_raw(self._outgoing.read(), deadline)
            self.sock.shutdown(socket.SHUT_WR)
            while not deadline.is_over() and self._receive_raw(deadline):
                pass
        except OSError, ConnectionLostError:
            pass  # sending the alert is best effort; the caller raises the real error

    def _send_raw(self, data: bytes, deadline: Deadline) -> None:
        """Send handshake bytes without encrypting them."""
        rest = memoryview(data)
        while rest := rest[super()._try_send(rest) :]:
            self._wait(system.POLLOUT, deadline.remaining())

    def _receive_raw(self, deadline: Deadline) -> bytes:
        """Receive handshake bytes without decrypting them, or no bytes on EOF."""
        while True:
            self._wait(system.POLLIN, deadline.remaining())
            with suppress(BlockingIOError):
                return self.sock.recv(_READ_SIZE)

    # ---- Stream methods ----

    def wait_readable(self, timeout: float | None) -> bool:
        """Wait until decrypted data or EOF is available. Return False on timeout.

        A readable socket may hold only a partial or empty record, so this decrypts one byte ahead.
        """
        byte = memoryview(bytearray(1))
        try:
            if self.receive_into(byte, timeout):
                self._peeked_byte, self._may_have_buffered = bytes(byte), True
        except RPCTimeoutError:
            return False
        return True

    def _try_send(self, data: bytes | bytearray | memoryview) -> int:
        records = self._unsent
        if not records:
            with self._tls_lock:
                taken = self._tls.write(data)  # each call writes one record
                while taken < len(data) and taken < _WRITE_SIZE:
                    taken += self._tls.write(memoryview(data)[taken:])
                records = self._outgoing.read()
            self._consumed = taken
        try:
            self._unsent = records[self.sock.send(records) :]
        except BlockingIOError:
            self._unsent = records
        return 0 if self._unsent else self._consumed

    def _try_receive(self, buffer: memoryview) -> int | None:
        if self._peeked_byte:
            buffer[:1], self._peeked_byte = self._peeked_byte, b""
            return 1
        raw, size = b"", len(buffer)
        if not self._may_have_buffered:
            try:
                raw = self.sock.recv(_READ_SIZE)
            except BlockingIOError:
                return None
            if not raw:
                return 0
        with self._tls_lock:
            self._incoming.write(raw)
            try:
                # With a buffer, `read` returns a count, but its stub declares bytes.
                count: int = self._tls.read(size, buffer)  # type: ignore[assignment]
            except ssl.SSLWantReadError:
                self._may_have_buffered = False
                if self._outgoing.pending > _MAX_PENDING_TLS_BYTES:
                    raise ConnectionLostError(
                        f"{self.peer} sent too many TLS key update requests"
                    ) from None
                return None  # the record is incomplete or has no application data
            except ssl.SSLZeroReturnError:
                return 0
            # Part of a record is left only if the buffer is full. Asking OpenSSL releases the GIL.
            self._may_have_buffered = self._incoming.pending > 0 or (
                count == size and self._tls.pending() > 0
            )
        return count

    def _connection_lost_error(self, cause: object = None) -> ConnectionLostError:
        return super()._connection_lost_error(
            describe_ssl_error(cause) if isinstance(cause, ssl.SSLError) else cause
        )
