"""Test that a Flask application whose config lists servers does not use a development node."""

from pathlib import Path

import pytest
from flask import Flask

from examples.ports import free_address
from raft.contrib.flask import handle_errors
from raft.endpoint import Endpoint
from raft.hosting.node_start import start_node
from raft.testing.cluster import Cluster
from tests.support.hosts import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


@pytest.fixture
def socket(monkeypatch):
    address = f"unix://{Path('raft.sock').absolute()}"
    monkeypatch.setenv("RAFT_SOCKET", address)
    monkeypatch.setenv("RAFT_TEST_SOCKET", address)
    return address


def status_with(**config):
    app = Flask(__name__)
    handle_errors(app)
    app.config.update(config)
    app.get("/")(lambda: "served")
    return app.test_client().get("/").status_code


def test_requests_are_refused_while_the_node_is_a_development_node(socket, caplog):
    with start_node("shop:Shop") as node, Endpoint(node, socket):
        node.wait_for_leader(WAIT_TIMEOUT)

        assert status_with(MEMBERS=["ann", "bob"]) == 200
        assert status_with(MEMBERS="n1=10.0.0.1:7000,n2=10.0.0.2:7000") == 500

    assert "MEMBERS is in Flask's config" in caplog.text


def test_the_setting_is_harmless_without_a_node_or_with_a_real_one(socket):
    members = {"n1": free_address()}
    assert status_with(MEMBERS=members) == 200

    with Cluster(1) as cluster, Endpoint(cluster.leader().node, socket):
        assert status_with(MEMBERS=members) == 200
