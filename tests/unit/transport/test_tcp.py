"""Test TCP address parsing, listening and dialing."""

import errno
import socket
import threading
from contextlib import ExitStack, closing, nullcontext

import pytest

from raft.errors import ConnectionLostError, InvalidConfigError, PeerUnreachableError
from raft.runtime import THREADS
from raft.testing.cluster import wait_for
from raft.testing.transport_contract import InBackground, raised_by
from raft.transport import TCPStreamLayer, TCPTransport, dialing
from raft.transport.hashicorp import HashicorpTransport
from raft.transport.listening import join_address, listen, listen_on_each, split_address
from tests.names import NameServer, needs_ipv6
from tests.unit.transport.tools import (
    REQUEST,
    WAIT_TIMEOUT,
    address_without_listener,
    open_descriptors,
    telling,
)


@pytest.fixture
def layer():
    layer = TCPStreamLayer("127.0.0.1:0", None, THREADS)
    yield layer
    layer.close()


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("10.0.0.1:7000", ("10.0.0.1", 7000)),
        ("node.example:1", ("node.example", 1)),
        ("[::1]:7000", ("::1", 7000)),
        (":0", ("", 0)),
    ],
)
def test_addresses_are_taken_apart_and_put_together(text, parts):
    assert split_address(text) == parts
    assert join_address(*parts) == text


@pytest.mark.parametrize("text", ["", "host", "host:", "host:x", "host:65536", "::1:7000", "h:-1"])
def test_a_malformed_address_is_rejected(text):
    with pytest.raises(ValueError, match=r"form host:port|brackets"):
        split_address(text)


def test_port_zero_takes_a_free_one_and_tells(layer):
    host, port = split_address(layer.local_addr())

    assert host == "127.0.0.1"
    assert port > 0


@pytest.mark.parametrize("bind", ["0.0.0.0:0", ":0", "[::]:0"])
def test_an_address_nobody_can_dial_asks_for_another(bind):
    """Covers TRA-31 and TRA-32 of tests/scenarios.md."""
    before = open_descriptors()

    with pytest.raises(InvalidConfigError, match="not advertisable: pass advertise=") as caught:
        TCPTransport(bind)

    assert isinstance(caught.value, ValueError)
    assert open_descriptors() == before


@pytest.mark.parametrize("advertise", ["0.0.0.0:7000", ":7000", "host", "10.0.0.1:0", "[::]:1"])
def test_an_advertised_address_must_be_one_to_dial(advertise):
    with pytest.raises(InvalidConfigError, match="advertise"):
        TCPTransport("127.0.0.1:0", advertise=advertise)


def test_the_advertised_address_is_the_local_one():
    """Covers TRA-33 of tests/scenarios.md."""
    transport = TCPTransport("0.0.0.0:0", advertise="node.example:12345", unprotected=True)

    assert transport.local_addr() == "node.example:12345"
    transport.close()


def test_a_bind_address_without_a_meaning_here_is_named():
    with pytest.raises(OSError, match=r"bind address '\[::no\]:7000': "):
        TCPTransport("[::no]:7000")


def test_a_bind_address_that_is_none_names_its_fault():
    with pytest.raises(InvalidConfigError, match="bind address"):
        TCPTransport("nonsense")


@pytest.mark.parametrize(
    ("argument", "value"),
    [
        ("timeout", 0.0),
        ("timeout", float("inf")),
        ("timeout", float("nan")),
        ("handshake_timeout", -1.0),
        ("max_pool", -1),
        ("max_inbound", 0),
    ],
)
def test_an_argument_out_of_range_is_named_and_the_port_is_free_again(layer, argument, value):
    port = split_address(layer.local_addr())[1]
    layer.close()
    with pytest.raises(InvalidConfigError, match=f"^{argument} must be"):
        TCPTransport(f"127.0.0.1:{port}", **{argument: value})
    TCPTransport(f"127.0.0.1:{port}").close()


def test_a_bind_error_propagates(layer):
    with pytest.raises(OSError, match="in use"):
        TCPStreamLayer(layer.local_addr(), None, THREADS)


def test_an_address_outside_loopback_is_refused_without_a_secret():
    before = open_descriptors()

    with pytest.raises(InvalidConfigError) as caught:
        TCPTransport("0.0.0.0:0", advertise="10.0.0.1:7000")

    for word in ("10.0.0.1:7000", "SECRET_FILE", "secret=", "unprotected=True"):
        assert word in str(caught.value)
    assert open_descriptors() == before


