"""Test the errors of a server that is not the leader, and their advice."""

from contextlib import contextmanager
from tempfile import TemporaryDirectory

import pytest
from flask import Flask

from raft import NotLeaderError, RaftClient, RaftError
from raft.contrib.flask import handle_errors
from raft.endpoint import Endpoint
from raft.testing import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.support.requests import first_answer_to

pytestmark = pytest.mark.real_time


@pytest.fixture
def follower():
    with Cluster(3) as cluster:
        cluster.leader()
        node = cluster.followers()[0].node
        node.wait_for_leader(WAIT_TIMEOUT)
        yield node


def test_apply_names_call_and_barrier_names_read_barrier(follower):
    with pytest.raises(NotLeaderError, match=r"^node is not the leader.* use `call`"):
        follower.apply(b"x").result(WAIT_TIMEOUT)
    with pytest.raises(NotLeaderError, match="use `read_barrier`"):
        follower.barrier().result(WAIT_TIMEOUT)


def test_a_membership_change_does_not_name_call(follower):
    assert "`call`" not in str(follower.add_voter("n9", "n9:1").exception(WAIT_TIMEOUT))


def test_a_view_answers_503_and_its_log_record_names_call(follower, caplog):
    app = Flask(__name__)
    handle_errors(app)
    app.post("/")(lambda: follower.apply(b"x").result(WAIT_TIMEOUT))

    assert app.test_client().post("/").status_code == 503
    assert "use `call`" in caplog.text


@contextmanager
def client_of(node):
    with (
        TemporaryDirectory() as folder,
        Endpoint(node, f"{folder}/s"),
        RaftClient(f"{folder}/s") as client,
    ):
        yield client


@pytest.mark.parametrize("is_member", [False, True])
def test_an_admin_request_on_a_new_host_says_that_it_needs_a_voter(is_member, monkeypatch):
    monkeypatch.setattr("raft.ipc.admin._LEADER_RETRY_TIMEOUT", 0.0)
    with Cluster(1) as cluster:
        leader, new = cluster.leader(), cluster.add()
        if is_member:
            leader.node.add_nonvoter(new.id, new.address).result(WAIT_TIMEOUT)
            new.node.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)

        with client_of(new.node) as client, pytest.raises(NotLeaderError) as raised:
            client.add_voter(new.id, new.address)

    assert "needs the host of a voter" in str(raised.value)
    assert raised.value.leader_id == (leader.id if is_member else "")


def test_a_wait_for_a_leader_ends_with_a_timeout_that_is_a_raft_error():
    with Cluster(1, bootstrap=False) as cluster:
        node = cluster.members["n1"].node
        with client_of(node) as client:
            for each, timeout in (node, 0.01), (client, 0.3):
                with pytest.raises(TimeoutError, match="no leader was known") as raised:
                    each.wait_for_leader(timeout)

                assert isinstance(raised.value, RaftError)
                assert first_answer_to(raised.value).status == 503
