"""Test what the callers of a busy state machine get, on a node and through a client."""

import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest

from raft import EnqueueTimeoutError, NotAppliedError, RaftClient
from raft.endpoint import Endpoint
from raft.metrics import InmemSink
from raft.runtime import THREADS
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.unit.sole_server import raiser

BRIEFLY = 0.05  # the timeout of a request that must not get its turn


class Gated(RecordingFSM):
    """The command and the query `wait` block until `gate` is set. A `slow` query takes 30 ms."""

    def __init__(self):
        super().__init__()
        self.gate, self.is_waiting, self.work = threading.Event(), threading.Event(), []

    def run(self, request):
        self.work.append(request)
        if request == b"wait":
            self.is_waiting.set()
            self.gate.wait(WAIT_TIMEOUT)
        threading.Event().wait(0.03 if request == b"slow" else 0.0)

    def apply(self, log):
        self.run(log.data)
        return super().apply(log)

    def query(self, question):
        self.run(question)


class Host:
    def __init__(self, stack, path, wrap):
        self.machine, self.sink = Gated(), InmemSink()
        cluster = Cluster(1, make_fsm=lambda: wrap(self.machine), configure=self.configure)
        self.node = stack.enter_context(cluster).leader().node
        self.workload = self.node._core.fsm.workload
        stack.enter_context(Endpoint(self.node, path))
        self.client = stack.enter_context(RaftClient(path))
        self.pool = stack.enter_context(ThreadPoolExecutor(16))
        stack.callback(self.machine.gate.set)
        self.client.call(b"first", WAIT_TIMEOUT)

    def configure(self, config):
        config.metrics = self.sink

    def block(self, method):
        """Keep the FSM thread busy, until a command would have to wait for too long."""
        self.pool.submit(method, b"wait", WAIT_TIMEOUT)
        assert self.machine.is_waiting.wait(WAIT_TIMEOUT)
        if method == self.node.call:
            wait_for(lambda: self.workload.seconds_for(1) > BRIEFLY, WAIT_TIMEOUT)

    def shed_counts(self):
        counters = [each.counters.items() for each in self.sink.intervals()]
        return {labels for some in counters for (name, labels), _ in some if "fsm.shed" in name}


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        yield lambda wrap=ExactlyOnce: Host(stack, tmp_path / "s", wrap)


@pytest.mark.parametrize("caller", ["node", "client"])
@pytest.mark.parametrize("wrap", [ExactlyOnce, lambda machine: machine], ids=["sessions", "plain"])
def test_a_call_that_would_be_late_has_no_effect(start, wrap, caller):
    host = start(wrap)
    host.block(host.node.call)

    with pytest.raises(EnqueueTimeoutError, match="too busy"):
        getattr(host, caller).call(b"late", BRIEFLY)

    host.machine.gate.set()
    getattr(host, caller).call(b"last", WAIT_TIMEOUT)
    assert host.machine.commands() == [b"first", b"wait", b"last"]


@pytest.mark.parametrize("caller", ["node", "client"])
def test_a_held_call_fails_without_effect_when_the_node_stops(start, caller):
    host = start()
    host.block(host.node.call)
    host.workload.record_entries(1000, 1000 * WAIT_TIMEOUT)
    call = host.pool.submit(getattr(host, caller).call, b"held", WAIT_TIMEOUT)
    wait_for(lambda: host.node._core.forwarder.pacer._held, WAIT_TIMEOUT)

    host.node.shutdown()
    wait_for(lambda: host.node._core.fsm._stopped, WAIT_TIMEOUT)
    host.machine.gate.set()

    assert isinstance(call.exception(WAIT_TIMEOUT), NotAppliedError)


def test_a_client_calls_a_node_that_takes_no_timeouts(start, monkeypatch):
    monkeypatch.setattr("raft.endpoint.TIMED_CALL", "a request of a later version")
    host = start()

    assert host.client.call(b"second", WAIT_TIMEOUT) == 2


