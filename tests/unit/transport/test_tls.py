"""Test TLS peer authentication, the errors for rejected peers, and resource cleanup."""

import io
import os
import queue
import re
import shutil
import socket
import ssl
import subprocess
import threading
import time
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from raft.errors import (
    InvalidConfigError,
    PeerUnreachableError,
    RPCTimeoutError,
    TransportError,
    TransportShutdownError,
    WrongServerError,
)
from raft.messages import InstallSnapshotRequest, RPCHeader
from raft.runtime import THREADS
from raft.testing.cluster import wait_for
from raft.testing.transport_contract import InBackground, Zeros, answer_with, raised_by
from raft.transport import MutualTLS, TCPTransport, TLSTransport
from raft.transport.certificates import certificate_ids, server_uri
from raft.transport.listening import split_address
from raft.transport.network import NetworkTransport
from tests.amounts import amount
from tests.unit.transport.certificates import Authority
from tests.unit.transport.tools import (
    HEARTBEAT,
    INSTALLED,
    REQUEST,
    RESPONSE,
    WAIT_TIMEOUT,
    complaints,
    dial,
    is_closed_by_peer,
    open_descriptors,
    transport_threads,
)

pytestmark = pytest.mark.slow

URI, DNS = x509.UniformResourceIdentifier, x509.DNSName


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
def stranger(tmp_path):
    return Authority(tmp_path, "strange ca")


@pytest.fixture
def make(authority):
    made = []

    def transport(server_id, ssl_context=None, kind=TLSTransport, **options):
        if kind is TLSTransport:
            options["ssl_context"] = ssl_context or authority.contexts(server_id)
        one = kind("127.0.0.1:0", **{"timeout": WAIT_TIMEOUT, **options})
        # An attacker does without its own `identify`, which refuses another server's certificate.
        NetworkTransport.identify(one, server_id, lambda: "cluster")
        made.append(one)
        return one

    yield transport
    for one in made:
        one.close()
    assert transport_threads() == []


@pytest.fixture
def inbox():
    """What was delivered, by whomever; answered at once."""
    return []


@pytest.fixture
def b(make, inbox):
    """A server `b` that serves."""
    return serving(make("b"), inbox)


def serving(transport, inbox):
    def take(rpc):
        inbox.append(rpc.command)
        rpc.respond(INSTALLED if isinstance(rpc.command, InstallSnapshotRequest) else RESPONSE)

    transport.deliver_to(take)
    return transport


def call(a, b, server_id="b", timeout=None):
    """Send a request in the name that `a` greets with."""
    request = replace(REQUEST, header=RPCHeader(a._identity.server_id, "a:1"))
    return a.append_entries(server_id, b.local_addr(), request, timeout)


# ---- ids in certificates ----


@pytest.mark.parametrize(
    ("server_id", "uri"),
    [
        ("node1", "raft:server:node1"),
        ("10.0.0.1:7000", "raft:server:10.0.0.1%3A7000"),
        ("a b/ü%", "raft:server:a%20b%2F%C3%BC%25"),
    ],
)
def test_any_id_can_be_written_as_a_uri(server_id, uri):
    assert server_uri(server_id) == uri
    assert certificate_ids({"subjectAltName": (("URI", uri),)}) == {server_id}


@pytest.mark.parametrize(
    ("names", "ids"),
    [
        # The certificate of any web server of the same authority would be one of a member.
        ([("DNS", "n2"), ("DNS", "www.corp.example"), ("URI", server_uri("n1"))], {"n1"}),
        # So the released state cef9055 had it. The node says that it should be issued again.
        ([("DNS", "n2"), ("DNS", "*.example"), ("URI", "https://n3")], {"n2"}),
        *(
            ([("URI", f"raft:server:{written}")], set())  # there is one way to write an id
            for written in ("n%32", "", "%6E2", "n2%20%", "a%2fb", "%00x%", "%ff")
        ),
        ([("IP Address", "10.0.0.1"), ("URI", "https://b"), ("email", "b@b")], set()),
        ([("URI", "raft:client:b")], set()),
        ([], set()),
    ],
)
def test_an_id_is_what_a_uri_names_or_else_a_host(names, ids):
    certificate = {"subject": ((("commonName", "b"),),), "subjectAltName": tuple(names)}

    assert certificate_ids(certificate) == ids
    assert certificate_ids({}) == frozenset()


