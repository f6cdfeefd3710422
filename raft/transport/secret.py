"""A shared secret: both sides prove that they know it, and nobody can change what they send.

For those who cannot run an authority for TLS. Who knows the secret can pass for any server of the
cluster, and who listens in can read everything: only TLS keeps servers apart and bytes hidden.

Each side begins with a mark, 32 random bytes, and which of its secrets it uses. From the random
bytes of both and the secret come two keys, one for each direction. Then follow records: length,
data, and a MAC over both and the record's number. So a record that was changed, left out, repeated
or sent back ends the connection.

White space around a secret and its lines does not count, because editors and copying change it. But
2236290 knows only the exact bytes. So the side that dials names both forms: the exact one as every
release expects it, and the trimmed one in the last eight of its random bytes.
"""

from __future__ import annotations

import codecs
import hmac
import socket
import struct
from collections.abc import Callable, Sequence

from raft.errors import ConnectionLostError, InvalidConfigError, ProtocolError, RPCTimeoutError
from raft.runtime import Deadline, Runtime
from raft.transport.connection import SECRET_MARK
from raft.transport.stream import SocketStream
from raft.transport.wrapped_stream import CodedStream
from raft.types import ServerID

SHORTEST_SECRET = 32  # bytes: what is sent lets anybody try guesses, as fast as they can

_HEADS = (b"", codecs.BOM_UTF8)
_ENDS = (b"", b"\n", b"\r\n")  # of a file: earlier releases dial with it as it is
_MARK = SECRET_MARK
_NONCE_BYTES = 32
_NAME_BYTES = 8  # that tell which of several secrets is meant
_HELLO_BYTES = len(_MARK) + _NONCE_BYTES + _NAME_BYTES
_HEAD = struct.Struct(">I")  # the length of a record's data
_NUMBER = struct.Struct(">Q")
_MAC_BYTES = 32
_LONGEST_RECORD = 64 * 1024  # bytes of data


