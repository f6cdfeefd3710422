"""Test the second socket on which a lone caller sends and reads without other threads."""

import itertools
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import cbor2
import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import RaftError, ResultTimeoutError
from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.faults.races.interruptions import interrupt, raise_interrupted
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class Machine(RecordingFSM):
    """Blocks in the command b"wait" until `released` is set."""

    def __init__(self):
        super().__init__()
        self.entered, self.released = threading.Event(), threading.Event()

    def apply(self, log):
        if log.data == b"wait":
            self.entered.set()
            self.released.wait(WAIT_TIMEOUT)
        return super().apply(log)

    def query(self, question):
        if question == b"fail":
            raise KeyError("no such key")
        return question * 1000


@pytest.fixture
def host(tmp_path):
    machine, address = Machine(), f"unix://{tmp_path}/s"
    with ExitStack() as stack:
        cluster = Cluster(1, make_fsm=lambda: ExactlyOnce(machine))
        node = stack.enter_context(cluster).leader().node
        host = SimpleNamespace(machine=machine, node=node, address=address)
        host.endpoint = Endpoint(node, address)
        stack.callback(lambda: host.endpoint.close())
        stack.callback(machine.released.set)
        host.connect = lambda: stack.enter_context(RaftClient(address))
        yield host


def has_line(client):
    return bool(client._connection._line._idle)


def with_line(client):
    """Make calls until the client has a line, and return the client."""
    client.call(b"first", WAIT_TIMEOUT)
    for _ in range(16):
        client.query(b"x", WAIT_TIMEOUT)
    wait_for(lambda: client.query(b"x", WAIT_TIMEOUT) and has_line(client), WAIT_TIMEOUT)
    return client


def test_a_lone_caller_needs_no_other_thread_of_the_client(host):
    client = with_line(host.connect())
    client._connection._enqueue = None  # the shared connection would fail

    assert client.call(b"second", WAIT_TIMEOUT) == 2
    assert client.query(b"y" * 3000, WAIT_TIMEOUT) == b"y" * 3_000_000
    with pytest.raises(Exception, match="no such key"):
        client.query(b"fail", WAIT_TIMEOUT)
    assert has_line(client)


def test_the_line_is_not_used_while_another_request_is_pending(host):
    client = with_line(host.connect())
    client._connection._request_on_line = None

    waiting = client.apply(b"wait", WAIT_TIMEOUT)
    assert host.machine.entered.wait(WAIT_TIMEOUT)
    with ThreadPoolExecutor(1) as pool:
        later = pool.submit(client.call, b"later", WAIT_TIMEOUT)
        wait_for(lambda: len(client._connection._pending) == 2, WAIT_TIMEOUT)
        host.machine.released.set()

        assert waiting.result(WAIT_TIMEOUT) < later.result(WAIT_TIMEOUT)


def test_a_call_that_times_out_leaves_no_response_for_the_next(host):
    client = with_line(host.connect())

    with pytest.raises(ResultTimeoutError):
        client.call(b"wait", 0.05)
    host.machine.released.set()

    assert client.call(b"next", WAIT_TIMEOUT) == 3


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError, ConnectionResetError])
def test_the_exception_of_a_signal_handler_reaches_the_caller_and_costs_only_the_line(host, kind):
    client = with_line(host.connect())
    connection = client._connection

    def handler(*_):
        raise kind("from the handler")

    def send_signal():
        host.machine.entered.wait(WAIT_TIMEOUT)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with ThreadPoolExecutor(1) as pool, pytest.raises(kind, match="from the handler"):
            pool.submit(send_signal), client.call(b"wait", WAIT_TIMEOUT)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    host.machine.released.set()

    assert with_line(client)._connection is connection
    assert host.machine.commands() == [b"first", b"wait", b"first"]