@pytest.mark.parametrize(
    ("server_id", "names"),
    [
        ("b", [URI(server_uri("b")), DNS("www.corp.example")]),
        ("node-2.example", [URI(server_uri("node-1")), URI(server_uri("node-2.example"))]),
        ("10.0.0.1:7000/ü", [URI(server_uri("10.0.0.1:7000/ü"))]),
    ],
)
def test_a_server_is_known_by_any_id_in_its_certificate(make, authority, inbox, server_id, names):
    b = serving(make(server_id, authority.contexts(names=names)), inbox)

    assert call(make("a"), b, server_id) == RESPONSE


# ---- who of those may come in ----


@pytest.mark.parametrize("authorize", [{"a", "b"}, ["a", "b"], lambda server_id: server_id in "ab"])
def test_only_authorized_clients_are_accepted(make, inbox, authorize):
    b = serving(make("b", authorize=authorize), inbox)

    assert call(make("a"), b) == RESPONSE
    with pytest.raises(TransportError):
        call(make("c"), b)


def test_a_client_rejects_an_unauthorized_server(make, inbox):
    b = serving(make("b"), inbox)

    with pytest.raises(WrongServerError, match="is not authorized: b"):
        call(make("a", authorize={"a", "c"}), b)


def test_an_authorization_that_raises_lets_nobody_in(make, inbox, caplog):
    def authorize(server_id):
        raise RuntimeError("the directory is down")

    b = serving(make("b", authorize=authorize), inbox)

    with pytest.raises(TransportError):
        call(make("a"), b)
    assert "refusing the connection server=a" in caplog.text


@pytest.mark.parametrize("authorize", ["n1", b"n1", 7])
def test_an_authorization_of_another_kind_is_refused_before_anything_is_bound(make, authorize):
    with pytest.raises(InvalidConfigError, match="authorize must be a set"):
        make("a", authorize=authorize)


# ---- contexts ----


def without_verification(contexts):
    contexts.server.verify_mode = ssl.CERT_NONE


def with_host_names(contexts):
    contexts.client.check_hostname = True


def with_old_versions(contexts):
    contexts.server.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED


@pytest.mark.parametrize(
    ("spoil", "hint"),
    [
        (without_verification, "CERT_REQUIRED"),
        (with_host_names, "check_hostname = False"),
        (with_old_versions, "minimum_version"),
    ],
)
def test_contexts_that_would_let_strangers_in_are_refused(authority, spoil, hint):
    contexts = authority.contexts("a")
    spoil(contexts)

    with pytest.raises(InvalidConfigError, match=hint):
        MutualTLS(contexts.server, contexts.client)


def test_contexts_stand_on_their_own_side(authority):
    contexts = authority.contexts("a")

    with pytest.raises(InvalidConfigError, match="server must be"):
        MutualTLS(contexts.client, contexts.client)
    with pytest.raises(InvalidConfigError, match="client must be"):
        MutualTLS(contexts.server, contexts.server)


def test_files_that_do_not_serve_are_named(authority, tmp_path):
    certificate, key = authority.issue("a")
    other_key = authority.issue("a")[1]
    text = tmp_path / "text"
    text.write_text("no certificate")
    locked = authority.issue("a", password="secret")

    for files, name in [
        ((tmp_path / "none", key, authority.file), "none"),
        ((certificate, other_key, authority.file), other_key.name),
        ((certificate, key, text), "text"),
        ((certificate, key, tmp_path / "gone"), "gone"),
        ((*locked, authority.file), locked[1].name),
    ]:
        with pytest.raises(InvalidConfigError, match=name):
            MutualTLS.from_files(*files)
    MutualTLS.from_files(*locked, authority.file, "secret")


def test_a_certificate_that_nobody_would_accept_is_refused_where_it_is_loaded(authority, stranger):
    expired = authority.issue("a", expired=True)

    with pytest.raises(InvalidConfigError, match="has expired"):
        MutualTLS.from_files(*expired, authority.file)
    with pytest.raises(InvalidConfigError, match="not yet valid"):
        MutualTLS.from_files(*authority.issue("a", early=True), authority.file)
    with pytest.raises(InvalidConfigError, match="issuer certificate"):
        MutualTLS.from_files(*stranger.issue("a"), authority.file)


