"""Test the advice in the errors that `apply` and `barrier` raise on a follower."""

import pytest
from flask import Flask

from raft import NotLeaderError
from raft.contrib.flask import handle_errors
from raft.testing import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT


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
