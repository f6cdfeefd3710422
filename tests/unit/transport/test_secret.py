"""Test the shared secret: it encrypts, and peers without it and altered data are rejected."""

import logging
import socket
import ssl
from contextlib import closing

import pytest

from raft.errors import (
    ConnectionLostError,
    InvalidConfigError,
    PeerUnreachableError,
    ProtocolError,
    TransportError,
)
from raft.runtime import THREADS
from raft.testing.transport_contract import InBackground, raised_by
from raft.transport import TCPTransport, TLSTransport
from raft.transport.secret import SecretStream, _derive_key, check_secrets
from raft.transport.tls import TLSStream
from tests.unit.transport.certificates import Authority
from tests.unit.transport.tools import REQUEST, RESPONSE, WAIT_TIMEOUT, dial

OLD, NEW = b"the secret of before".ljust(32), b"the secret from now on".ljust(32)
TEXT = b"3f" * 16
CERTIFICATE = "a certificate instead of a secret"


@pytest.fixture
def make(tmp_path):
    """Return a function that makes transports with a secret, and closes them at the end."""
    made = []

    def make(server_id, secret):
        if secret is CERTIFICATE:
            contexts = Authority(tmp_path).contexts(server_id)
            transport = TLSTransport("127.0.0.1:0", timeout=WAIT_TIMEOUT, ssl_context=contexts)
        else:
            transport = TCPTransport("127.0.0.1:0", timeout=WAIT_TIMEOUT, secret=secret)
        transport.identify(server_id, lambda: "cluster")
        transport.deliver_to(lambda rpc: rpc.respond(RESPONSE))
        made.append(transport)
        return transport

    yield make
    for transport in made:
        transport.close()


def call(one, other):
    return one.append_entries("b", other.local_addr(), REQUEST)


@pytest.mark.parametrize(
    ("dialing", "dialed"),
    [
        (OLD, OLD),
        (OLD, (OLD, NEW)),
        ((NEW, OLD), (OLD, NEW)),
        (NEW, (NEW,)),
        pytest.param(TEXT * 1000, TEXT * 1000, id="long"),
        (TEXT + b"\n", TEXT),
        (TEXT, TEXT + b"\r\n"),
        (b"\xef\xbb\xbf" + TEXT + b"\r\n", TEXT + b"\n"),
        (TEXT + b"\n\n", TEXT + b"\n"),
        (TEXT + b"\n", b"\n" + TEXT + b"\n\n"),
        (b"\n  " + TEXT + b" \r\n\r\n", (OLD, TEXT + b"\t\n")),
        (TEXT + b"\r\n" + TEXT + b"\r\n", TEXT + b"\n" + TEXT),
    ],
)
def test_a_peer_with_a_matching_secret_is_accepted(make, dialing, dialed):
    """Several let one be replaced by another while servers restart in turn.

    A file that an editor has saved with another end holds the same.
    """
    assert call(make("a", dialing), make("b", dialed)) == RESPONSE


@pytest.mark.parametrize(
    ("dialing", "dialed", "reason", "complaint"),
    [
        (OLD, NEW, "uses another secret", "uses another secret"),
        ((OLD, NEW), NEW, "uses another secret", "uses another secret"),
        (TEXT + b"\n" + NEW, TEXT, "uses another secret", "uses another secret"),
        (None, NEW, "only one end uses a secret", "uses no secret, and this side does"),
        (NEW, None, "only one end uses a secret", "uses a secret or certificates, and this side"),
        (CERTIFICATE, NEW, "may use a secret instead", "uses certificates, and this side uses a"),
        (NEW, CERTIFICATE, "uses certificates, and this side", "uses a secret, and this side uses"),
    ],
)
def test_a_secret_mismatch_is_rejected_and_reported_at_both_ends(
    make, caplog, dialing, dialed, reason, complaint
):
    caplog.set_level(logging.WARNING, "raft.transport")
    a, b = make("a", dialing), make("b", dialed)

    error = raised_by(lambda: call(a, b))

    assert isinstance(error, TransportError)
    assert reason in str(error)
    b.close()
    assert any(complaint in record.getMessage() for record in caplog.records)


def test_a_certificate_is_refused_even_if_the_context_was_made_to_trust_it(tmp_path, monkeypatch):
    contexts = Authority(tmp_path).contexts("b")
    monkeypatch.setattr("raft.transport.secret._context", lambda *_, **__: contexts.client)
    near, far = socket.socketpair()
    dialing = SecretStream(near, "peer", THREADS, lambda _: None, (OLD,), inbound=False)
    dialed = TLSStream(far, "peer", THREADS, lambda _: None, contexts.server, inbound=True)
    accepting = InBackground(lambda: dialed.secure(WAIT_TIMEOUT))

    with closing(dialing), closing(dialed):
        with pytest.raises(ProtocolError, match="uses certificates"):
            dialing.secure(WAIT_TIMEOUT)
        accepting.outcome()