@pytest.mark.parametrize("action", ["raise", "call", "close"])
def test_a_signal_handler_may_run_at_any_point_of_a_call_on_the_line(host, action):
    def check_point(point):
        with with_line(RaftClient(host.address)) as client:
            handlers = {
                "raise": raise_interrupted,
                "call": lambda: results.append(client.query(b"h", WAIT_TIMEOUT) == b"h" * 1000),
                "close": client.close,
            }
            results = []
            place, error = interrupt(
                lambda: results.append(client.query(b"a", WAIT_TIMEOUT) == b"a" * 1000),
                point,
                handlers[action],
            )
            assert error is None, place
            assert all(results), place
            assert action == "close" or client.query(b"b", WAIT_TIMEOUT) == b"b" * 1000, place
        return place

    assert len(list(itertools.takewhile(check_point, itertools.count(1)))) > 20
    wait_for(lambda: not host.endpoint.io_loop.clients, WAIT_TIMEOUT)


def test_an_alarm_while_the_result_is_decoded_is_not_taken_for_bad_data(host, monkeypatch):
    client, loads = with_line(host.connect()), cbor2.loads
    alarms = [TimeoutError("from the handler")]

    def interrupted_loads(*arguments, **options):
        value = loads(*arguments, **options)
        if alarms and threading.current_thread() is threading.main_thread():
            raise alarms.pop()
        return value

    monkeypatch.setattr(cbor2, "loads", interrupted_loads)

    with pytest.raises(TimeoutError, match="from the handler"):
        client.query(b"x", WAIT_TIMEOUT)


def test_a_command_on_the_line_is_applied_once_if_the_endpoint_restarts(host):
    client = with_line(host.connect())
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.call, b"wait", WAIT_TIMEOUT)
        assert host.machine.entered.wait(WAIT_TIMEOUT)

        host.endpoint.close()
        host.endpoint = Endpoint(host.node, host.address)
        host.machine.released.set()

        assert call.result(WAIT_TIMEOUT) == 2
    assert host.machine.commands() == [b"first", b"wait"]


def test_closing_the_client_ends_a_call_on_the_line(host):
    client = with_line(host.connect())
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.call, b"wait", None)
        assert host.machine.entered.wait(WAIT_TIMEOUT)

        client.close()

        assert isinstance(call.exception(WAIT_TIMEOUT / 2), RaftError)
    wait_for(lambda: not host.endpoint.io_loop.clients, WAIT_TIMEOUT)


def test_a_forked_child_neither_uses_nor_closes_the_line_of_its_parent(host):
    client = with_line(host.connect())

    if not (child := os.fork()):
        try:
            os._exit(0 if with_line(client).query(b"c", WAIT_TIMEOUT) == b"c" * 1000 else 1)
        finally:
            os._exit(2)

    assert os.waitpid(child, 0)[1] == 0
    assert client.query(b"p", WAIT_TIMEOUT) == b"p" * 1000
    assert has_line(client)


def test_a_line_counts_neither_as_a_client_nor_as_a_session(host, monkeypatch):
    monkeypatch.setattr("raft.ipc.client_admission._MAX_CLIENTS", 2)
    host.endpoint._admission._max_sessions = 2
    with_line(host.connect()).call(b"on the line", WAIT_TIMEOUT)

    second = host.connect()
    second.call(b"x", WAIT_TIMEOUT)

    assert second._sessions.names()


def test_the_descriptors_of_lines_keep_no_client_out(host, monkeypatch):
    monkeypatch.setattr("raft.ipc.client_admission._GUARANTEED_CLIENTS", 0)
    monkeypatch.setattr("resource.getrlimit", lambda _: (1024, 1024))

    def first_refused_descriptor():
        sockets = (SimpleNamespace(fileno=lambda n=n: n) for n in itertools.count())
        return next(each.fileno() for each in sockets if host.endpoint._admission.refusal_of(each))

    before = first_refused_descriptor()
    with_line(host.connect())

    assert first_refused_descriptor() == before + 2


def test_a_client_that_is_refused_a_line_goes_on_without_and_asks_no_more(host, monkeypatch):
    monkeypatch.setattr("raft.ipc.client_admission._RESERVED_FILES", 0)
    admitted, admit = [], host.endpoint.serve
    host.endpoint.serve = lambda connection: (admitted.append(connection), admit(connection))
    client = host.connect()

    assert [client.call(b"x", WAIT_TIMEOUT) for _ in range(60)] == list(range(1, 61))
    assert (len(admitted), has_line(client)) == (2, False)
