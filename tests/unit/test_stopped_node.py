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