def test_a_peer_that_knows_only_the_public_name_of_the_key_is_refused(make):
    name, _ = _derive_key(check_secrets(OLD)[0])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_psk_client_callback(lambda _: (name, bytes(32)))

    with dial(make("b", OLD)) as sock, pytest.raises(ssl.SSLError, match="alert"):
        context.wrap_socket(sock)


def test_the_key_and_its_name_stay_the_same_between_versions(make):
    """Both values were computed with `openssl dgst -sha256 -hmac`."""
    key = bytes.fromhex("71491ea03cda318c63ae34599a3033c65a9eb1976f9b159b1d54cfaa53b6e2d0")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.set_psk_client_callback(lambda _: ("raft-secret-eb986260b1bb6605", key))

    with context.wrap_socket(dial(make("b", TEXT + b"\n"))) as sock:
        assert sock.version() == "TLSv1.3"
        assert sock.group()  # a key exchange, so a leaked secret decrypts no recorded traffic


def test_a_python_without_pre_shared_keys_says_so(monkeypatch):
    monkeypatch.setattr(ssl, "HAS_PSK_TLS13", False)

    with pytest.raises(InvalidConfigError, match=r"needs TLS 1\.3 with pre-shared keys"):
        TCPTransport("127.0.0.1:0", secret=OLD)


@pytest.mark.parametrize(
    "secret", [b"", b"short", b" " * 40, "a string of many letters", (), [OLD, b"x"]]
)
def test_a_weak_secret_is_refused_before_anything_is_bound(secret):
    with pytest.raises(InvalidConfigError, match="secret"):
        TCPTransport("127.0.0.1:0", secret=secret)


class Wire:
    """Two ends that know the secret, and an attacker between them who has the sockets."""

    def __init__(self):
        self.sockets = []
        self.ends = []
        for inbound in (False, True):
            near, far = socket.socketpair()
            far.settimeout(WAIT_TIMEOUT)
            self.sockets.append(far)
            end = SecretStream(near, "peer", THREADS, lambda _: None, (OLD,), inbound=inbound)
            self.ends.append(end)
        securing = [InBackground(lambda e=end: e.secure(WAIT_TIMEOUT)) for end in self.ends]
        dialing, dialed = self.sockets
        for source, sink in (dialing, dialed), (dialed, dialing), (dialing, dialed):
            sink.sendall(source.recv(65536))
        assert [each.outcome() for each in securing] == [None, None]

    def close(self):
        for each in (*self.ends, *self.sockets):
            each.close()

    def sent(self, data):
        """What the dialing end makes of some data."""
        self.ends[0].send(data, WAIT_TIMEOUT)
        return self.sockets[0].recv(65536)

    def arrives(self, raw, end=1):
        """What an end reads of raw bytes."""
        self.sockets[end].sendall(raw)
        buffer = bytearray(100)
        return bytes(buffer[: self.ends[end].receive_into(memoryview(buffer), WAIT_TIMEOUT)])


@pytest.fixture
def wire():
    wire = Wire()
    yield wire
    wire.close()


def test_authenticated_frames_arrive_unchanged(wire):
    assert wire.arrives(wire.sent(b"one")) == b"one"
    assert wire.arrives(wire.sent(b"two")) == b"two"


def test_data_is_not_readable_on_the_wire(wire):
    assert b"4242 4242" not in wire.sent(b"card 4242 4242 4242 4242")


@pytest.mark.parametrize("position", [0, 4, 5, -1])
def test_a_changed_byte_ends_the_connection(wire, position):
    raw = bytearray(wire.sent(b"hello"))
    raw[position] ^= 1

    assert isinstance(raised_by(lambda: wire.arrives(bytes(raw) + bytes(99))), ConnectionLostError)


def test_a_record_that_is_left_out_or_sent_back_ends_the_connection(wire):
    first, second = wire.sent(b"one"), wire.sent(b"two")

    assert isinstance(raised_by(lambda: wire.arrives(first, end=0)), ConnectionLostError)
    assert isinstance(raised_by(lambda: wire.arrives(second)), ConnectionLostError)


def test_a_repeated_record_ends_the_connection(wire):
    first = wire.sent(b"one")
    assert wire.arrives(first) == b"one"

    assert isinstance(raised_by(lambda: wire.arrives(first)), ConnectionLostError)


def test_nothing_can_be_recorded_and_played_again():
    """Each connection has keys of its own."""
    one, other = Wire(), Wire()
    try:
        assert isinstance(raised_by(lambda: other.arrives(one.sent(b"hello"))), ConnectionLostError)
    finally:
        one.close()
        other.close()


def test_a_peer_that_ends_in_the_handshake_is_named():
    near, far = socket.socketpair()
    stream = SecretStream(near, "peer:1", THREADS, lambda _: None, (OLD,), inbound=True)
    far.close()

    error = raised_by(lambda: stream.secure(WAIT_TIMEOUT))

    assert isinstance(error, ConnectionLostError | ProtocolError | PeerUnreachableError)
    assert "peer:1" in str(error)
    stream.close()
