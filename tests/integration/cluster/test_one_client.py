"""Test how `RaftClient` finds its node, and the methods that it has in common with `Raft`."""

import os
import pickle
import subprocess
import sys
import tempfile
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest

import raft
from examples.ports import free_address
from raft import (
    AnswerLostError,
    CantBootstrapError,
    Config,
    Configuration,
    EnqueueTimeoutError,
    ExactlyOnce,
    Raft,
    RaftClient,
    RaftError,
    RaftState,
    Server,
)
from raft.cli.main import main
from raft.endpoint import _HANDLERS, Endpoint
from raft.ipc.submissions import SUBMISSIONS
from raft.service.dev_node import open_dev_node
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing import Cluster
from raft.testing.cluster import wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import InmemTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.support.requests import first_answer_to

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@dataclass
class Receipt:
    number: int


class Shop(RecordingFSM):
    def apply(self, log):
        count = super().apply(log)
        return {b"object": Receipt(count), b"nested": {"all": [Receipt(count)]}}.get(
            log.data, count
        )

    def query(self, question):
        return raft.Future() if question == b"hang" else len(self.commands())


@pytest.fixture
def folder(monkeypatch):
    with tempfile.TemporaryDirectory() as name:
        monkeypatch.chdir(name)
        monkeypatch.delenv("RAFT_SOCKET", raising=False)
        os.mkdir("data")
        yield Path(name)


@pytest.fixture
def node(folder):
    with open_dev_node("data/dev", ExactlyOnce(Shop())) as node, Endpoint(node, "data/raft.sock"):
        node.wait_for_leader(WAIT_TIMEOUT)
        yield node


@pytest.fixture
def client(node):
    with RaftClient("data/raft.sock") as client:
        yield client


@pytest.fixture
def empty_node(folder):
    store = InmemStore()
    with (
        Raft(
            Config("n1"), Shop(), store, store, InmemSnapshotStore(), InmemTransport("n1:1")
        ) as it,
        Endpoint(it, "empty.sock"),
    ):
        yield it


def test_a_client_without_an_address_finds_the_development_node(node, monkeypatch):
    monkeypatch.setenv("RAFT_TEST_SOCKET", "data/raft.sock")

    with RaftClient() as client:
        assert client.call(b"tea") == 1


def test_the_address_and_the_secret_are_read_on_first_use(node, folder, monkeypatch):
    client, address = RaftClient(), f"tcp://{free_address()}"
    (folder / "secret").write_text("s" * 32)
    monkeypatch.setenv("SECRET_FILE", "secret")
    for name in ("RAFT_SOCKET", "RAFT_TEST_SOCKET"):
        monkeypatch.setenv(name, address)

    with client, Endpoint(node, address, secret=b"s" * 32):
        assert client.call(b"tea") == 1


@pytest.mark.parametrize("form", ["{}/data/raft.sock", "data/raft.sock", "./data/raft.sock"])
def test_a_client_and_the_command_take_a_plain_path(node, folder, form, capsys):
    path = form.format(folder)

    with RaftClient(path) as first, RaftClient(Path(path)) as second:
        assert [first.call(b"tea"), second.call(b"tea")] == [1, 2]
    assert main(["status", "--socket", path]) == 0
    assert "dev: Leader" in capsys.readouterr().out


def test_state_and_wait_for_leader_are_those_of_the_node(node, client):
    assert client.wait_for_leader(WAIT_TIMEOUT) == node.wait_for_leader() == ("dev:0", "dev")
    assert client.state() is RaftState.LEADER


def test_waiting_for_a_leader_times_out(empty_node):
    with RaftClient("empty.sock") as client:
        assert client.state() is RaftState.FOLLOWER
        with pytest.raises(TimeoutError, match="no leader"):
            client.wait_for_leader(0.1)


def test_a_membership_change_is_an_index_and_a_finished_future(node, client):
    change = client.add_nonvoter("n2", "n2:1")

    assert (change.result(5), change.exception(), change.error()) == (None, None, None)
    assert change.done()
    assert change == change.index() == node.get_configuration().index()
    assert type(pickle.loads(pickle.dumps(change))) is int
    assert client.remove_server("n2").result() is None


def test_a_client_bootstraps_an_empty_node_only_once(empty_node):
    with RaftClient("empty.sock") as client:
        client.bootstrap_cluster(Configuration([Server("n1", "n1:1")])).result()

        assert client.wait_for_leader(WAIT_TIMEOUT) == ("n1:1", "n1")
        with pytest.raises(CantBootstrapError):
            client.bootstrap_cluster(Configuration([Server("n1", "n1:1"), Server("n2", "n2:1")]))


