"""Test `raft.embed` in this process. tests/e2e/processes/test_web_servers.py has real servers."""

import logging
import os
import signal
import urllib.request

import pytest

import raft
from examples.ports import free_address
from raft.messages import RequestPreVoteRequest, RPCHeader
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger


class SizedLedger(Ledger):
    def __len__(self):  # so it is false while it is empty
        return len(self.rows)


@pytest.fixture(autouse=True)
def _one_host(hosts, monkeypatch):
    hosts.members = {"n1": free_address()}
    hosts.log_in("n1")
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


@pytest.mark.parametrize(
    "app", [None, f"{__name__}:Ledger", Ledger, SizedLedger(), lambda folder: Ledger()]
)
def test_any_form_of_an_application_is_served_exactly_once_on_the_socket(app, monkeypatch):
    if app is not None:
        monkeypatch.delenv("RAFT_APP")

    with raft.embed(app) as node, raft.RaftClient() as client:
        for caller in node, client:
            caller.call(b"paid", WAIT_TIMEOUT, operation_id="order 1")

        assert node.query(b"") == ["paid"]


def test_the_node_follows_the_variables_and_releases_its_ports(hosts, monkeypatch):
    (hosts.root / "secret").touch(0o600)
    (hosts.root / "secret").write_text("5e" * 32)
    health, clients = free_address(), free_address()
    hosts.variables = {"SECRET_FILE": "secret", "RAFT_HEALTH": health, "RAFT_CLIENTS": clients}
    request = RequestPreVoteRequest(RPCHeader("n2"), 0, 0, 0)

    for hosts.release in "ab":
        hosts.log_in("n1")
        with raft.embed(), raft.RaftClient(f"tcp://{clients}") as client:
            client.call(hosts.release.encode(), WAIT_TIMEOUT)
            rows = client.query(b"")
            with urllib.request.urlopen(f"http://{health}/livez", timeout=WAIT_TIMEOUT) as response:
                assert response.status == 200
            without_secret = raft.TCPTransport("127.0.0.1:0")
            with pytest.raises(raft.TransportError, match="secret"):
                without_secret.request_pre_vote("n1", hosts.members["n1"], request)
            without_secret.close()

    assert rows == ["a", "b"]
    assert not os.path.exists("n1.sock")


def test_a_development_node_warns_and_leaves_logging_and_signal_handlers_alone(monkeypatch, caplog):
    for name in "HOST", "MEMBERS", "FOLDER":
        monkeypatch.delenv(name)
    caplog.set_level(logging.DEBUG, "raft")
    signal.signal(signal.SIGTERM, print)

    with raft.embed():
        assert logging.getLogger("raft").level == logging.DEBUG
        assert signal.getsignal(signal.SIGTERM) is print

    assert [i.levelname for i in caplog.records if "development node" in i.message] == ["WARNING"]


def as_under_ddtrace(old_signal, flush):
    """Return a handler with the names of ddtrace's. It does not really kill the process."""

    def _raise_default(*_):
        pass

    def wrap_signals(*arguments):
        flush()
        old_signal(*arguments)

    if old_signal is signal.SIG_DFL:
        old_signal = _raise_default
    wrap_signals.__module__ = _raise_default.__module__ = "ddtrace.internal.utils.signals"
    return wrap_signals


def test_the_node_stops_before_a_tracing_agent_flushes_and_kills_the_process():
    states, handler = [], signal.SIG_DFL
    for _ in "tracer", "profiler":
        handler = as_under_ddtrace(handler, lambda: states.append(node.state()))
    signal.signal(signal.SIGTERM, handler)

    with raft.embed() as node, pytest.raises(SystemExit):
        signal.raise_signal(signal.SIGTERM)

    assert states == [raft.RaftState.SHUTDOWN] * 2


def test_the_node_serves_on_if_a_tracing_agent_has_wrapped_the_handler_of_a_web_server():
    signal.signal(signal.SIGTERM, as_under_ddtrace(lambda *_: None, lambda: None))

    with raft.embed() as node:
        signal.raise_signal(signal.SIGTERM)

        node.call(b"the last request", WAIT_TIMEOUT)
        assert node.query(b"") == ["the last request"]


@pytest.mark.parametrize(
    ("name", "value"), [("RAFT_SOCKET", "tcp://127.0.0.1:1"), ("MEMBERS", "n1=localhost")]
)
def test_a_bad_variable_is_refused_before_the_folder_is_created(monkeypatch, name, value):
    monkeypatch.setenv(name, value)

    with pytest.raises(raft.InvalidConfigError, match=name):
        raft.embed()

    assert not os.path.exists("n1")


def test_a_removed_leader_tells_its_web_server_why_it_has_stopped(hosts):
    with raft.embed() as node:
        node.call(b"paid", WAIT_TIMEOUT)
        hosts.members["n2"] = free_address()
        hosts.start("n2", heartbeat_timeout=1.0, election_timeout=1.0)
        node.add_voter("n2", hosts.members["n2"], catch_up=True).result(WAIT_TIMEOUT)

        node.remove_server("n1").result(WAIT_TIMEOUT)

        wait_for(lambda: node.state() is raft.RaftState.SHUTDOWN, WAIT_TIMEOUT)
        with pytest.raises(raft.RaftShutdownError, match="removed as the leader"):
            node.apply(b"refused").result(WAIT_TIMEOUT)