def test_a_command_is_not_sent_again_for_raising_like_such_a_node(start):
    host = start()
    host.machine.run = raiser(NotAppliedError("this endpoint does not offer 'timed_call'"))
    before = host.node.last_index()

    with pytest.raises(Exception, match="does not offer"):
        host.client.call(b"x", WAIT_TIMEOUT)

    assert host.node.last_index() == before + 1


def test_a_command_gets_its_turn_between_slow_queries(start):
    host = start()
    host.block(host.node.query)
    queries = [
        host.pool.submit(host.client.query, b"slow", WAIT_TIMEOUT, is_consistent=False)
        for _ in range(4)
    ]
    runner = host.node._core.fsm
    host.node.apply(b"earlier")
    wait_for(lambda: len(runner.queries._waiting) == 4 and runner.pending(), WAIT_TIMEOUT)
    call = host.pool.submit(host.client.call, b"write", WAIT_TIMEOUT)
    wait_for(lambda: runner.pending() == 2, WAIT_TIMEOUT)
    host.node._core.config.max_append_bytes = 1  # so that the next batch has one entry

    host.machine.gate.set()

    for each in (call, *queries):
        each.result(WAIT_TIMEOUT)
    assert host.machine.work[-1] == b"slow"


def test_queries_that_a_node_sheds_share_their_read_index(start, monkeypatch):
    host = start()
    core, sent_at = host.node._core, []
    send_local = core.leader_client.send_local

    def record(*arguments):
        sent_at.append(THREADS.monotonic())
        send_local(*arguments)

    monkeypatch.setattr(core.leader_client, "send_local", record)
    monkeypatch.setattr(core.fsm.queries, "surplus_timeout", lambda: 2.0)

    for _ in range(3):
        host.client.query(b"quick", WAIT_TIMEOUT)

    assert len(sent_at) == 3
    assert sent_at[2] - sent_at[0] > 0.15


def test_a_node_knows_the_shortest_ttl_of_the_locks_that_are_held(start, monkeypatch):
    host = start(SharedMachine)
    shared, backlog = Shared(host.client), host.node._core.forwarder.pacer._backlog
    shared.dict("cache").set("key", "value", ttl=100)
    assert backlog().shortest_ttl == math.inf

    with shared.lock("short", ttl=300), shared.lock("long", ttl=600):
        assert backlog().shortest_ttl == 300

    later = SimpleNamespace(elapsed=lambda: THREADS.elapsed() + 300)
    monkeypatch.setattr("raft.shared.fsm.keyspace.THREADS", later)
    assert backlog().shortest_ttl == math.inf


@pytest.mark.slow
def test_a_query_of_the_shared_parts_goes_before_slow_queries(start):
    host = start(SharedMachine)
    flags = Shared(host.client).dict("flags")
    flags.set("ready", True)
    host.block(host.node.query)
    queries = host.node._core.fsm.queries
    host.machine.gate, first_gate = threading.Event(), host.machine.gate
    slow = host.pool.submit(host.client.query, b"wait", WAIT_TIMEOUT)
    wait_for(lambda: queries._waiting, WAIT_TIMEOUT)
    read = host.pool.submit(flags.get, "ready")
    wait_for(lambda: queries._urgent, WAIT_TIMEOUT)

    first_gate.set()

    assert (read.result(WAIT_TIMEOUT), slow.done()) == (True, False)
    host.machine.gate.set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "work", "advice"), [("call", "commands", "apply"), ("query", "queries", "query")]
)
def test_doctor_and_a_metric_say_what_is_shed_and_what_takes_the_time(start, method, work, advice):
    host = start()
    host.block(getattr(host.node, method))
    with suppress(TimeoutError):
        getattr(host.node, method)(b"late", BRIEFLY)
    host.machine.gate.set()
    getattr(host.node, method)(b"last", WAIT_TIMEOUT)

    (finding,) = [each for each in host.node.explain() if "sheds load" in each]

    assert f"{work} time out" in finding
    assert f"Make FSM.{advice} faster" in finding
    wait_for(lambda: host.shed_counts() == {(("work", work),)}, WAIT_TIMEOUT)
