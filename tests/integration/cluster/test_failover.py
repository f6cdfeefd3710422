"""Test that a TCP client chooses among several nodes, and moves when its node fails."""

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from examples.ports import free_address
from raft import EnqueueTimeoutError, InvalidConfigError, OutcomeUnknownError, RaftClient
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.errors import ConnectionLostError, PeerUnreachableError
from raft.ipc import failover, isolation
from raft.ipc.connection import ClientConnection
from raft.ipc.protocol import normalize_address
from raft.service.operations import advise_on_socket
from raft.shared import Shared
from raft.testing.cluster import SCALE, Cluster, Member, wait_for
from raft.transport.listening import split_address
from tests.integration.cluster.clients import SECRET, Machine, blocked, node_of
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.names import NameServer

pytestmark = pytest.mark.real_time


class Port:
    """A member's TCP endpoint behind a relay, which can lose data as a vanished host does."""

    def __init__(self, member: Member, opened: ExitStack) -> None:
        self.member, self._opened, self._target = member, opened, free_address()
        self.endpoint = Endpoint(member.node, f"tcp://{self._target}", secret=SECRET)
        opened.enter_context(self.endpoint)
        self.drops_requests = self.drops_responses = False
        self._listener = self._track(socket.create_server(("127.0.0.1", 0)))
        self.address = f"tcp://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def vanish(self) -> None:
        self.drops_requests = self.drops_responses = True

    def _track(self, sock: socket.socket) -> socket.socket:
        self._opened.enter_context(sock)
        self._opened.callback(_shut_down, sock)
        return sock

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near = self._track(self._listener.accept()[0])
                far = self._track(socket.create_connection(split_address(self._target)))
                for ends in (near, far, "drops_requests"), (far, near, "drops_responses"):
                    ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, drops: str) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                if not getattr(self, drops):
                    sink.sendall(data)
        if not getattr(self, drops):
            _shut_down(sink)


def _shut_down(sock: socket.socket) -> None:
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


