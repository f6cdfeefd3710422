"""Run the fuzzer briefly, and flood a live test cluster with connections."""

import gc
import logging
import math
import random
import selectors
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial

import pytest

from raft import Config, Configuration, Raft, RaftState, Server
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.amounts import amount
from tests.faults.fuzz.costs import LONGEST_STALL, MEMORY_BASE, Costs
from tests.faults.fuzz.inputs import Inputs, frame
from tests.faults.fuzz.listener import GREETING, CriticalRecords, Target, ViolationError
from tests.faults.fuzz.run import (
    NODES,
    STREAMS,
    StallError,
    feed_batch,
    feed_measured,
    node_batch,
    stream_batch,
)
from tests.unit.transport.tools import dial, is_closed_by_peer, open_descriptors, transport_threads

WAIT_TIMEOUT = 10.0 * SCALE
CONNECTIONS = 700  # to each of three listeners
OPEN_AT_ONCE = 100


@pytest.fixture(autouse=True)
def frozen_heap() -> Iterator[None]:
    """Hide the objects of earlier tests from the garbage collector.

    Traversing them can pause all nodes for longer than the default timeouts. They are hidden again
    afterwards, because `Costs` unfreezes everything, including what `conftest.py` has frozen.
    """
    gc.collect()
    gc.freeze()
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture
def critical(caplog: pytest.LogCaptureFixture) -> Iterator[CriticalRecords]:
    handler = CriticalRecords()
    caplog.set_level("CRITICAL")
    logging.getLogger().addHandler(handler)
    yield handler
    logging.getLogger().removeHandler(handler)


@pytest.mark.timeout(60)  # some inputs are millions of items: seconds on a busy machine
@pytest.mark.parametrize("protocol", NODES)
def test_hostile_input_to_a_node(critical: CriticalRecords, protocol: str) -> None:
    costs = Costs(amount(math.inf, full=LONGEST_STALL))  # a slow machine could exceed the limit
    figures = node_batch(random.Random(1), critical, costs, protocol=protocol)

    assert figures["requests"] > 20  # a good part gets as far as the node


@pytest.mark.timeout(60)  # see above
@pytest.mark.parametrize("protocol", STREAMS)
def test_hostile_input_where_a_proof_is_wanted(critical: CriticalRecords, protocol: str) -> None:
    with closing(STREAMS[protocol]()) as target:
        stream_batch(random.Random(1), critical, target)


def test_an_input_that_stands_others_still_is_noticed(
    monkeypatch: pytest.MonkeyPatch, critical: CriticalRecords
) -> None:
    """What the check is worth: here nobody counts the items before they are decoded."""
    monkeypatch.setattr("raft.codec.check_items", lambda *_: None)
    count = 1 << 22  # a fast machine decodes half a million items within the limit
    many = b"\x9a" + count.to_bytes(4, "big") + b"\x80" * count
    target = Target(random.Random(1))

    with pytest.raises(ViolationError, match="stood all threads still"):
        feed_measured(target.feed, GREETING + frame(0, many), 1, Costs())


def test_a_stall_is_a_violation_if_the_same_inputs_cause_it_again() -> None:
    inputs = []

    def feed(chance, _costs, stalls):
        inputs.append(chance.random())
        if len(inputs) <= stalls:
            raise StallError("stood all threads still")
        return Counter(requests=1)

    assert feed_batch(partial(feed, stalls=1), "a", Costs()) == {"requests": 1, "measured_again": 1}
    assert inputs[0] == inputs[1]
    with pytest.raises(StallError):
        feed_batch(partial(feed, stalls=4), "a", Costs())


def test_the_tasks_of_earlier_nodes_do_not_count_as_an_inputs_memory(monkeypatch) -> None:
    target, costs = Target(random.Random(1)), Costs()
    # One more task would make this set allocate a table of 2 MiB.
    monkeypatch.setattr("raft.testing.manual._STARTED", set(range(19_660)))

    feed_measured(target.feed, GREETING, 0, costs)

    assert 0 < costs.peak_memory < MEMORY_BASE


def feed_all(target: Target, inputs: list[bytes]) -> None:
    for data in inputs:
        target.feed(data)


