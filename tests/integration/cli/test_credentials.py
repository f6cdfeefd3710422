"""The advice for a TCP client that a running node does not accept."""

import pytest

from examples.ports import free_address
from raft import EnqueueTimeoutError, RaftClient
from raft.endpoint import Endpoint
from raft.service.operations import advise_on_socket
from raft.testing.cluster import SCALE, Cluster, wait_for
from tests.unit.transport.certificates import Authority


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of_node", "of_client"),
    [
        ("secret", "other secret"),
        ("secret", "tls"),
        ("tls", "secret"),
        ("tls", "other authority"),
        ("tls", "other id"),
        ("other id", "tls"),
    ],
)
def test_wrong_credentials_are_not_taken_for_a_stopped_node(tmp_path_factory, of_node, of_client):
    ours, other = (Authority(tmp_path_factory.mktemp("authority")) for _ in range(2))
    credentials = {
        "secret": {"secret": b"s" * 32},
        "other secret": {"secret": b"x" * 32},
        "tls": {"tls": ours.contexts("n1"), "authorize": ["n1"]},
        "other authority": {"tls": other.contexts("n1"), "authorize": ["n1"]},
        "other id": {"tls": ours.contexts("n2"), "authorize": ["n1"]},
    }
    address = f"tcp://{free_address()}"
    with (
        Cluster(1) as cluster,
        Endpoint(cluster.leader().node, address, **credentials[of_node]),
        RaftClient(address, **credentials[of_client]) as client,
        pytest.raises(EnqueueTimeoutError) as caught,
    ):
        client.is_ready(0.3 * SCALE)

    advice = advise_on_socket(caught.value)
    assert "SECRET_FILE" in advice
    assert "raft serve" not in advice
    assert "overloaded" not in advice


@pytest.mark.parametrize("count", [1, 2])
def test_closed_ports_are_taken_for_stopped_nodes(count):
    addresses = [f"tcp://{free_address()}" for _ in range(count)]
    with RaftClient(addresses, secret=b"s" * 32) as client:
        # On a busy machine, the time may run out before the refusal has arrived.
        wait_for(lambda: "Start the node's service" in advice_of(client), 30 * SCALE)
        assert not client.is_ready(0.05)


def advice_of(client):
    with pytest.raises(EnqueueTimeoutError) as caught:
        client.query(b"", 0.05)
    return advise_on_socket(caught.value)