def test_the_transport_for_go_servers_only_warns_outside_loopback(caplog):
    transport = HashicorpTransport("0.0.0.0:0", advertise="10.0.0.1:7000")
    transport.close()

    (said,) = transport.doubts()
    assert "unprotected=True" in said
    assert [r.getMessage() for r in caplog.records] == [said]


@pytest.mark.parametrize(
    ("bind", "options"),
    [
        ("127.0.0.1:0", {}),
        ("0.0.0.0:0", {"advertise": "10.0.0.1:7000", "secret": bytes(32)}),
        ("0.0.0.0:0", {"advertise": "10.0.0.1:7000", "unprotected": True}),
    ],
)
def test_an_address_that_is_protected_is_accepted(caplog, bind, options):
    transport = TCPTransport(bind, **options)
    transport.close()

    assert transport.doubts() == []
    assert not caplog.records


@needs_ipv6
@pytest.mark.parametrize("bind", ["[::]:0", ":0"])
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_the_ipv6_wildcard_accepts_both_families(bind, host):
    with listen(bind) as listening:
        socket.create_connection((host, listening.getsockname()[1]), WAIT_TIMEOUT).close()


@needs_ipv6
def test_a_name_of_both_families_is_bound_as_the_port_asks(monkeypatch):
    NameServer(monkeypatch).records["own.test"] = ["::1", "127.0.0.1"]
    sockets = [listen("own.test:0"), listen("own.test:0", prefer_ipv4=True)]
    sockets += listen_on_each("own.test:0")

    with ExitStack() as opened:
        hosts = [opened.enter_context(each).getsockname()[0] for each in sockets]

    assert hosts == ["::1", "127.0.0.1"] * 2


# ---- dialing ----


def test_nobody_listening_is_unreachable(layer):
    with address_without_listener() as address:
        error = raised_by(lambda: layer.dial(address, WAIT_TIMEOUT))

    assert isinstance(error, PeerUnreachableError)
    assert str(error).startswith(f"failed to connect to peer: {address}")


def test_sockets_send_at_once_and_probe_the_silent(layer):
    near = layer.dial(layer.local_addr(), WAIT_TIMEOUT)
    far = layer.accept(WAIT_TIMEOUT)

    for stream in (near, far):
        assert stream.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert stream.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_accepting_gives_up_when_nobody_comes(layer):
    assert layer.accept(0.01) is None


def test_closing_the_layer_closes_every_stream(layer):
    near = layer.dial(layer.local_addr(), WAIT_TIMEOUT)
    far = layer.accept(WAIT_TIMEOUT)
    waiting = InBackground(lambda: far.wait_readable(60.0))
    accepting = InBackground(lambda: layer.accept(60.0))

    layer.close()

    waiting.outcome()  # an error, or the end that closing the other side made
    assert isinstance(accepting.outcome(), ConnectionLostError)
    assert near.sock.fileno() == far.sock.fileno() == -1


def test_closing_the_layer_gives_up_dialing(monkeypatch):
    full = socket.socket()
    full.bind(("127.0.0.1", 0))
    full.listen(0)
    address = join_address(*full.getsockname())
    layer = TCPStreamLayer("127.0.0.1:0", None, THREADS)
    # What is not accepted fills the backlog, until a further connection has to wait.
    dials = iter(lambda: layer.dial(address, 0.2), None)
    with pytest.raises(PeerUnreachableError, match="no answer"):
        list(dials)
    begun = threading.Event()
    monkeypatch.setattr(layer, "_register_socket", telling(begun, layer._register_socket))
    waiting = InBackground(lambda: layer.dial(address, 60.0))
    assert begun.wait(WAIT_TIMEOUT)

    layer.close()

    assert isinstance(waiting.outcome(), PeerUnreachableError)
    full.close()


def test_a_closed_layer_does_not_dial(layer):
    address = layer.local_addr()
    layer.close()

    with pytest.raises(PeerUnreachableError):
        layer.dial(address, WAIT_TIMEOUT)


# ---- names ----


def test_names_are_resolved_anew_at_each_dial(layer, monkeypatch):
    port = split_address(layer.local_addr())[1]
    hosts = iter(["127.0.0.1", "127.0.0.1"])
    asked = []
    ask = dialing._getaddrinfo

    def answer(host, port, flags):
        if host != "moving.example":
            return ask(host, port, flags)
        if flags:
            raise socket.gaierror("a name")
        asked.append(host)
        return ask(next(hosts), port, 0)

    monkeypatch.setattr(dialing, "_getaddrinfo", answer)
    layer.dial(f"moving.example:{port}", WAIT_TIMEOUT)
    layer.dial(f"moving.example:{port}", WAIT_TIMEOUT)

    assert len(asked) == 2