@pytest.fixture(autouse=True)
def allow_move(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that lets the client move once. A busy machine causes no other move."""
    leave = ClientConnection.leave

    def leave_once(connection: ClientConnection, *, is_silent: bool) -> None:
        failover._FAILOVER_TIMEOUT = WAIT_TIMEOUT
        leave(connection, is_silent=is_silent)

    monkeypatch.setattr(failover, "_PROBE_INTERVAL", 0.02)
    monkeypatch.setattr(failover, "_FAILOVER_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(failover.Nodes, "probe_first", lambda _: None)  # see test_return.py
    monkeypatch.setattr(ClientConnection, "leave", leave_once)
    return lambda: setattr(failover, "_FAILOVER_TIMEOUT", 0.1 * SCALE)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3, make_fsm=Machine) as cluster:
        yield cluster


@pytest.fixture
def ports(cluster: Cluster) -> Iterator[list[Port]]:
    """The ports of the two followers, and then that of the leader."""
    with ExitStack() as opened:
        yield [Port(member, opened) for member in (*cluster.followers(), cluster.leader())]


@pytest.fixture
def client(ports: list[Port], monkeypatch: pytest.MonkeyPatch) -> Iterator[RaftClient]:
    """A client that is connected to the first port, and knows the others by name."""
    names = NameServer(monkeypatch)
    names.records["raft.test"] = ["127.0.0.1"]
    named = [port.address.replace("127.0.0.1", "raft.test") for port in ports[1:]]
    with RaftClient([ports[0].address, *named], secret=SECRET) as client:
        with monkeypatch.context() as patch:
            patch.setattr(failover, "_ATTEMPT_DELAY", WAIT_TIMEOUT)
            patch.setattr(ports[0].member.node, "is_ready", lambda: True)
            assert client.call(b"first", WAIT_TIMEOUT) == 1
        wait_for(
            lambda: len(client._route.own_address().resolver._known) == len(named), WAIT_TIMEOUT
        )
        names.records.clear()  # every move happens during a DNS outage
        yield client


@pytest.mark.parametrize(
    "given",
    [
        "tcp://a:1,tcp://[::1]:2",
        " 'tcp://a:1 , tcp://[::1]:2,' ",
        "tcp://a:1,[::1]:2,a:1",
        ["tcp://a:1", "tcp://[::1]:2"],
    ],
)
def test_every_form_of_a_list_has_one_spelling(given):
    assert normalize_address(given) == "tcp://a:1,tcp://[::1]:2"


@pytest.mark.parametrize(
    "given", ["tcp://a:1,unix:///a.sock", "tcp://a:1,/a.sock", ["/a.sock", "/b.sock"]]
)
@pytest.mark.parametrize("make", [RaftClient, Shared])
def test_a_socket_file_cannot_be_listed(make, given):
    with pytest.raises(InvalidConfigError, match="only TCP addresses"):
        make(given)


@pytest.mark.parametrize("given", ["tcp://b:1", "tcp://b:1,tcp://a:1", "tcp://c:1,tcp://a:1"])
def test_a_client_of_any_listed_real_node_follows_the_fresh_node(given):
    with isolation.redirect("/fresh.sock", "tcp://a:1,tcp://b:1"):
        assert "unix:///fresh.sock" in repr(RaftClient(given, secret=SECRET))
        assert "tcp://c:1" in repr(RaftClient("tcp://c:1", secret=SECRET))


def test_a_test_may_use_a_list_only_if_every_node_is_allowed(monkeypatch):
    monkeypatch.setenv("RAFT_TEST_SOCKET", "tcp://a:1, tcp://b:1")

    isolation.check_real_node("tcp://b:1,tcp://a:1", was_discovered=True)
    with pytest.raises(InvalidConfigError, match="must not use the real node"):
        isolation.check_real_node("tcp://a:1,tcp://c:1", was_discovered=True)


def test_the_error_names_the_cause_for_each_address():
    one, other = f"tcp://{free_address()}", f"tcp://{free_address()}"

    with (
        RaftClient([one, other], secret=SECRET) as client,
        pytest.raises(EnqueueTimeoutError, match=f"{one}: .*refused; {other}: .*refused"),
    ):
        client.query(b"", 0.1)


@pytest.mark.slow
def test_a_new_client_passes_over_silent_unknown_and_leaderless_nodes(ports, monkeypatch):
    monkeypatch.setattr(failover, "_READY_NODE_GRACE", WAIT_TIMEOUT)
    ports[0].vanish()
    monkeypatch.setattr(ports[1].member.node, "is_ready", lambda: False)
    monkeypatch.setattr(ports[2].member.node, "is_ready", lambda: True)
    NameServer(monkeypatch).records["two.test"] = ["::1", "127.0.0.1"]
    named = ports[2].address.replace("127.0.0.1", "two.test")

    addresses = [ports[0].address, "tcp://unknown.test:1", ports[1].address, named]
    with RaftClient(addresses, secret=SECRET) as client:
        assert node_of(client) == ports[2].member.id


def test_a_full_node_is_passed_over_and_gets_no_advice_to_start_one(ports, monkeypatch):
    monkeypatch.setattr(ports[0].endpoint._admission, "has_room", lambda: False)

    with RaftClient([ports[0].address, ports[1].address], secret=SECRET) as client:
        assert node_of(client) == ports[1].member.id
    with RaftClient([f"tcp://{free_address()}", ports[0].address], secret=SECRET) as client:
        # On a busy machine, the time may run out before the node has answered.
        advice = wait_for(lambda: advice_if_full(client), WAIT_TIMEOUT)
    assert "Start" not in advice


def advice_if_full(client: RaftClient) -> str:
    with pytest.raises(EnqueueTimeoutError) as caught:
        client.query(b"", 0.05)
    return advise_on_socket(caught.value) if "too many clients" in str(caught.value) else ""


@pytest.mark.slow
def test_a_write_whose_response_is_lost_is_not_applied_twice(ports, client, allow_move):
    ports[0].drops_responses = True
    with ThreadPoolExecutor(2) as pool:
        with_id = pool.submit(client.call, b"with id", WAIT_TIMEOUT, operation_id="order")
        without_id = pool.submit(client.call, b"without id", WAIT_TIMEOUT)
        wait_for(lambda: len(ports[0].member.fsm.application.commands()) == 3, WAIT_TIMEOUT)
        allow_move()

        assert with_id.result(WAIT_TIMEOUT) in (2, 3)
        assert isinstance(without_id.exception(WAIT_TIMEOUT), OutcomeUnknownError)

    assert client.call(b"last", WAIT_TIMEOUT) == 4
    assert node_of(client) != ports[0].member.id


@pytest.mark.slow
def test_a_write_that_a_leaderless_node_holds_back_goes_to_the_next_node(
    cluster, ports, client, allow_move, monkeypatch
):
    monkeypatch.setattr("raft.ipc.connection._TIMEOUT_GRACE", WAIT_TIMEOUT)
    monkeypatch.setattr(failover.NodeMonitor, "_silent_seconds", lambda _: 0.0)
    cluster.disconnect(ports[0].member)
    wait_for(lambda: not ports[0].member.node.is_ready(), WAIT_TIMEOUT)
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(client.call, b"second", WAIT_TIMEOUT)
        wait_for(lambda: ports[0].endpoint.batch._calls._pending, WAIT_TIMEOUT)
        allow_move()

        assert call.result(WAIT_TIMEOUT) == 2


@pytest.mark.slow
def test_a_node_that_stops_finishes_the_calls_in_flight(ports, client, monkeypatch):
    monkeypatch.setattr("raft.endpoint._DRAIN_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr("raft.ipc.connection._CLOSING_DRAIN_TIMEOUT", WAIT_TIMEOUT)
    connection, machine = client._connection, ports[0].member.fsm.application
    with ThreadPoolExecutor(2) as pool:
        with blocked(machine, "apply", monkeypatch) as has_begun:
            call = pool.submit(client.call, b"second", WAIT_TIMEOUT)
            assert has_begun.wait(WAIT_TIMEOUT)
            closing = pool.submit(ports[0].endpoint.close)
            wait_for(lambda: connection._is_leaving, WAIT_TIMEOUT)
            assert client.call(b"third", WAIT_TIMEOUT) == 3

        assert (call.result(WAIT_TIMEOUT), closing.result(WAIT_TIMEOUT)) == (2, None)


@pytest.mark.slow
def test_a_client_leaves_a_node_that_has_shut_down_behind_an_open_port(cluster, ports, client):
    cluster.stop(ports[0].member)

    assert client.call(b"second", WAIT_TIMEOUT) == 2


@pytest.mark.slow
def test_a_busy_node_keeps_its_calls_while_new_ones_go_elsewhere(
    ports, client, allow_move, monkeypatch
):
    monkeypatch.setattr(failover.NodeMonitor, "_silent_seconds", lambda _: 0.0)
    monkeypatch.setattr(ClientConnection, "_has_leader", lambda _: True)
    connection, machine = client._connection, ports[0].member.fsm.application
    with ThreadPoolExecutor(1) as pool:
        with blocked(machine, "apply", monkeypatch) as has_begun:
            call = pool.submit(client.call, b"second", WAIT_TIMEOUT)
            assert has_begun.wait(WAIT_TIMEOUT)
            monkeypatch.setattr(ports[0].member.node, "is_ready", lambda: False)
            allow_move()
            wait_for(lambda: connection._is_leaving, WAIT_TIMEOUT)
            assert client.call(b"third", WAIT_TIMEOUT) == 3

        assert call.result(WAIT_TIMEOUT) == 2
    wait_for(lambda: not connection.is_open, WAIT_TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "operation_id"), [(PeerUnreachableError, None), (ConnectionLostError, "order")]
)
def test_a_client_takes_along_what_its_node_cannot_send_to_the_leader(
    ports, client, allow_move, monkeypatch, error, operation_id
):
    def fail(_):
        raise error("no route")

    core, connection, reads = ports[0].member.node._core, client._connection, []
    monkeypatch.setattr(failover.NodeMonitor, "_silent_seconds", lambda _: 0.0)
    monkeypatch.setattr(ClientConnection, "_has_leader", lambda _: True)
    monkeypatch.setattr(core.leader_client, "is_local_leader", lambda: False)
    monkeypatch.setattr(core.leader_client, "forward", fail)
    monkeypatch.setattr(core.follower_reads, "add", lambda *read: reads.append(read))
    with ThreadPoolExecutor(3) as pool:
        with blocked(core.leader_client, "forward", monkeypatch) as is_dialing:
            dialing = pool.submit(client.call, b"dialing", WAIT_TIMEOUT, operation_id=operation_id)
            assert is_dialing.wait(WAIT_TIMEOUT)
            queued = pool.submit(client.call, b"queued", WAIT_TIMEOUT)
            query, barrier = pool.submit(client.query, b"four", WAIT_TIMEOUT), client.read_barrier()
            wait_for(lambda: len(reads) == len(core.forwarder.calls.by_id) == 2, WAIT_TIMEOUT)
            monkeypatch.setattr(ports[0].member.node, "is_ready", lambda: False)
            allow_move()

            assert (queued.result(WAIT_TIMEOUT), query.result(WAIT_TIMEOUT)) == (2, 4)
            assert barrier.result(WAIT_TIMEOUT)

        assert dialing.result(WAIT_TIMEOUT) == 3
    wait_for(lambda: not connection.is_open and not core.forwarder.calls.by_id, WAIT_TIMEOUT)


@pytest.mark.slow
def test_a_client_keeps_its_connection_while_no_node_is_ready(
    ports, client, allow_move, monkeypatch
):
    searches, find_ready, connection = [], failover.Nodes.find_ready, client._connection
    monkeypatch.setattr(failover, "_SEARCH_TIMEOUT", 0.1)
    monkeypatch.setattr(
        failover.Nodes, "find_ready", lambda *a: searches.append(a) or find_ready(*a)
    )
    for port in ports:
        monkeypatch.setattr(port.member.node, "is_ready", lambda: False)
    allow_move()

    wait_for(lambda: len(searches) > 1, WAIT_TIMEOUT)

    assert connection.is_connected()


@pytest.mark.slow
def test_locks_copies_and_workers_go_on_after_a_move(ports, client, allow_move):
    shared, observer = (
        Shared(client, timeout=WAIT_TIMEOUT),
        Shared(ports[2].member.node, timeout=WAIT_TIMEOUT),
    )
    double = shared.durable(lambda number: 2 * number, name="double")
    flags = shared.dict("flags").copy()
    with ExitStack() as opened, ThreadPoolExecutor(1) as pool:
        opened.callback(shared.work(1).stop)
        with shared.lock("held", ttl=60) as held:
            ports[0].drops_responses = True
            in_flight = pool.submit(shared.lock("in flight", ttl=60, wait=0).take)
            wait_for(lambda: "lock/in flight" in observer.sizes()["keys"], WAIT_TIMEOUT)
            allow_move()

            in_flight.result(WAIT_TIMEOUT).release()
            observer.dict("flags").set("moved", True)
            wait_for(lambda: flags.get("moved"), WAIT_TIMEOUT)
            assert double.start(21).result(WAIT_TIMEOUT) == 42
            held.check()

        ports[2].member.node.read_barrier(WAIT_TIMEOUT).result(
            WAIT_TIMEOUT
        )  # `sizes` reads the local replica
        assert not {"lock/held", "lock/in flight"} & observer.sizes()["keys"].keys()


class Upload:
    """A connection whose probe waits behind data, of which `step` bytes arrive at every look."""

    def __init__(self, step: int) -> None:
        self.heard_at, self._step, self._looks, self._probe = 0.0, step, 0, failover.Future()

    def ask_if_ready(self):
        return self._probe

    def acknowledged_bytes(self) -> int:
        self._looks += 1
        if self._looks == 8:
            self._probe.respond(True)
        return self._looks * self._step


@pytest.mark.parametrize(("step", "is_failing"), [(100, True), (100_000, False)])
def test_a_slow_upload_is_not_silence(monkeypatch, step, is_failing):
    monkeypatch.setattr(failover, "_FAILOVER_TIMEOUT", 0.05)

    assert failover.NodeMonitor(None, Upload(step))._is_failing() == is_failing


def test_addresses_with_a_space_between_them_get_the_advice_to_use_commas():
    with pytest.raises(InvalidConfigError, match="with commas"):
        RaftClient("tcp://a:1 tcp://b:2", secret=SECRET)


@pytest.mark.parametrize(
    ("command", "message"),
    [(["config", "set", "priority=1"], "changes one node"), (["backup", "x"], "socket file")],
)
def test_a_command_for_one_node_refuses_a_list(command, message, capsys):
    with pytest.raises(SystemExit):
        main([*command, "--socket", "tcp://127.0.0.1:1,tcp://127.0.0.1:2"])

    assert message in capsys.readouterr().err


@pytest.fixture
def foreign(ports, client, monkeypatch):
    """Make the second port that of a ready node of another cluster."""
    node = ports[1].member.node
    stats = node.stats() | {"cluster_id": "staging"}
    monkeypatch.setattr(node, "stats", lambda: stats)
    monkeypatch.setattr(node, "is_ready", lambda: True)
    ports[0].endpoint.close()
    _shut_down(ports[0]._listener)
    return ports[1]


@pytest.mark.slow
@pytest.mark.parametrize("is_ready", [True, False])
def test_a_client_prefers_its_cluster_even_in_an_election(
    ports, client, foreign, monkeypatch, is_ready
):
    monkeypatch.setattr(ports[2].member.node, "is_ready", lambda: is_ready)

    assert node_of(client) == ports[2].member.id


@pytest.mark.slow
def test_a_client_follows_a_recovery_past_an_empty_node(
    ports, client, foreign, monkeypatch, caplog
):
    empty = ports[2].member.node
    stats = empty.stats() | {"cluster_id": ""}
    monkeypatch.setattr(empty, "stats", lambda: stats)
    monkeypatch.setattr(empty, "is_ready", lambda: False)

    assert node_of(client) == foreign.member.id
    wait_for(lambda: "another cluster" in caplog.text, WAIT_TIMEOUT)


@pytest.mark.slow
def test_a_client_learns_the_cluster_once_its_node_is_ready(ports, monkeypatch):
    node = ports[0].member.node
    with RaftClient(ports[0].address, secret=SECRET) as client:
        nodes = client._route.own_address()
        with monkeypatch.context() as patch:
            patch.setattr(node, "is_ready", lambda: False)
            assert not client.is_ready(WAIT_TIMEOUT)
            assert not nodes.cluster_id

        assert wait_for(lambda: nodes.cluster_id, WAIT_TIMEOUT) == node.stats()["cluster_id"]