def test_a_single_context_is_refused_before_anything_is_bound(authority):
    before = open_descriptors()

    with pytest.raises(InvalidConfigError, match=r"MutualTLS\.from_files"):
        TLSTransport("127.0.0.1:0", ssl_context=authority.contexts("a").server)

    assert open_descriptors() == before


def test_tls_may_listen_outside_loopback(make, caplog):
    make("a", advertise="10.0.0.1:7000")
    TLSTransport("0.0.0.0:0", "10.0.0.1:7000", ssl_context=make("b")._tls.contexts).close()

    assert complaints(caplog) == []


def test_connections_use_tls_1_3_without_compression(make, b):
    context = make("a")._tls.contexts.client
    with context.wrap_socket(dial(b)) as sock:
        assert sock.version() == "TLSv1.3"
        assert sock.compression() is None


# ---- who is refused ----


def test_the_dialing_side_wants_the_id_it_dials_in_the_certificate(make, authority, inbox, caplog):
    b = serving(make("b", authority.contexts("x")), inbox)  # says it is b, and cannot prove it

    with pytest.raises(WrongServerError, match="does not name server b: it names x"):
        call(make("a"), b)

    assert inbox == []


def test_a_stranger_is_told_nothing(make, authority):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        calling = InBackground(lambda: make("a").append_entries("b", address, REQUEST))
        sock, _ = listener.accept()
        with authority.contexts("x").server.wrap_socket(sock, server_side=True) as stranger:
            stranger.settimeout(WAIT_TIMEOUT)

            assert stranger.recv(1) == b""

    assert isinstance(calling.outcome(), WrongServerError)


def test_the_dialed_side_wants_the_claimed_id_in_the_certificate(make, authority, b, inbox, caplog):
    liar = make("a", authority.contexts("x"))

    for _ in range(3):
        with pytest.raises(WrongServerError, match="does not name server a: it names x"):
            call(liar, b)

    assert inbox == []
    b.close()
    assert len(complaints(caplog)) == 1


def test_a_client_without_an_id_is_rejected(make, authority, b, inbox):
    with pytest.raises(WrongServerError, match="no id given"):
        call(make("", authority.contexts("a")), b)

    assert inbox == []


def test_a_certificate_that_names_nobody_is_refused(make, authority, b, inbox):
    nobody = make("b", authority.contexts(names=[]))  # whatever its common name

    with pytest.raises(WrongServerError, match="names none"):
        call(nobody, b)
    with pytest.raises(WrongServerError, match="names none"):
        call(make("a"), serving(nobody, inbox))

    assert inbox == []


def test_the_server_id_is_verified_even_if_none_is_expected(make, authority, b, inbox):
    assert call(make("a"), b, "") == RESPONSE

    liar = serving(make("c", authority.contexts("x")), inbox)
    with pytest.raises(WrongServerError):
        call(make("a"), liar, "")


def refused_dialing(make, authority, stranger, how):
    """A transport whose dialing must be refused, for one reason or another."""
    if how == "other authority":
        return make("a", stranger.contexts("a", trust=authority))
    if how == "expired":
        return make("a", authority.contexts("a", expired=True))
    if how == "no certificate":
        contexts = authority.contexts("a")
        bare = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        bare.check_hostname = False
        bare.minimum_version = ssl.TLSVersion.TLSv1_3  # some distributions leave that to OpenSSL
        bare.load_verify_locations(authority.file)
        return make("a", MutualTLS(contexts.server, bare))
    return make("a", kind=TCPTransport)


@pytest.mark.parametrize(
    ("how", "logged", "told"),
    [
        ("other authority", "self-signed|local issuer", "unknown ca"),
        ("expired", "certificate has expired", "certificate expired"),
        ("no certificate", "did not return a certificate", "certificate required"),
        ("plain text", "does not speak TLS", "TLS is on at one end only"),
    ],
)
def test_a_client_without_a_valid_certificate_is_rejected_and_logged_once(
    make, authority, stranger, b, inbox, caplog, how, logged, told
):
    refused, good = refused_dialing(make, authority, stranger, how), make("c")
    call(good, b)
    before = open_descriptors()

    errors = [raised_by(lambda: call(refused, b)) for _ in range(3)]

    assert call(good, b) == RESPONSE
    assert [command.header.id for command in inbox] == [good._identity.server_id] * 2
    for error in errors:
        assert isinstance(error, PeerUnreachableError)
        assert told in str(error)
    refused.close()
    b.close()
    assert open_descriptors() < before
    assert len(complaints(caplog)) == 1
    assert any(part in complaints(caplog)[0] for part in logged.split("|"))