def test_the_command_bootstraps_the_node_that_asks_for_it(empty_node, folder):
    (folder / "peers.json").write_text('[{"id": "n1", "address": "n1:1"}]')
    assert "`raft bootstrap --peers peers.json`" in empty_node.explain()[0]

    assert main(["bootstrap", "--peers", "peers.json", "--socket", "empty.sock"]) == 0

    assert empty_node.call(b"tea", WAIT_TIMEOUT) == 1


@pytest.fixture
def hold_request(monkeypatch):
    """Make the endpoint receive the next request of a kind, and never answer it."""

    def hold(method):
        arrived, original = threading.Event(), SUBMISSIONS[method]

        def swallow(*_):
            SUBMISSIONS[method] = original
            arrived.set()
            return raft.IndexFuture()

        monkeypatch.setitem(SUBMISSIONS, method, swallow)
        return arrived

    return hold


@pytest.mark.parametrize("method", ["barrier", "read_barrier"])
def test_a_barrier_survives_a_restart_of_the_node(folder, hold_request, method):
    arrived = hold_request(method)
    with RaftClient("raft.sock") as client:
        with open_dev_node("dev", Shop()) as node, Endpoint(node, "raft.sock"):
            client.call(b"tea", WAIT_TIMEOUT)
            future = getattr(client, method)()
            assert arrived.wait(WAIT_TIMEOUT)
        with open_dev_node("dev", shop := Shop()) as node, Endpoint(node, "raft.sock"):
            future.result(WAIT_TIMEOUT)

            assert shop.commands() == [b"tea"]


def test_a_barrier_fails_if_the_node_stays_away(folder, hold_request):
    arrived = hold_request("read_barrier")
    with RaftClient("raft.sock") as client:
        with open_dev_node("dev", Shop()) as node, Endpoint(node, "raft.sock"):
            client.wait_for_leader(WAIT_TIMEOUT)
            future = client.read_barrier(0.2)
            assert arrived.wait(WAIT_TIMEOUT)

        assert isinstance(future.exception(WAIT_TIMEOUT), EnqueueTimeoutError)


def status_of(action):
    with pytest.raises(RaftError) as caught:
        action()
    return first_answer_to(caught.value).status


def test_a_read_that_times_out_is_a_503_and_a_write_is_a_504(
    node, client, hold_request, monkeypatch
):
    hold_request("read_barrier")
    monkeypatch.setitem(_HANDLERS, "apply", lambda *_: None)

    assert status_of(lambda: node.query(b"hang", 0.05)) == 503
    assert status_of(lambda: client.query(b"hang", 0.05)) == 503
    assert status_of(lambda: client.read_barrier().result(0.05)) == 503
    assert status_of(lambda: client.apply(b"tea").result(0.05)) == 504


def test_a_query_that_times_out_without_a_leader_says_so(tmp_path):
    with Cluster(3, make_fsm=Shop) as cluster:
        cluster.leader()
        cluster.disconnect(alone := cluster.followers()[0])
        wait_for(lambda: not alone.node.leader_with_id()[1], what="the loss of the leader")
        address = f"unix://{tmp_path}/raft.sock"

        with Endpoint(alone.node, address), RaftClient(address) as client:
            client.is_ready()  # connect first
            with pytest.raises(RaftError, match="no leader is known"):
                client.query(b"", 1.0)


def test_a_read_without_a_leader_is_a_503():
    with Cluster(3, make_fsm=Shop) as cluster:
        cluster.disconnect(leader := cluster.leader())

        assert status_of(lambda: leader.node.query(b"", 0.01)) == 503
        assert status_of(lambda: leader.node.read_barrier().result(WAIT_TIMEOUT)) == 503


@pytest.mark.parametrize("command", [b"object", b"nested"])
@pytest.mark.parametrize(
    "send", [RaftClient.call, lambda it, data: it.apply(data).result(WAIT_TIMEOUT)]
)
def test_a_result_that_cannot_be_sent_is_a_500_that_names_its_class(client, send, command):
    with pytest.raises(AnswerLostError, match=": Receipt is not plain data") as caught:
        send(client, command)

    answer = first_answer_to(caught.value)
    assert (answer.status, "Receipt" in answer.text) == (500, True)


@pytest.mark.parametrize("first", ["raft", "raftsqlite"])
def test_the_package_exports_the_parts_of_a_service(first):
    names = "open_node, RaftClient, ExactlyOnce, TCPTransport, FileSnapshotStore"
    program = f"import {first}; from raft import {names}; print(open_node.__module__)"

    assert subprocess.check_output([sys.executable, "-c", program]) == b"raft.folder\n"
    assert set(names.split(", ")) <= set(raft.__all__)
