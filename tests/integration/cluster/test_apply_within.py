"""Test `apply(within=...)` with real threads, on a node and through a client."""

import math
import os
import threading
from contextlib import ExitStack, contextmanager

import pytest

from raft import (
    CommandTooLargeError,
    EnqueueTimeoutError,
    ForkedProcessError,
    NotAppliedError,
    NotLeaderError,
    RaftClient,
    ResultTimeoutError,
    TransportShutdownError,
)
from raft.consensus.leader import Leader
from raft.endpoint import Endpoint, _Connection
from raft.testing.cluster import SCALE, Cluster, wait_for
from tests.integration.cluster.busy_host import ROWS, Host, refuse_early
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.support.spies import record_connect_timeouts
from tests.unit.sole_server import raiser

pytestmark = pytest.mark.real_time

WITHIN = 0.1 * SCALE


@pytest.fixture
def host(tmp_path):
    with ExitStack() as stack:
        yield Host(stack, tmp_path / "s", lambda machine: machine)


@pytest.fixture(params=["node", "client"])
def either(request, host):
    return getattr(host, request.param)


def error_in_time(target, command, within=WITHIN):
    """Send a command, and return its error. It must come without a waiter."""
    completed = threading.Event()
    future = target.apply(command, within=within)
    future.add_done_callback(lambda _: completed.set())
    assert completed.wait(WAIT_TIMEOUT)
    return future.exception(0)


@contextmanager
def hanging(monkeypatch, owner, name):
    """Let a method block until the end of the block, and then go on."""
    method, resume = getattr(owner, name), threading.Event()

    def hang(*arguments):
        resume.wait(WAIT_TIMEOUT)
        return method(*arguments)

    monkeypatch.setattr(owner, name, hang)
    try:
        yield
    finally:
        resume.set()


# ---- without an overload ----


@pytest.mark.parametrize("within", [WAIT_TIMEOUT, 1000, 1e300, math.inf, None])
def test_a_command_that_is_in_time_gives_its_result_and_index(host, either, within):
    future = either.apply(b"x", within=within)

    assert (future.result(WAIT_TIMEOUT), future.index()) == (2, host.node.last_index())
    assert either is host.client or host.machine.logs()[-1].extensions == b""


def test_the_usual_errors_arrive_in_the_future(host, either):
    host.machine.run = raiser(ValueError("sold out"))
    host.node._config.max_command_bytes = 8

    assert isinstance(error_in_time(either, b"x", WAIT_TIMEOUT), ValueError)
    assert isinstance(error_in_time(either, bytes(9), WAIT_TIMEOUT), CommandTooLargeError)


def test_a_follower_refuses_the_command_unless_it_comes_from_a_client(tmp_path):
    with Cluster(2) as cluster, ExitStack() as stack:
        node = cluster.followers()[0].node
        stack.enter_context(Endpoint(node, tmp_path / "s"))
        client = stack.enter_context(RaftClient(tmp_path / "s"))

        assert isinstance(error_in_time(node, b"x", WAIT_TIMEOUT), NotLeaderError)
        assert error_in_time(client, b"x", WAIT_TIMEOUT) is None


def test_a_bad_argument_raises_and_sends_nothing(host, either):
    for within in 0, -1.0, math.nan:
        with pytest.raises(ValueError, match="within must be more than 0 seconds"):
            either.apply(b"x", within=within)
    for within in "5", b"5", [5]:
        with pytest.raises(TypeError, match="within must be seconds or None"):
            either.apply(b"x", within=within)
    with pytest.raises(TypeError):
        either.apply(b"x", "5", within=5)
    with pytest.raises(TypeError, match="encode it first"):
        either.apply("text", within=5)

    either.barrier().result(WAIT_TIMEOUT)
    assert host.machine.commands() == [b"first"]


# ---- a node that is too busy, or hangs ----


@pytest.mark.slow
def test_a_command_that_would_be_late_is_refused_without_effect(host, either, monkeypatch):
    host.fill_window()

    error = error_in_time(either, b"late", refuse_early(monkeypatch))

    assert isinstance(error, EnqueueTimeoutError)
    assert "too busy" in str(error)
    assert host.finish() == ROWS