@pytest.mark.parametrize(
    ("how", "told"), [("other authority", "certificate is refused"), ("expired", "has expired")]
)
def test_an_invalid_server_certificate_is_rejected(
    make, authority, stranger, inbox, caplog, how, told
):
    contexts = (
        authority.contexts("b", expired=True)
        if how == "expired"
        else stranger.contexts("b", trust=authority)
    )
    b, a = serving(make("b", contexts), inbox), make("a")
    before = open_descriptors()

    errors = [raised_by(lambda: call(a, b)) for _ in range(3)]

    assert inbox == []
    assert all(isinstance(e, TransportError) and told in str(e) for e in errors)
    a.close()
    b.close()
    assert open_descriptors() < before
    assert len(complaints(caplog)) == 1  # the dialed side says that it was refused


def test_tls_to_a_plain_port_is_refused_with_one_line(make, inbox, caplog):
    plain = serving(make("b", kind=TCPTransport), inbox)
    a = make("a")

    errors = [raised_by(lambda: call(a, plain)) for _ in range(3)]

    assert inbox == []
    assert all("TLS is on at one end only" in str(e) for e in errors)
    plain.close()
    assert ["this side uses neither" in line for line in complaints(caplog)] == [True]


# ---- handshakes that do not end ----


def hello(context):
    """What a client sends first."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(incoming, outgoing).do_handshake()
    return outgoing.read()


@pytest.mark.parametrize("share", [0, 2, 1])
def test_a_handshake_that_stalls_is_ended(make, inbox, caplog, share):
    b = serving(make("b", handshake_timeout=0.05), inbox)
    said = hello(make("a")._tls.contexts.client)

    with dial(b) as sock:
        sock.sendall(said[: len(said) // share] if share else b"")
        if share == 1:
            assert sock.recv(1)  # the server's part, which is not answered
            while sock.recv(65536):
                pass
        else:
            assert is_closed_by_peer(sock)

    b.close()
    assert len(complaints(caplog)) == 1
    assert transport_threads() == []


def test_a_handshake_that_stalls_holds_nobody_up(make, inbox):
    b = serving(make("b", handshake_timeout=60.0), inbox)
    with dial(b), dial(b) as half:
        half.sendall(b"\x16\x03\x01\x02\x00")

        assert call(make("a"), b) == RESPONSE


def test_closing_ends_a_handshake_that_stalls(make, inbox):
    b = serving(make("b", handshake_timeout=60.0), inbox)
    call(make("a"), b)
    with dial(b) as silent:
        assert call(make("a"), b) == RESPONSE  # so that the silent one has been accepted

        b.close()

        assert is_closed_by_peer(silent)
    assert transport_threads() == []


def test_dialing_a_silent_peer_times_out(make):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"

        error = raised_by(lambda: make("a").append_entries("b", address, REQUEST, 0.05))

    assert isinstance(error, RPCTimeoutError)


def test_closing_ends_a_dial_to_a_silent_peer(make):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        a = make("a")
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        calling = InBackground(lambda: a.append_entries("b", address, REQUEST, 60.0))
        accepted, _ = silent.accept()
        with accepted:
            assert accepted.recv(1) == b"\x16"

            a.close()

            assert isinstance(calling.outcome(), TransportShutdownError)


# ---- calls ----


def test_a_connection_is_used_again_though_tickets_come(make, authority, inbox):
    contexts = authority.contexts("b")
    contexts.server.num_tickets = 2  # they come behind the handshake, and look like an answer
    a, b = make("a"), serving(make("b", contexts), inbox)

    for _ in range(5):
        call(a, b)

    assert transport_threads() == ["raft-b-accept", "raft-b-conn-1"]


def test_contexts_of_tls_1_2_do(make, authority, inbox):
    contexts = authority.contexts("b")
    contexts.server.minimum_version = ssl.TLSVersion.TLSv1_2
    contexts.server.maximum_version = ssl.TLSVersion.TLSv1_2
    theirs = authority.contexts("a")
    theirs.client.minimum_version = ssl.TLSVersion.TLSv1_2
    a, b = make("a", theirs), serving(make("b", contexts), inbox)

    assert call(a, b) == RESPONSE
    with pytest.raises(TransportError, match="protocol version"):
        call(make("c"), b)


def test_a_snapshot_arrives_whole_and_heartbeats_pass_it(make):
    size = 24 * 1024 * 1024
    request = InstallSnapshotRequest(RPCHeader("a"), 3, 9, 2, size=size)
    a, b = make("a"), make("b")
    b.set_heartbeat_handler(answer_with(RESPONSE))
    snapshots = queue.Queue()
    b.deliver_to(snapshots.put)
    sending = InBackground(
        lambda: a.install_snapshot("b", b.local_addr(), request, Zeros(size), 60.0)
    )
    rpc = snapshots.get(timeout=WAIT_TIMEOUT)

    received = 0
    while received < size:
        received += len(rpc.reader.read(1024 * 1024))
        assert a.append_entries("b", b.local_addr(), HEARTBEAT) == RESPONSE
    rpc.respond(INSTALLED)

    assert received == size
    assert sending.outcome() == INSTALLED


# ---- certificates in life ----


def test_a_connection_ends_with_the_certificate_of_its_peer(make, inbox, monkeypatch):
    a, b = make("a"), serving(make("b"), inbox)
    assert call(a, b) == RESPONSE
    later = time.time_ns() + 61 * 86400 * 10**9
    monkeypatch.setattr(type(THREADS), "wall_time_ns", staticmethod(lambda: later))

    with pytest.raises(TransportError):
        call(a, b)


def test_a_revoked_certificate_opens_nothing(make, authority, inbox):
    files = {name: authority.issue(name) for name in "abc"}
    crl = authority.revoke(files["c"][0])

    def contexts(name):
        return MutualTLS.from_files(*files[name], authority.file, revoked=crl)

    b = serving(make("b", contexts("b")), inbox)

    assert call(make("a", contexts("a")), b) == RESPONSE
    with pytest.raises(TransportError):
        call(make("c", MutualTLS._load(*files["c"], authority.file, None)), b)
    with pytest.raises(InvalidConfigError, match="revoked"):
        contexts("c")


@pytest.mark.parametrize("days", [10, 60, 365 * 40])
def test_a_list_of_revoked_certificates_is_warned_of_before_it_ends(make, authority, caplog, days):
    """Without a valid one a server accepts nobody. After 2049 its end is written in another way."""
    files, stranger = authority.issue("a"), authority.issue("c")[0]
    crl = authority.revoke(stranger, days)

    a = make("a", MutualTLS.from_files(*files, authority.file, revoked=crl))

    assert (a.revocations_end() - time.time()) / 86400 == pytest.approx(days, abs=0.1)
    assert ("list of revoked certificates expires soon" in caplog.text) == (days == 10)


def test_a_list_of_revoked_certificates_that_does_not_serve_is_named(authority, tmp_path):
    """Lists are public and come from others; each certificate in one would be believed."""
    files = authority.issue("a")
    os.mkfifo(tmp_path / "fifo")
    both = authority.revoke(files[0]).read_bytes() + Authority(tmp_path, "other").file.read_bytes()
    (tmp_path / "both.crl").write_bytes(both)
    ended = authority.revoke(authority.issue("c")[0], days=-0.01)

    for revoked, told in [
        (ended, r"expired\. Renew the list of revoked"),
        (tmp_path / "both.crl", "also contains certificates"),
        (tmp_path / "fifo", "not a regular file"),
        (tmp_path / "gone", r"list of revoked certificates .*gone"),
    ]:
        with pytest.raises(InvalidConfigError, match=told):
            MutualTLS.from_files(*files, authority.file, revoked=revoked)


@pytest.mark.parametrize("early", ["certificate", "list"])
def test_files_that_are_not_valid_yet_name_both_times(authority, early):
    """A host whose clock was late was told that the list is of another authority."""
    files = authority.issue("a", early=early == "certificate")
    revoked = authority.revoke(authority.issue("c")[0], early=early == "list")

    with pytest.raises(InvalidConfigError, match="not yet valid") as raised:
        MutualTLS.from_files(*files, authority.file, revoked=revoked)

    said = re.search(r"clock reads (.*?) UTC.* valid from (.*?) UTC$", str(raised.value))
    now, start = map(datetime.fromisoformat, said.groups())
    assert round((start - now) / timedelta(days=1)) == 1
    assert "different CA" not in str(raised.value)


def test_a_server_that_was_revoked_gets_no_more_by_a_pipeline_that_was_open(make, inbox):
    a, b = make("a"), serving(make("b"), inbox)
    pipeline = a.append_entries_pipeline("b", b.local_addr())
    pipeline.append_entries(replace(REQUEST, header=RPCHeader("a", "a:1")))
    assert pipeline.receive(WAIT_TIMEOUT) == RESPONSE

    a.close_streams()

    with pytest.raises(TransportError):
        pipeline.append_entries(replace(REQUEST, header=RPCHeader("a", "a:1")))


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl program")
@pytest.mark.parametrize(("group", "is_taken"), [("P-256", True), ("ffdhe8192", False)])
def test_nobody_can_ask_for_a_slow_key_exchange(make, authority, inbox, group, is_taken):
    """CVE-2002-20001: 120 ms of CPU for each connection, without any certificate."""
    b = serving(make("b"), inbox)

    said = subprocess.run(
        ["openssl", "s_client", "-connect", b.local_addr(), "-groups", group, "-tls1_3"],
        input=b"",
        capture_output=True,
        check=False,
        timeout=WAIT_TIMEOUT,
    )

    assert (b"Server certificate" in said.stdout) is is_taken


@pytest.mark.skipif(
    not hasattr(ssl.SSLContext, "set_groups") or ssl.OPENSSL_VERSION_INFO < (3, 5),
    reason="needs Python 3.15 and OpenSSL 3.5",
)
@pytest.mark.parametrize(
    ("offered", "group"), [("", "X25519MLKEM768"), ("prime256v1", "secp256r1")]
)
def test_the_key_exchange_is_post_quantum_if_both_sides_can(make, authority, inbox, offered, group):
    b = serving(make("b"), inbox)
    context = authority.contexts("a").client
    if offered:
        context.set_ecdh_curve(offered)  # as earlier releases do

    with (
        socket.create_connection(split_address(b.local_addr()), WAIT_TIMEOUT) as sock,
        context.wrap_socket(sock) as secured,
    ):
        assert secured.group() == group


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs the openssl program")
def test_a_peer_sending_too_many_key_updates_is_disconnected(make, authority, inbox, caplog):
    """Each demand makes an answer that waits here until something is sent."""
    caplog.set_level("DEBUG", logger="raft")
    b = serving(make("b"), inbox)
    certificate, key = authority.issue("a")

    with subprocess.Popen(
        ["openssl", "s_client", "-connect", b.local_addr(), "-cert", certificate, "-key", key],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        bufsize=0,
    ) as client:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while client.poll() is None and time.monotonic() < deadline:
            with suppress(BrokenPipeError):
                client.stdin.write(b"K\n")  # it takes one demand from all that it reads at once
            time.sleep(0.001)
        client.kill()
    b.close()

    assert "sent too many TLS key update requests" in caplog.text


def test_a_context_that_was_weakened_afterwards_is_noticed(make, authority, inbox):
    weak = authority.contexts("b")
    b = serving(make("b", weak), inbox)
    weak.server.verify_mode = ssl.CERT_NONE

    with pytest.raises(TransportError):
        call(make("a"), b)
    assert inbox == []


def test_a_private_key_that_others_can_read_is_warned_of(authority, caplog):
    certificate, key = authority.issue("a")
    key.chmod(0o600)
    MutualTLS.from_files(certificate, key, authority.file)
    assert "private key" not in caplog.text

    key.chmod(0o640)
    MutualTLS.from_files(certificate, key, authority.file)

    assert f"private key is readable by other users (fix with chmod 600) path={key}" in caplog.text


# ---- reloading ----


def test_new_certificates_count_from_the_next_connection_on(make, authority, stranger, b, inbox):
    a, late = make("a"), make("c")
    pipeline = a.append_entries_pipeline("b", b.local_addr())

    b.reload(stranger.contexts("b"))

    pipeline.append_entries(REQUEST)  # what is open goes on
    assert pipeline.receive(WAIT_TIMEOUT) == RESPONSE
    pipeline.close()
    with pytest.raises(TransportError):
        call(late, b)
    late.reload(stranger.contexts("c"))
    assert call(late, b) == RESPONSE


def test_idle_connections_outlive_a_reload_until_they_are_closed(make, stranger, b):
    a = make("a")
    call(a, b)
    a.reload(stranger.contexts("a"))

    assert call(a, b) == RESPONSE
    a.close_streams()
    with pytest.raises(TransportError):
        call(a, b)


def test_the_certificate_of_another_server_is_refused_when_a_node_takes_it(make, authority):
    transport = make("b", authority.contexts("a"))

    with pytest.raises(
        InvalidConfigError, match="names a, not b: use this server's own certificate"
    ):
        transport.identify("b", lambda: "cluster")


@pytest.mark.parametrize("days", [10, 60])
def test_a_certificate_is_warned_of_two_weeks_ahead(make, authority, caplog, days):
    a = make("a")
    a.reload(authority.contexts("a", days=days))

    assert (a.certificate_end() - time.time()) / 86400 == pytest.approx(days, abs=0.1)
    assert ("certificate expires soon" in caplog.text) == (days == 10)


def test_a_certificate_is_warned_of_though_nobody_connects(make, caplog, monkeypatch):
    a = make("a")
    a.consumer()
    monkeypatch.setattr("raft.status.expiry._WARNING_PERIOD", 100 * 86400)

    wait_for(lambda: "certificate expires soon" in caplog.text)


def test_a_reload_of_what_nobody_would_accept_changes_nothing(make, authority, stranger, b):
    a = make("a")
    a.identify("a", lambda: "cluster")

    for contexts, told in [
        (None, r"MutualTLS\.from_files"),
        (authority.contexts("a", expired=True), "has expired"),
        (authority.contexts("a", early=True), "not yet valid"),
        (stranger.contexts("a", trust=authority), "issuer certificate"),
        (authority.contexts("c"), "names c, not a"),
    ]:
        with pytest.raises(InvalidConfigError, match=told):
            a.reload(contexts)

    assert call(a, b) == RESPONSE


def test_opening_and_closing_leaves_nothing_behind(authority):
    contexts = {each: authority.contexts(each) for each in "ab"}

    def cycle():
        a, b = (TLSTransport("127.0.0.1:0", ssl_context=contexts[each]) for each in "ab")
        a.identify("a", lambda: "cluster")
        b.identify("b", lambda: "cluster")
        serving(b, [])
        call(a, b)
        request = InstallSnapshotRequest(RPCHeader("a"), 3, 9, 2)
        a.install_snapshot("b", b.local_addr(), request, io.BytesIO())
        a.close()
        b.close()

    cycle()
    before = open_descriptors(), threading.active_count()
    for _ in range(amount(5, full=20)):
        cycle()

    assert (open_descriptors(), threading.active_count()) == before


# ---- docs/security.md ----

RECIPE = Path(__file__).parents[3] / "examples/deploy/openssl-certificates"


@pytest.mark.skipif(shutil.which("openssl") is None, reason="the recipe is for openssl")
def test_certificates_made_by_the_recipe_are_good(make, inbox, tmp_path):
    subprocess.run(["sh", RECIPE], cwd=tmp_path, check=True, capture_output=True)
    node1, node2 = (
        make(
            name,
            MutualTLS.from_files(
                tmp_path / f"{name}.crt", tmp_path / f"{name}.key", tmp_path / "ca.crt"
            ),
        )
        for name in ("node1", "node2")
    )

    assert call(node1, serving(node2, inbox), "node2") == RESPONSE


def test_a_request_in_another_server_s_name_is_never_delivered(make, b, inbox):
    """The certificate is `c`'s, the request says it comes from `a`."""
    c = make("c")

    assert isinstance(
        raised_by(lambda: c.append_entries("b", b.local_addr(), REQUEST)), TransportError
    )
    assert inbox == []
    assert call(make("a"), b) == RESPONSE
