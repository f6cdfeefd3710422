"""Waiting for a stopped local node costs a client little."""

from unittest.mock import Mock

import pytest

from raft import EnqueueTimeoutError, RaftClient


def test_a_client_does_not_dial_while_the_socket_is_missing(tmp_path_factory, monkeypatch):
    dial = Mock(side_effect=ConnectionRefusedError)
    monkeypatch.setattr("raft.ipc.failover.Nodes.dial", dial)

    with RaftClient(str(tmp_path_factory.mktemp("node") / "s")) as client:
        with pytest.raises(EnqueueTimeoutError, match="no node serves"):
            client.query(b"x", 0.01)
        with pytest.raises(EnqueueTimeoutError, match="no node serves"):
            client.apply(b"x", 0.01).result(10)

    dial.assert_not_called()


@pytest.mark.parametrize(("address", "is_named"), [(None, True), ("other.sock", False)])
def test_the_error_names_the_variable_if_the_client_used_the_default_socket(
    address, is_named, tmp_path_factory, monkeypatch
):
    monkeypatch.chdir(tmp_path_factory.mktemp("app"))
    monkeypatch.delenv("RAFT_SOCKET", raising=False)
    monkeypatch.setenv("RAFT_TEST_SOCKET", "data/raft.sock")

    with RaftClient(address) as client, pytest.raises(EnqueueTimeoutError) as caught:
        client.query(b"x", 0.01)

    assert ("set RAFT_SOCKET" in str(caught.value)) == is_named


def test_a_node_that_is_down_is_not_ready(tmp_path_factory):
    with RaftClient(tmp_path_factory.mktemp("node") / "s") as client:
        assert client.is_ready(0.01) is False