def check_secrets(secret: bytes | Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the secrets that count, the one to dial with first.

    Each also counts trimmed, and with the usual ends of text files.

    Raises:
        InvalidConfigError: one is too short, or there is none.
    """
    secrets = (secret,) if isinstance(secret, bytes) else tuple(secret)
    for each in secrets:
        if type(each) is not bytes or len(each) < SHORTEST_SECRET:
            raise InvalidConfigError(
                f"a secret is at least {SHORTEST_SECRET} random bytes: make one by"
                " secrets.token_bytes(32), and give each server the same file"
            )
    if not secrets:
        raise InvalidConfigError(
            "secret is empty: give bytes, or several to replace one by another"
        )
    texts = [each.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n") for each in secrets]
    variants = [head + text + end for text in texts for head in _HEADS for end in _ENDS]
    return tuple(dict.fromkeys([*secrets, *variants, *map(_trimmed, secrets)]))


def _trimmed(secret: bytes) -> bytes:
    """Return a secret without blank lines, and without white space around its lines."""
    lines = (line.strip() for line in secret.removeprefix(codecs.BOM_UTF8).splitlines())
    return b"\n".join(filter(None, lines))


def _digest(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")


def _name(secret: bytes, nonce: bytes) -> bytes:
    """Return what tells a secret from others, to one who knows it; another one each time."""
    return _digest(secret, b"which secret" + nonce)[:_NAME_BYTES]


class SecretStream(CodedStream):
    """A stream between two sides that know a secret; see the module."""

    def __init__(
        self,
        sock: socket.socket,
        peer: str,
        runtime: Runtime,
        on_released: Callable[[SocketStream], None],
        secrets: tuple[bytes, ...],
        *,
        inbound: bool,
    ) -> None:
        super().__init__(sock, peer, runtime, on_released)
        self._secrets = secrets
        self._inbound = inbound
        self._send_key = self._receive_key = b""
        self._sent = self._received = 0  # records
        self._incoming = bytearray()  # a record that is not whole yet, and what follows it
        self._data = memoryview(b"")  # of a record, not read yet

    def secure(self, timeout: float | None) -> frozenset[ServerID] | None:
        """Agree on keys; see `Stream`. Proves no id: every holder of the secret is believed."""
        self._enter()
        try:
            self._agree(Deadline(self._runtime, timeout))
            return None
        except RPCTimeoutError:
            raise  # is an OSError, too
        except OSError as exc:
            raise self._lost(exc) from exc
        finally:
            self._leave()

    def _agree(self, deadline: Deadline) -> None:
        mine = self._runtime.random_bytes(_NONCE_BYTES)
        secrets = self._secrets
        if not self._inbound:
            secrets = exact, trimmed = secrets[0], _trimmed(secrets[0])
            mine = mine[:-_NAME_BYTES] + _name(trimmed, mine[:-_NAME_BYTES])
            self._send_raw(_MARK + mine + _name(exact, mine), deadline)
        theirs, name = self._receive_hello(deadline)
        known = [each for each in secrets if _name(each, theirs) == name]
        if self._inbound:
            start, name = theirs[:-_NAME_BYTES], theirs[-_NAME_BYTES:]
            known = known or [each for each in secrets if _name(each, start) == name]
            # One that knows none is told so, and gets nothing by which it could guess.
            answer = _name(known[0], mine) if known else bytes(_NAME_BYTES)
            self._send_raw(_MARK + mine + answer, deadline)
        if not known:
            raise ProtocolError(f"{self.peer} uses another secret: give all servers the same")
        nonces = theirs + mine if self._inbound else mine + theirs
        session = _digest(known[0], nonces)
        dialing, dialed = _digest(session, b"from who dials"), _digest(session, b"to who dials")
        self._send_key, self._receive_key = (
            (dialed, dialing) if self._inbound else (dialing, dialed)
        )

    def _receive_hello(self, deadline: Deadline) -> tuple[bytes, bytes]:
        hello = b""
        while len(hello) < _HELLO_BYTES:
            raw = bytes(self._receive_raw(_HELLO_BYTES - len(hello), deadline))
            if not raw:
                raise self._lost("closed during the handshake")
            hello += raw
            if not hello.startswith(_MARK[: len(hello)]):
                raise ProtocolError(f"{self.peer} uses no secret, and this side does")
        nonce_end = len(_MARK) + _NONCE_BYTES
        return hello[len(_MARK) : nonce_end], hello[nonce_end:]

    # ---- records ----

    def _write(self, data: memoryview) -> tuple[int, bytes]:
        data = data[:_LONGEST_RECORD]
        record = _HEAD.pack(len(data)) + data
        mac = _digest(self._send_key, _NUMBER.pack(self._sent) + record)
        self._sent += 1
        return len(data), record + mac

    def _read(self, raw: memoryview, buffer: memoryview) -> int | None:
        self._incoming += raw
        if not self._data and not self._next_record():
            self._may_hold = False
            return None
        count = min(len(buffer), len(self._data))
        buffer[:count] = self._data[:count]
        self._data = self._data[count:]
        self._may_hold = bool(self._data or self._incoming)
        return count

    def _next_record(self) -> bool:
        """Take the next record, once it is whole; return whether it was."""
        if len(self._incoming) < _HEAD.size:
            return False
        (length,) = _HEAD.unpack_from(self._incoming)
        if not 0 < length <= _LONGEST_RECORD:
            raise self._changed()
        end = _HEAD.size + length
        if len(self._incoming) < end + _MAC_BYTES:
            return False
        record, mac = bytes(self._incoming[:end]), bytes(self._incoming[end : end + _MAC_BYTES])
        expected = _digest(self._receive_key, _NUMBER.pack(self._received) + record)
        if not hmac.compare_digest(mac, expected):
            raise self._changed()
        self._received += 1
        del self._incoming[: end + _MAC_BYTES]
        self._data = memoryview(record)[_HEAD.size :]
        return True

    def _changed(self) -> ConnectionLostError:
        return ConnectionLostError(f"what {self.peer} sent was changed on its way")