@pytest.mark.parametrize("hangs", [False, True], ids=["fails", "hangs"])
def test_the_last_address_of_a_name_outlasts_a_lookup_that(layer, monkeypatch, hangs):
    names, address = NameServer(monkeypatch), layer.local_addr().replace("127.0.0.1", "a.test")
    names.records["a.test"] = ["127.0.0.1"]
    layer.dial(address, WAIT_TIMEOUT)
    names.records.clear()

    with names.hanging() if hangs else nullcontext():
        assert layer.dial(address, WAIT_TIMEOUT).peer == address


def test_a_protocol_without_a_handshake_forgets_a_deleted_name(layer, monkeypatch):
    hashicorp = pytest.importorskip("raft.transport.hashicorp")
    monkeypatch.setattr(dialing, "_SLOW_LOOKUP", WAIT_TIMEOUT)
    names, address = NameServer(monkeypatch), layer.local_addr().replace("127.0.0.1", "a.test")
    names.records["a.test"] = ["127.0.0.1"]
    with closing(hashicorp.HashicorpTransport("127.0.0.1:0")) as transport:
        transport._layer.dial(address, WAIT_TIMEOUT)
        names.records.clear()
        transport._layer.dial(address, WAIT_TIMEOUT)
        names.error = socket.EAI_NONAME

        with pytest.raises(PeerUnreachableError):
            transport._layer.dial(address, WAIT_TIMEOUT)


def test_a_tracked_peer_is_resolved_again_without_being_dialed(layer, monkeypatch):
    monkeypatch.setattr(dialing, "_REFRESH_INTERVAL", 0.0)
    monkeypatch.setattr(layer._peer_check, "allow", lambda: True)
    names = NameServer(monkeypatch)
    layer.track_peers(lambda: ["malformed", "a.test:1"])

    def known_address():
        layer.accept(0.0)
        return [found[0][4][0] for found, _ in layer._resolver._known.copy().values()]

    assert known_address() == []
    for address in ("127.0.0.1", "127.0.0.2"):
        names.records["a.test"] = [address]
        wait_for(lambda address=address: known_address() == [address], WAIT_TIMEOUT)


def test_every_address_of_a_name_is_tried(layer, monkeypatch):
    port = split_address(layer.local_addr())[1]
    ask = dialing._getaddrinfo

    def answer(host, port, flags):
        if flags:
            raise socket.gaierror("a name")
        return ask("127.0.0.1", split_address(dead)[1], 0) + ask("127.0.0.1", port, 0)

    monkeypatch.setattr(dialing, "_getaddrinfo", answer)

    with address_without_listener() as dead:
        assert layer.dial(f"two.example:{port}", WAIT_TIMEOUT).peer == f"two.example:{port}"


def test_a_resolver_that_hangs_does_not_hold_up_the_caller(layer, monkeypatch):
    hang = threading.Event()
    asked = []

    def answer(host, port, flags):
        if flags:
            raise socket.gaierror("a name")
        asked.append(host)
        hang.wait(WAIT_TIMEOUT)
        return []

    monkeypatch.setattr(dialing, "_getaddrinfo", answer)
    errors = [raised_by(lambda: layer.dial("slow.example:1", 0.02)) for _ in range(3)]
    waiting = InBackground(lambda: layer.dial("slow.example:1", 60.0))
    layer.close()
    errors.append(waiting.outcome())
    hang.set()

    assert all(isinstance(error, PeerUnreachableError) for error in errors)
    assert len(asked) <= 2


def test_a_name_without_address_is_unreachable(layer, monkeypatch):
    def answer(host, port, flags):
        raise socket.gaierror("no such name")

    monkeypatch.setattr(dialing, "_getaddrinfo", answer)

    with pytest.raises(PeerUnreachableError, match="no such name"):
        layer.dial("nowhere.example:1", WAIT_TIMEOUT)


@pytest.mark.parametrize("address", ["nonsense", "a..b:1", "x" * 300 + ":1"])
def test_a_target_that_is_no_address_is_unreachable(address):
    transport = TCPTransport("127.0.0.1:0")

    with pytest.raises(PeerUnreachableError):
        transport.append_entries("b", address, REQUEST)
    transport.close()


def test_the_ipv6_wildcard_falls_back_to_ipv4_if_the_kernel_has_no_ipv6(monkeypatch):
    def create_server(name, *, family, **_):
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return name

    monkeypatch.setattr(socket, "create_server", create_server)

    assert listen("[::]:7000") == ("0.0.0.0", 7000)
    with pytest.raises(OSError, match="not supported"):
        listen("[::1]:7000")