def test_a_command_in_the_log_of_a_hanging_state_machine_has_an_unknown_outcome(host, either):
    host.block(host.node.call)

    assert isinstance(error_in_time(either, b"appended"), ResultTimeoutError)
    assert host.finish() == [b"appended"]


@pytest.mark.slow
def test_a_command_is_withdrawn_from_a_hanging_main_thread(host, monkeypatch):
    with hanging(monkeypatch, Leader, "handle"):
        host.node.barrier()
        error = error_in_time(host.node, b"late", refuse_early(monkeypatch))

    assert isinstance(error, EnqueueTimeoutError)
    host.node.barrier().result(WAIT_TIMEOUT)
    assert host.machine.commands() == [b"first"]


def test_a_client_completes_the_future_although_the_whole_node_hangs(host, monkeypatch):
    host.client.barrier().result(WAIT_TIMEOUT)

    with hanging(monkeypatch, _Connection, "data_received"):
        error = error_in_time(host.client, b"late")

    assert isinstance(error, ResultTimeoutError)


def test_a_client_without_a_node_refuses_the_command_in_time(tmp_path, monkeypatch):
    timeouts = record_connect_timeouts(monkeypatch)
    with RaftClient(tmp_path / "s") as client:
        assert isinstance(error_in_time(client, b"x"), EnqueueTimeoutError)

    assert max(timeouts) <= WITHIN


def test_a_closed_client_and_a_stopped_node_refuse_the_command(host):
    host.client.close()
    host.node.shutdown().result(WAIT_TIMEOUT)

    assert isinstance(error_in_time(host.client, b"x"), TransportShutdownError)
    assert isinstance(error_in_time(host.node, b"x"), NotAppliedError)


def test_a_short_deadline_is_kept_beside_an_earlier_long_one(host, either):
    host.block(host.node.call)
    patient = either.apply(b"patient", within=3 * WAIT_TIMEOUT)

    assert isinstance(error_in_time(either, b"hurried"), TimeoutError)
    wait_for(host.workload.shedding_seconds, WAIT_TIMEOUT)

    host.machine.gate.set()
    assert patient.result(WAIT_TIMEOUT) == 3


# ---- barriers ----


def test_a_barrier_waits_for_an_earlier_command_with_a_deadline(host, either):
    host.fill_window()
    waiting = host.waiting()
    command, barrier = either.apply(b"timed", within=WAIT_TIMEOUT), either.barrier()
    # A client holds its barrier back.
    wait_for(lambda: host.waiting() == waiting + 1 + (either is host.node), WAIT_TIMEOUT)

    host.machine.gate.set()

    barrier.result(WAIT_TIMEOUT)
    command.result(WAIT_TIMEOUT)
    assert command.index() < barrier.index()


def test_a_barrier_completes_after_an_earlier_command_was_refused(host, either):
    host.fill_window()
    late, barrier = either.apply(b"late", within=WITHIN), either.barrier()
    assert isinstance(late.exception(WAIT_TIMEOUT), TimeoutError)

    host.machine.gate.set()

    barrier.result(WAIT_TIMEOUT)
    assert host.machine.commands()[2:] == ROWS


# ---- old nodes and forks ----


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_forked_child_keeps_its_own_deadlines(host):
    host.client.apply(b"wait", within=3 * WAIT_TIMEOUT)  # starts the parent's timer thread
    assert host.machine.is_waiting.wait(WAIT_TIMEOUT)

    if not (pid := os.fork()):
        status = 1
        try:
            with pytest.raises(ForkedProcessError):
                host.node.apply(b"of the parent's node", within=WITHIN)
            error = error_in_time(host.client, b"of the child", 5 * WITHIN)
            timers = [each for each in threading.enumerate() if "deadlines" in each.name]
            status = int(not (isinstance(error, ResultTimeoutError) and timers))
        finally:
            os._exit(status)

    assert os.waitpid(pid, 0)[1] == 0
    assert host.finish() == [b"of the child"]
