"""Test the statsd sink by inspecting the packets that it sends."""

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from raft import MetricsSink
from raft.contrib.statsd import StatsdSink


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(10)
        yield server


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        (
            False,
            [
                b"n_1.raft.term:7.000000|g",
                b"n_1.raft.certificate.secondsLeft:0.000000|g",
                b"n_1.raft.apply:1.000000|c",
                b"n_1.raft.replication.heartbeat.n2:0.250000|ms",
            ],
        ),
        (
            True,
            [
                b"raft.term:7.000000|g|#node_id:n_1",
                b"raft.certificate.secondsLeft:0.000000|g|#node_id:n_1",
                b"raft.apply:1.000000|c|#node_id:n_1",
                b"raft.replication.heartbeat:0.250000|ms|#node_id:n_1,peer_id:n2",
            ],
        ),
    ],
)
def test_each_value_is_a_packet(server: socket.socket, tags: bool, expected: list[bytes]) -> None:
    with closing(StatsdSink("n.1", *server.getsockname(), tags=tags)) as sink:
        sink.add_sample("raft.replication.heartbeat.n2", 0.25)  # a legacy name
        sink.set_gauge("raft.term", 7)
        sink.set_gauge("raft.certificate.secondsLeft", -3.0)
        sink.incr_counter("raft.apply")
        sink.add_sample("raft.replication.heartbeat", 0.25, (("peer_id", "n2"),))

        assert [server.recv(1000) for _ in expected] == expected
        assert isinstance(sink, MetricsSink)


def test_nobody_needs_to_listen(server: socket.socket) -> None:
    address = server.getsockname()
    server.close()

    with closing(StatsdSink("n1", *address)) as sink:
        for _ in range(3):
            sink.incr_counter("raft.apply")