def test_a_listener_that_breaks_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the check is worth: here no connection is ever closed."""
    target = Target(random.Random(1))
    inputs = [Inputs(random.Random(seed)).draw() for seed in range(200)]
    monkeypatch.setattr("raft.transport.connection.Connection.close", lambda _: None)

    with pytest.raises(ViolationError, match="still open"):
        feed_all(target, inputs)


class Cluster:
    """Three nodes over TCP, with default timeouts."""

    def __init__(self) -> None:
        self.transports = [TCPTransport("127.0.0.1:0") for _ in range(3)]
        self.nodes = [
            Raft(
                Config(local_id=f"n{number}"),
                RecordingFSM(),
                store := InmemStore(),
                store,
                InmemSnapshotStore(),
                transport,
            )
            for number, transport in enumerate(self.transports)
        ]
        servers = [Server(f"n{n}", t.local_addr()) for n, t in enumerate(self.transports)]
        self.nodes[0].bootstrap_cluster(Configuration(servers)).result(WAIT_TIMEOUT)
        self.leader: Raft = wait_for(
            lambda: next((n for n in self.nodes if n.state() is RaftState.LEADER), None)
        )
        self.leader.barrier().result(WAIT_TIMEOUT)
        self.leader.verify_leader().result(
            WAIT_TIMEOUT
        )  # heartbeats connect before a flood delays them

    def stop(self) -> None:
        """Shut all nodes down."""
        for future in [node.shutdown() for node in self.nodes]:
            future.result(WAIT_TIMEOUT)


class Flood(threading.Thread):
    """Opens connections to one transport, many at a time, and says what no peer would say."""

    def __init__(self, transport: TCPTransport, seed: int) -> None:
        super().__init__()
        self._transport = transport
        self._chance = random.Random(seed)
        self._inputs = Inputs(self._chance, "nobody")  # who knows no name is not let in

    def run(self) -> None:
        """Open, say something or nothing or half of it, and close the oldest."""
        opened: list[socket.socket] = []
        try:
            for _ in range(CONNECTIONS):
                opened.append(sock := dial(self._transport))
                data = self._inputs.draw()
                what = self._chance.randrange(4)
                try:
                    sock.sendall((b"", data, data[: len(data) // 2], data[:1])[what])
                except OSError:
                    pass  # it was closed already
                if len(opened) > OPEN_AT_ONCE:
                    opened.pop(0).close()
        finally:
            for sock in opened:
                sock.close()


@pytest.mark.timeout(120)
def test_thousands_of_hostile_connections_cost_a_cluster_nothing() -> None:
    threads, descriptors = transport_threads(), open_descriptors()
    cluster = Cluster()
    try:
        term = cluster.leader.current_term()
        floods = [Flood(t, seed) for seed, t in enumerate(cluster.transports)]
        for flood in floods:
            flood.start()
        written = 0
        while any(flood.is_alive() for flood in floods):
            cluster.leader.apply(b"x", WAIT_TIMEOUT).result(WAIT_TIMEOUT)
            written += 1
        for flood in floods:
            flood.join()

        assert (cluster.leader.state(), cluster.leader.current_term()) == (RaftState.LEADER, term)
        assert written > 20
    finally:
        cluster.stop()
    wait_for(lambda: transport_threads() == threads, what="threads to end")
    wait_for(lambda: open_descriptors() <= descriptors, what="descriptors to be closed")


def test_a_slow_sender_is_let_go_and_holds_up_nobody() -> None:
    """One byte a moment: the handshake as a whole has a deadline."""
    with (
        closing(TCPTransport("127.0.0.1:0", handshake_timeout=0.3)) as transport,
        selectors.DefaultSelector() as selector,
    ):
        transport.identify("n1", lambda: None)
        transport.deliver_to(lambda _: None)
        with dial(transport) as sock:
            selector.register(sock, selectors.EVENT_READ)
            with suppress(ConnectionError):  # closed between the look and the sending
                for byte in GREETING + frame(0, bytes(4000)):  # for longer than a test may run
                    if selector.select(0.1):
                        break
                    sock.sendall(bytes([byte]))

            assert is_closed_by_peer(sock)
