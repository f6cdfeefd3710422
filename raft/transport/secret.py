"""Authentication and integrity protection of a stream with a shared secret.

This is an alternative for deployments that cannot run a certificate authority. Anyone who knows the
secret can impersonate any server in the cluster, and traffic is not encrypted. Only TLS provides
per-server identity and confidentiality.

Each side first sends magic bytes, a 32-byte nonce and a tag that identifies the secret it uses. Two
keys, one per direction, are derived from both nonces and the secret. Data is then sent in records:
length, data, and a MAC over both and the record's sequence number. A record that is modified,
dropped, replayed or reflected therefore closes the connection.

Whitespace around a secret and its lines is ignored, because editors and copying often change it.
Release 0.0.2, however, compares the exact bytes. The dialing side therefore sends two tags: one for
the exact secret, where every release expects it, and one for the trimmed secret, in the last eight
bytes of its nonce.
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

SHORTEST_SECRET = 32  # minimum length in bytes; the handshake allows offline brute-force guessing

_HEADS = (b"", codecs.BOM_UTF8)
_ENDS = (b"", b"\n", b"\r\n")  # possible file endings; older releases dial with the untrimmed file
_MARK = SECRET_MARK
_NONCE_BYTES = 32
_NAME_BYTES = 8  # size of the tag that identifies which secret is in use
_HELLO_BYTES = len(_MARK) + _NONCE_BYTES + _NAME_BYTES
_HEAD = struct.Struct(">I")  # record header: the length of the data
_NUMBER = struct.Struct(">Q")
_MAC_BYTES = 32
_LONGEST_RECORD = 64 * 1024  # maximum bytes of data in one record


def check_secrets(secret: bytes | Sequence[bytes]) -> tuple[bytes, ...]:
    """Validate the secrets and return all accepted variants. The first one is used for dialing.

    Each secret is also accepted with whitespace trimmed, and with or without a byte order mark or a
    trailing newline.

    Raises:
        InvalidConfigError: a secret is too short, or none was given.
    """
    secrets = (secret,) if isinstance(secret, bytes) else tuple(secret)
    for each in secrets:
        if type(each) is not bytes or len(each) < SHORTEST_SECRET:
            raise InvalidConfigError(
                f"a secret must be at least {SHORTEST_SECRET} random bytes: generate one with"
                " secrets.token_bytes(32), and give each server the same file"
            )
    if not secrets:
        raise InvalidConfigError(
            "secret is empty: pass bytes, or a list of secrets during a rotation"
        )
    texts = [each.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n") for each in secrets]
    variants = [head + text + end for text in texts for head in _HEADS for end in _ENDS]
    return tuple(dict.fromkeys([*secrets, *variants, *map(_trimmed, secrets)]))


def _trimmed(secret: bytes) -> bytes:
    """Return a secret with blank lines removed and whitespace stripped from each line."""
    lines = (line.strip() for line in secret.removeprefix(codecs.BOM_UTF8).splitlines())
    return b"\n".join(filter(None, lines))


def _digest(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")


def _name(secret: bytes, nonce: bytes) -> bytes:
    """Return a nonce-dependent tag that identifies a secret to a peer that also knows it."""
    return _digest(secret, b"which secret" + nonce)[:_NAME_BYTES]


class SecretStream(CodedStream):
    """A stream whose data is authenticated with a shared secret, but not encrypted."""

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
        self._sent = self._received = 0  # record sequence numbers
        self._incoming = bytearray()  # received bytes that have not been parsed into records yet
        self._data = memoryview(b"")  # unread data of the current verified record

    def secure(self, timeout: float | None) -> frozenset[ServerID] | None:
        """Derive the session keys. Return None, because a shared secret proves no server id."""
        self._enter()
        try:
            self._agree(Deadline(self._runtime, timeout))
            return None
        except RPCTimeoutError:
            raise  # a subclass of OSError, which must not be reported as a lost connection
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
            # If no secret matches, reply with zeros, which give the peer nothing to test guesses
            # against.
            answer = _name(known[0], mine) if known else bytes(_NAME_BYTES)
            self._send_raw(_MARK + mine + answer, deadline)
        if not known:
            raise ProtocolError(f"{self.peer} uses another secret: all servers need the same one")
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
        """Verify and consume the next record. Return False if it has not fully arrived yet."""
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
        return ConnectionLostError(f"data from {self.peer} was modified in transit")
