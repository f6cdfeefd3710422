"""Test access to a node from other processes through `raft.endpoint` and `raft.client`."""

import inspect
import itertools
import os
import re
import select
import signal
import socket
import stat
import struct
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from cryptography import x509

import raft.client
import raft.ipc.connection
import raft.ipc.sequence_numbers
from examples.ports import free_address
from raft import (
    AnswerLostError,
    CommandTooLargeError,
    EnqueueTimeoutError,
    InvalidConfigError,
    Log,
    NoSuchServerError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
    ResultTimeoutError,
    ServerSuffrage,
    TransportShutdownError,
)
from raft.cli.main import main
from raft.client import RaftClient
from raft.encoding.results import Raised, decode_result
from raft.encoding.values import dump_value
from raft.endpoint import Endpoint
from raft.futures import Future
from raft.ipc.batching import ClientBatcher
from raft.ipc.client_admission import _MAX_UNAUTHENTICATED
from raft.ipc.protocol import GREETING, OPERATIONS, FrameParser, frame
from raft.sessions import ExactlyOnce
from raft.testing.cluster import SCALE, Cluster, Member, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.unit.transport.certificates import Authority

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


class ShopError(Exception):
    """An error of an application."""


LARGE = bytes(range(256)) * 10_000  # more than a socket takes at once


class Shop(RecordingFSM):
    """Has some commands that it answers in other ways, and waits at a gate for one."""

    gate = threading.Event()

    def apply(self, log: Log) -> object:  # type: ignore[override]
        count = super().apply(log)
        if log.data == b"bad":
            raise ShopError("sold out", 3)
        if log.data == b"wait":
            self.gate.wait(WAIT_TIMEOUT)
        return object() if log.data == b"odd" else count

    def query(self, question: bytes) -> int | bytes:
        return LARGE if question == b"large" else self.commands().count(question)


def once() -> ExactlyOnce:
    return ExactlyOnce(Shop())


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    Shop.gate.clear()
    with Cluster(3, make_fsm=once) as cluster:
        cluster.leader()
        yield cluster
        Shop.gate.set()


@pytest.fixture
def address(tmp_path: Path) -> str:
    return f"unix://{tmp_path}/raft.sock"


@pytest.fixture
def follower(cluster: Cluster) -> Member:
    return cluster.followers()[0]


@pytest.fixture
def client(follower: Member, address: str) -> Iterator[RaftClient]:
    with Endpoint(follower.node, address), RaftClient(address) as client:
        yield client


def test_commands_and_questions_are_answered(client: RaftClient) -> None:
    assert [client.call(b"a", WAIT_TIMEOUT), client.call(b"a", WAIT_TIMEOUT)] == [1, 2]
    assert client.query(b"a", WAIT_TIMEOUT) == 2
    assert client.query(b"b", WAIT_TIMEOUT, is_consistent=False) == 0
    with pytest.raises(TypeError, match="encode it first"):
        client.call("a")  # type: ignore[arg-type]


def test_a_misspelt_id_is_reported(cluster: Cluster, address: str) -> None:
    with Endpoint(cluster.leader().node, address), RaftClient(address) as client:
        for change in (client.remove_server, client.demote_voter):
            with pytest.raises(NoSuchServerError, match="there is no server 'n9': the members are"):
                change("n9")


def test_call_extensions_reach_the_state_machine(client: RaftClient, follower: Member) -> None:
    client.call(b"a", WAIT_TIMEOUT, extensions=b"trace")

    assert follower.fsm.fsm.logs()[-1].extensions.endswith(b"\0trace")


def test_errors_are_those_of_the_node(client: RaftClient) -> None:
    with pytest.raises(ShopError) as raised:
        client.call(b"bad", WAIT_TIMEOUT)
    assert raised.value.args == ("sold out", 3)
    (note,) = raised.value.__notes__
    assert re.fullmatch(rf"raised by the state machine, at {__file__}:\d+", note)

    with pytest.raises(NotLeaderError) as refused:
        client.remove_server("n9")
    assert refused.value.leader_id == client.leader_with_id()[1]

    with pytest.raises(AnswerLostError, match="is not plain data"):
        client.call(b"odd", WAIT_TIMEOUT)


def test_no_operation_id_is_not_an_id_of_its_own(client: RaftClient) -> None:
    """A web view may pass on a header that is not there."""
    assert [client.call(b"a", WAIT_TIMEOUT, operation_id=None) for _ in range(2)] == [1, 2]


def is_interrupted(client: RaftClient, at: int) -> bool:
    """Have a signal handler raise in a call, at its n-th step; False if there are fewer steps."""
    steps = itertools.count(1)
    ours = {
        module.__file__ for module in (raft.client, raft.ipc.connection, raft.ipc.sequence_numbers)
    }

    def look(frame: FrameType, event: str, function: object) -> None:
        is_with = getattr(function, "__name__", "") in ("__enter__", "__exit__")
        is_step = event == "call" or (event == "c_return" and not is_with)  # where handlers run
        if frame.f_code.co_filename in ours and is_step and next(steps) == at:
            sys.setprofile(None)
            raise ShopError("the time of this task is over")

    sys.setprofile(look)
    try:
        client.call(b"a", WAIT_TIMEOUT)
    except ShopError:
        return True
    finally:
        sys.setprofile(None)
    return False


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_signal_handler_that_raises_spoils_no_later_call(
    cluster: Cluster, address: str, is_connected: bool
) -> None:
    with Endpoint(cluster.leader().node, address):
        for at in itertools.count(1):
            with RaftClient(address) as client:
                if is_connected:
                    client.call(b"a", WAIT_TIMEOUT)
                is_over = not is_interrupted(client, at)
                client.call(b"a", WAIT_TIMEOUT)
            if is_over:
                assert at > 10
                return


def test_a_call_that_an_exception_has_ended_is_withdrawn(
    client: RaftClient, cluster: Cluster, follower: Member
) -> None:
    def end_the_call(*_: object) -> None:
        raise ShopError("the time of this task is over")

    client.call(b"first", WAIT_TIMEOUT)
    cluster.disconnect(follower)
    wait_for(lambda: not client.leader_with_id()[1], what="the loss of the leader")
    before = signal.signal(signal.SIGUSR1, end_the_call)
    try:
        interrupt = partial(signal.pthread_kill, threading.get_ident(), signal.SIGUSR1)
        threading.Timer(0.1, interrupt).start()
        with pytest.raises(ShopError):
            client.call(b"withdrawn", None)
    finally:
        signal.signal(signal.SIGUSR1, before)
    client.leader_with_id()  # the node reads in order, so it has heard of the withdrawal by now
    cluster.heal()
    client.call(b"last", WAIT_TIMEOUT)

    assert follower.fsm.fsm.commands() == [b"first", b"last"]


def test_a_client_works_without_poll(client: RaftClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """eventlet takes it away."""
    monkeypatch.delattr(select, "poll")

    assert [client.call(b"a", WAIT_TIMEOUT) for _ in range(3)] == [1, 2, 3]


@pytest.mark.parametrize("most", [2, raft.ipc.connection.MAX_IN_FLIGHT_REQUESTS])
def test_many_threads_share_a_client(
    client: RaftClient, monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    """Also more than the node serves at once: they wait."""
    for module in ("raft.ipc.connection", "raft.endpoint"):
        monkeypatch.setattr(f"{module}.MAX_IN_FLIGHT_REQUESTS", most)

    with ThreadPoolExecutor(16) as callers:
        totals = list(callers.map(lambda _: client.call(b"1"), range(160)))

    assert sorted(totals) == list(range(1, 161))


def test_threads_that_pass_the_in_flight_limit_together_are_all_served(client, monkeypatch):
    """The client takes no lock, so several threads can see the same free place."""
    monkeypatch.setattr("raft.endpoint.MAX_IN_FLIGHT_REQUESTS", 20)
    monkeypatch.setattr("raft.ipc.connection.MAX_IN_FLIGHT_REQUESTS", 20 + 8)
    client.call(b"0")

    barriers = [client.read_barrier() for _ in range(100)]

    assert [each.exception(WAIT_TIMEOUT) for each in barriers] == [None] * 100


def test_a_call_times_out_at_the_in_flight_limit(
    client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.ipc.connection.MAX_IN_FLIGHT_REQUESTS", 0)

    with pytest.raises(EnqueueTimeoutError, match="the node is busy"):
        client.call(b"1", timeout=0.1)


def test_a_call_that_takes_too_long_is_in_doubt(client: RaftClient) -> None:
    def call() -> None:
        while True:
            with suppress(EnqueueTimeoutError):  # there was no leader just then
                client.call(b"wait", 0.2 * SCALE)

    with pytest.raises(ResultTimeoutError):
        call()


def test_commands_count_once_while_leadership_moves(cluster: Cluster, address: str) -> None:
    """The node takes them itself while it leads, and sends them to others while it does not."""
    member = cluster.leader()
    is_over = threading.Event()

    def work() -> list[int]:
        answers = []
        while not is_over.is_set():
            answers.append(client.call(b"a", WAIT_TIMEOUT))
        return answers

    with (
        Endpoint(member.node, address),
        RaftClient(address) as client,
        ThreadPoolExecutor(8) as pool,
    ):
        workers = [pool.submit(work) for _ in range(8)]
        for _ in range(3):
            leader = cluster.leader()
            before = leader.node.last_index()
            # `wait_for` calls these at once.
            wait_for(lambda: leader.node.last_index() > before + 20, what="commands")  # noqa: B023
            cluster.disconnect(leader)  # with commands that it has taken
            wait_for(lambda: not leader.is_leader(), what="the end of its office")  # noqa: B023
            cluster.heal()
        is_over.set()
        answers = [answer for worker in workers for answer in worker.result(WAIT_TIMEOUT)]

    assert sorted(answers) == list(range(1, len(answers) + 1))


def test_commands_wait_for_others_while_more_are_under_way(cluster: Cluster) -> None:
    leader = cluster.leader()
    batch = ClientBatcher(leader.node)
    cluster.disconnect(leader)  # so none of them is answered

    for _ in range(2):
        batch.open_session()
        assert batch.send() is None, "as many wait as are under way"
    for _ in range(2):
        batch.open_session()
    assert batch.send(), "two pairs would take turns forever"
    batch.open_session()
    assert batch.send() is None

    batch.open_session()
    wait_for(lambda: batch.send() is None, what="the end of its patience")


def test_readers_wait_for_those_who_were_answered_with_them(cluster: Cluster) -> None:
    batch = ClientBatcher(cluster.leader().node)

    def ask(count: int) -> list[Future[Any]]:
        return [batch.query(b"a", WAIT_TIMEOUT, True)[0] for _ in range(count)]

    first = ask(3)
    assert batch.send() is None, "nobody else is expected"
    for answer in first:
        answer.result(WAIT_TIMEOUT)

    ask(1)
    assert batch.send()
    ask(2)
    assert batch.send() is None


def test_members_are_changed_on_the_leader(cluster: Cluster, address: str) -> None:
    leader, new = cluster.leader(), cluster.add()
    with Endpoint(leader.node, address), RaftClient(address) as client:
        client.add_nonvoter(new.id, new.address, timeout=WAIT_TIMEOUT)
        assert not client.get_configuration().has_vote(new.id)
        assert client.add_voter(new.id, new.address, timeout=WAIT_TIMEOUT, catch_up=True) > 0
        (peer,) = (peer for peer in client.peers() if peer.id == new.id)
        assert (peer.address, peer.suffrage) == (new.address, ServerSuffrage.VOTER)
        client.demote_voter(new.id, timeout=WAIT_TIMEOUT)
        client.remove_server(new.id, timeout=WAIT_TIMEOUT)

        client.call(b"a", WAIT_TIMEOUT)
        assert client.snapshot()
        assert client.stats()["state"] == "Leader"
        client.leadership_transfer()
        assert client.leader_with_id()[1] != leader.id


def test_a_client_outlives_the_process_of_the_node(follower: Member, address: str) -> None:
    client = RaftClient(address)
    with pytest.raises(EnqueueTimeoutError, match="no node serves"):
        client.call(b"a", 0.01)
    for count in (1, 2):
        with Endpoint(follower.node, address):
            assert client.call(b"a", WAIT_TIMEOUT) == count
        wait_for(lambda: "not connected" in repr(client), what="the end of the connection")
    client.close()
    with pytest.raises(TransportShutdownError):
        client.call(b"a")


@pytest.fixture
def abrupt_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an endpoint close without answering its calls, as when its process is killed."""
    monkeypatch.setattr("raft.ipc.connection.APPLY_DRAIN_TIMEOUT", 0)
    monkeypatch.setattr("raft.ipc.connection._CLOSING_DRAIN_TIMEOUT", 0)


@pytest.mark.usefixtures("abrupt_close")
def test_pending_calls_survive_an_endpoint_restart_and_apply_once(
    follower: Member, address: str
) -> None:
    """And each command counts once, with an `operation_id` of the caller's or without."""
    answers: list[object] = []
    client = RaftClient(address)

    def call(operation_id: str | None) -> None:
        answers.append(client.call(b"wait", WAIT_TIMEOUT, operation_id=operation_id))

    threads = [threading.Thread(target=call, args=(each,)) for each in (None, "order")]
    with Endpoint(follower.node, address):
        for thread in threads:
            thread.start()
        wait_for(lambda: follower.fsm.fsm.commands(), what="a command that waits")
    assert answers == []

    Shop.gate.set()
    with Endpoint(follower.node, address):
        for thread in threads:
            thread.join(WAIT_TIMEOUT)
        assert len(answers) == 2
    assert follower.fsm.fsm.commands().count(b"wait") == 2
    client.close()


def call_a_process_that_ends(
    follower: Member, address: str, timeout: float | None
) -> BaseException | None:
    """Call with an operation id; the process takes the command, ends, and does not come back."""
    with RaftClient(address) as client, ThreadPoolExecutor(1) as pool:
        with Endpoint(follower.node, address):
            call = pool.submit(client.call, b"wait", timeout, operation_id="order")
            wait_for(lambda: follower.fsm.fsm.commands(), what="a command that waits")
        return call.exception(WAIT_TIMEOUT)


@pytest.mark.usefixtures("abrupt_close")
def test_a_command_stays_in_doubt_when_the_process_does_not_come_back(
    follower: Member, address: str
) -> None:
    """It was sent to a process that took it and ended: nobody may call it without effect."""
    error = call_a_process_that_ends(follower, address, 0.5 * SCALE)

    assert type(error) is ResultTimeoutError
    assert "may have taken effect" in str(error)


@pytest.mark.usefixtures("abrupt_close")
def test_a_command_in_doubt_is_not_sent_again_for_ever(
    follower: Member, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its operation id would be forgotten, and it would count twice."""
    monkeypatch.setattr("raft.ipc.commands._MAX_RESEND_SECONDS", 0.2)

    assert type(call_a_process_that_ends(follower, address, None)) is ResultTimeoutError


_CHILD = """
import os, sys
from raft.client import RaftClient

client = RaftClient(sys.argv[1])
def sockets():
    names = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
    return sum(os.readlink(name).startswith("socket:") for name in names if os.path.islink(name))

print(client.call(b"parent"), flush=True)
if os.fork() == 0:
    before = sockets()
    print(client.call(b"child"), flush=True)
    assert (before, sockets()) == (0, 1)
    os._exit(0)
assert os.wait()[1] == 0
print(client.call(b"parent"), flush=True)
"""


def test_a_forked_child_connects_by_itself(client: RaftClient, address: str) -> None:
    run = [sys.executable, "-W", "ignore", "-c", _CHILD, address]

    done = subprocess.run(run, capture_output=True, text=True, check=True)

    assert done.stdout.split() == ["1", "2", "3"]


# ---- the file ----


def test_the_file_is_the_owner_s_alone(client: RaftClient, address: str) -> None:
    path = Path(address.removeprefix("unix://"))

    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_file_that_a_process_left_behind_is_replaced(follower: Member, address: str) -> None:
    path = address.removeprefix("unix://")
    with socket.socket(socket.AF_UNIX) as left:
        left.bind(path)

    with Endpoint(follower.node, address), RaftClient(address) as client:
        assert client.call(b"a", WAIT_TIMEOUT) == 1
        with pytest.raises(InvalidConfigError, match="another process is already listening"):
            Endpoint(follower.node, address)
    assert not os.path.exists(path)


def test_a_file_that_was_removed_is_made_anew(
    follower: Member,
    address: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A cleaner of temporary files would cut a running node off for good."""
    monkeypatch.setattr("raft.endpoint._SOCKET_CHECK_INTERVAL", 0.05)
    path = address.removeprefix("unix://")
    with Endpoint(follower.node, address), RaftClient(address) as early:
        early.call(b"a", WAIT_TIMEOUT)
        os.unlink(path)

        with RaftClient(address) as late:
            assert late.call(b"a", WAIT_TIMEOUT) == 2
        assert early.call(b"a", WAIT_TIMEOUT) == 3
    assert "recreated the socket file after it was removed" in caplog.text
    assert not os.path.exists(path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_a_dead_file_of_another_user_is_replaced() -> None:
    """Somebody has tried the service as root first."""
    with tempfile.TemporaryDirectory() as folder:  # `tmp_path` is for its owner alone
        os.chmod(folder, 0o777)
        path = f"{folder}/raft.sock"
        with socket.socket(socket.AF_UNIX) as living:
            living.bind(path)
            os.chmod(path, 0o600)
            taken = listen_as_nobody(path)
        replaced = listen_as_nobody(path)

    assert "another process is already listening" in taken.stderr
    assert replaced.returncode == 0, replaced.stderr


def listen_as_nobody(path: str) -> subprocess.CompletedProcess[str]:
    source = "import os, sys; from raft.ipc.protocol import Address; os.setgid(65534);"
    listen = f"{source} os.setuid(65534); Address('unix://' + sys.argv[1]).listen()"
    return subprocess.run([sys.executable, "-c", listen, path], capture_output=True, text=True)


def test_other_files_are_not_touched(follower: Member, address: str) -> None:
    path = Path(address.removeprefix("unix://"))
    path.write_text("mine")

    with pytest.raises(InvalidConfigError, match="exists and is not a socket"):
        Endpoint(follower.node, address)

    assert path.read_text() == "mine"


@pytest.mark.parametrize("address", ["tcp://10.0.0.1", "tcp://[::1"])
def test_a_port_is_needed(address: str) -> None:
    with pytest.raises(InvalidConfigError, match="is not a valid endpoint address"):
        RaftClient(address, secret=bytes(32))


@pytest.mark.parametrize("address", ["", "unix://raft.sock", "n1:7000"])
def test_an_address_says_what_it_is(address: str) -> None:
    with pytest.raises(InvalidConfigError, match="unix:///run/app/raft"):
        RaftClient(address)


def test_another_program_at_the_socket_harms_nobody(client: RaftClient, address: str) -> None:
    with socket.socket(socket.AF_UNIX) as stranger:
        stranger.connect(address.removeprefix("unix://"))
        stranger.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        with suppress(ConnectionResetError):
            while stranger.recv(100):
                pass

    assert client.call(b"a", WAIT_TIMEOUT) == 1


# ---- odd clients ----


def dial(address: str) -> socket.socket:
    """Come in as a client does."""
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(WAIT_TIMEOUT)
    sock.connect(address.removeprefix("unix://"))
    sock.sendall(GREETING)
    assert sock.recv(len(GREETING), socket.MSG_WAITALL) == GREETING
    return sock


def answer_to(sock: socket.socket, data: bytes, number: int = 1) -> Any:
    """Send a request; return the answer, None if the connection ends."""
    sock.sendall(frame(number, data))
    head = sock.recv(12, socket.MSG_WAITALL)
    if not head:
        return None
    data = bytearray()
    while missing := int.from_bytes(head[:4], "big") - len(data):
        data += sock.recv(missing)
    answer = decode_result(bytes(data))
    return answer.error if isinstance(answer, Raised) else answer


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\xff" * 200, id="no CBOR"),
        pytest.param(dump_value(["add_voter", "n9", "n9:1", 2**80, None, False]), id="a tag"),
        pytest.param(dump_value(["add_voter", "n9", "n9:1", -1, None, False]), id="no index"),
        pytest.param(dump_value(["remove_server", 7]), id="another type"),
        pytest.param(dump_value(["call", b"x"]), id="too few"),
        pytest.param(dump_value(["call", *[0] * 100]), id="too many"),
        pytest.param(dump_value(["_core"]), id="no method"),
        pytest.param(dump_value([["stats"]]), id="no name"),
    ],
)
def test_an_odd_request_is_its_client_s_trouble(
    client: RaftClient, address: str, data: bytes
) -> None:
    with dial(address) as odd:
        assert isinstance(answer_to(odd, data), Exception)
        assert answer_to(odd, dump_value(["query", b"a", WAIT_TIMEOUT, True]), 2) == 0
    assert client.call(b"a", WAIT_TIMEOUT) == 1


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_frames_are_found_however_the_bytes_come(size: int) -> None:
    sent = memoryview(frame(1, b"one") + frame(2, bytes(50)) + frame(3, b"") + frame(4, b"four"))
    frames = FrameParser(max_bytes=10)

    found = [each for at in range(0, len(sent), size) for each in frames.feed(sent[at : at + size])]

    assert found == [(1, b"one"), (2, None), (3, b""), (4, b"four")]


def test_a_request_that_is_too_large_is_refused_and_not_kept(
    client: RaftClient, follower: Member
) -> None:
    most = follower.node._core.config.max_command_bytes

    for size in (most + 1, most + 2**20):
        with pytest.raises(CommandTooLargeError):
            client.call(bytes(size), WAIT_TIMEOUT)

    assert client.call(b"a", WAIT_TIMEOUT) == 1


def test_requests_that_would_fill_the_memory_are_refused_at_once(
    cluster: Cluster, client: RaftClient, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Others have room, and the connection stays of use: calls that take too long end in time."""
    monkeypatch.setattr("raft.ipc.client_admission._MAX_BUFFERED_BYTES", 300_000)
    client.call(b"a", WAIT_TIMEOUT)
    leader = cluster.leader().node
    before = leader.last_index()
    large = dump_value(["call", bytes(70_000), "", b""])
    with dial(address) as busy, dial(address) as other:
        busy.sendall(frame(1, dump_value(["call", b"wait", "", b""])))
        for number in (2, 3):
            busy.sendall(frame(number, large))

        assert isinstance(answer_to(busy, large, 4), NotAppliedError)
        other.sendall(frame(1, large))

        # What no leader has yet would certainly have no effect.
        wait_for(lambda: leader.last_index() >= before + 4, what="the commands in the log")
        busy.sendall(frame(2, b""))  # its caller waits no longer
        assert isinstance(answer_to(busy, b"", 3), ResultTimeoutError)


def test_a_client_that_reads_no_answers_is_let_go(
    client: RaftClient, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.endpoint._MAX_UNREAD_RESPONSES", 10)
    client.call(b"a", WAIT_TIMEOUT)
    with dial(address) as deaf:
        request = dump_value(["call", b"wait", "", b""])
        deaf.sendall(b"".join(frame(number, request) for number in range(12)))
        with suppress(ConnectionResetError):
            while deaf.recv(100):
                pass


def test_unread_responses_are_dropped_at_the_buffer_limit(
    client: RaftClient, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A web worker that was stopped had its node keep all answers, of 5 MB each, for a minute."""
    monkeypatch.setattr("raft.ipc.client_admission._MAX_BUFFERED_BYTES", 5 * len(LARGE))
    with dial(address) as deaf:
        for number in range(1, 8):
            deaf.sendall(frame(number, dump_value(["query", b"large", WAIT_TIMEOUT, False])))
            client.query(b"a", WAIT_TIMEOUT)

        answers = [answer_to(deaf, b"", number) for number in range(1, 8)]

    assert answers[0] == LARGE
    assert isinstance(answers[-1], AnswerLostError)


def test_a_client_that_reads_late_holds_nobody_up(client: RaftClient, address: str) -> None:
    with dial(address) as slow:
        slow.sendall(frame(1, dump_value(["query", b"large", WAIT_TIMEOUT, False])))

        assert client.call(b"a", WAIT_TIMEOUT) == 1
        assert answer_to(slow, dump_value(["query", b"a", WAIT_TIMEOUT, False]), 2) == LARGE


def test_a_client_that_does_not_read_on_is_let_go(
    client: RaftClient, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.ipc.io_loop._SLOW_CLIENT_TIMEOUT", 0.1)
    with dial(address) as deaf:
        deaf.sendall(frame(1, dump_value(["query", b"large", WAIT_TIMEOUT, False])))
        events = select.poll()
        events.register(deaf, 0)  # of the end alone
        assert events.poll(1000 * WAIT_TIMEOUT)

    assert client.call(b"a", WAIT_TIMEOUT) == 1


def test_clients_do_not_wait_for_room_among_the_node_s_own_callers(
    cluster: Cluster, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One thread serves them all: it must not wait for anything."""
    with Endpoint(cluster.leader().node, address), RaftClient(address) as client:
        client.call(b"a", WAIT_TIMEOUT)
        monkeypatch.setattr("raft.consensus.inbox.Inbox._is_full", lambda _: True)

        assert client.query(b"a", WAIT_TIMEOUT) == 1


def test_clients_need_no_threads_of_their_own(follower: Member, address: str) -> None:
    def threads() -> list[str]:
        names = [thread.name for thread in threading.enumerate()]
        return sorted(name for name in names if name.startswith("raft-endpoint"))

    with Endpoint(follower.node, address), ExitStack() as stack:
        for count in range(1, 11):
            assert stack.enter_context(RaftClient(address)).call(b"a", WAIT_TIMEOUT) == count
        both = ["raft-endpoint", "raft-endpoint-clients"]
        wait_for(lambda: threads() == both, what="the end of the handshakes")
    assert threads() == []


def test_nobody_waits_for_a_thread_that_has_failed(
    follower: Member,
    address: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def fail(_: ClientBatcher) -> None:
        raise RuntimeError("a mistake of ours")

    monkeypatch.setattr(ClientBatcher, "send", fail)
    with Endpoint(follower.node, address), RaftClient(address) as client:
        with pytest.raises((EnqueueTimeoutError, ResultTimeoutError)):
            client.query(b"a", 0.2)
        wait_for(lambda: "no longer serving clients" in caplog.text, what="the record")


def test_a_number_counts_for_one_request(client: RaftClient, address: str) -> None:
    wait = dump_value(["call", b"wait", "", b""])
    with dial(address) as odd:
        odd.sendall(frame(1, wait))
        assert answer_to(odd, wait) is None


def test_an_endpoint_outlives_a_lack_of_threads(
    client: RaftClient, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        with socket.socket(socket.AF_UNIX) as late:
            late.connect(address.removeprefix("unix://"))
            assert late.recv(1) == b""

    assert client.call(b"a", WAIT_TIMEOUT) == 1


def test_a_client_over_the_connection_limit_times_out(
    client: RaftClient, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.ipc.client_admission._MAX_CLIENTS", 1)
    client.call(b"a", WAIT_TIMEOUT)

    with RaftClient(address) as late:
        with pytest.raises(EnqueueTimeoutError, match="close any unused clients"):
            late.query(b"a", 0.2)
        with pytest.raises(EnqueueTimeoutError):
            late.call(b"a", 0.2, operation_id="order")


def test_clients_that_nobody_has_closed_give_their_places_back(
    follower: Member, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A view that makes one for each request would take the node from all others."""
    monkeypatch.setattr("raft.ipc.client_admission._MAX_CLIENTS", 2)

    with Endpoint(follower.node, address):
        answers = [RaftClient(address).call(b"a", WAIT_TIMEOUT) for _ in range(6)]

    assert answers == [1, 2, 3, 4, 5, 6]


def test_an_endpoint_that_hangs_up_is_not_asked_for_ever(address: str) -> None:
    """It lets everybody in, and answers nobody."""
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(address.removeprefix("unix://"))
    listening.listen()
    count = 0

    def hang_up() -> None:
        nonlocal count
        with suppress(OSError):
            while True:
                sock, _ = listening.accept()
                sock.sendall(GREETING)
                sock.recv(len(GREETING), socket.MSG_WAITALL)
                sock.close()
                count += 1

    threading.Thread(target=hang_up, daemon=True).start()
    with closing(listening), RaftClient(address) as client:
        for ask in (
            partial(client.query, b"a", 0.3),
            partial(client.call, b"a", 0.3, operation_id="order"),
        ):
            with pytest.raises((ResultTimeoutError, EnqueueTimeoutError)):
                ask()
        listening.shutdown(socket.SHUT_RDWR)
    assert count < 50


def test_a_process_that_says_nothing_holds_no_caller(address: str) -> None:
    """It hangs: the system accepts connections for it."""
    errors: list[BaseException] = []

    def ask() -> None:
        try:
            client.query(b"a", 0.2)
        except EnqueueTimeoutError as error:
            errors.append(error)

    with socket.socket(socket.AF_UNIX) as listening, RaftClient(address) as client:
        listening.bind(address.removeprefix("unix://"))
        listening.listen()
        threads = [threading.Thread(target=ask, daemon=True) for _ in range(3)]
        for thread in threads:
            thread.start()

        wait_for(lambda: len(errors) == len(threads), 5.0 / SCALE, "errors after the timeout")


def test_a_process_that_hangs_holds_nobody(follower: Member, address: str) -> None:
    """Nobody accepts there, and the queue is full."""
    with socket.socket(socket.AF_UNIX) as hanging, ExitStack() as stack:
        hanging.bind(address.removeprefix("unix://"))
        hanging.listen(0)
        with suppress(BlockingIOError, ConnectionRefusedError):
            while True:
                late = stack.enter_context(socket.socket(socket.AF_UNIX))
                late.setblocking(False)
                late.connect(address.removeprefix("unix://"))

        with RaftClient(address) as client, pytest.raises(EnqueueTimeoutError):
            client.call(b"a", 0.1)
        if sys.platform == "linux":  # macOS refuses a connection as if nobody listened
            with pytest.raises(InvalidConfigError, match="in use"):
                Endpoint(follower.node, address)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")
def test_a_socket_that_another_user_has_made_is_not_believed(tmp_path: Path) -> None:
    """It stands in a folder where anybody may make files, and answers as a node does."""
    tmp_path.chmod(0o1777)
    path = f"{tmp_path}/raft.sock"
    parts = [sys.executable, "-c", _IMPOSTOR, path]
    with subprocess.Popen(parts, stdout=subprocess.PIPE) as impostor:
        try:
            assert impostor.stdout is not None
            assert impostor.stdout.readline() == b"ready\n"
            with (
                RaftClient(f"unix://{path}") as client,
                pytest.raises(EnqueueTimeoutError, match=r"another user .uid 65534"),
            ):
                client.call(b"secret", 0.1)
        finally:
            impostor.kill()


_IMPOSTOR = """
import os, socket, sys

os.chdir(os.path.dirname(sys.argv[1]))
os.setresuid(65534, 65534, 65534)
with socket.socket(socket.AF_UNIX) as listening:
    listening.bind(os.path.basename(sys.argv[1]))
    listening.listen()
    print("ready", flush=True)
    while True:
        listening.accept()
"""


# ---- other machines ----

SECRET = b"s" * 32


@pytest.fixture
def port() -> str:
    return f"tcp://{free_address()}"


def test_a_port_is_for_those_who_know_the_secret(follower: Member, port: str) -> None:
    with Endpoint(follower.node, port, secret=SECRET):
        with RaftClient(port, secret=SECRET) as client:
            assert client.call(b"a", WAIT_TIMEOUT) == 1
        with (
            RaftClient(port, secret=b"x" * 32) as stranger,
            pytest.raises(EnqueueTimeoutError, match="another secret"),
        ):
            stranger.call(b"a", 0.1)


def test_a_port_is_for_the_ids_that_are_named(
    follower: Member, port: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path)
    node, web, other = (authority.contexts(name) for name in ("n1", "web1", "web2"))
    no_server = authority.contexts(names=[x509.DNSName("www.corp.example")])
    with Endpoint(follower.node, port, tls=node, authorize=["web1"]):
        with RaftClient(port, tls=web, authorize=["n1"]) as client:
            assert client.call(b"a", WAIT_TIMEOUT) == 1
        for contexts, ids in ((other, ["n1"]), (no_server, ["n1"]), (web, ["n2"])):
            with (
                RaftClient(port, tls=contexts, authorize=ids) as stranger,
                pytest.raises((EnqueueTimeoutError, OutcomeUnknownError)),
            ):
                stranger.call(b"b", 0.2)

    assert "is not authorized: web2" in caplog.text
    assert follower.fsm.fsm.commands() == [b"a"]


@pytest.mark.parametrize("has_tls", [False, True])
def test_large_requests_and_answers_pass_a_port(
    follower: Member, port: str, tmp_path: Path, has_tls: bool
) -> None:
    """They come in many records, and a record may hold several of the small ones."""
    authority = Authority(tmp_path)
    node, web = (
        {"tls": authority.contexts(name), "authorize": [other]} if has_tls else {"secret": SECRET}
        for name, other in (("n1", "web1"), ("web1", "n1"))
    )
    with Endpoint(follower.node, port, **node), RaftClient(port, **web) as client:
        assert client.call(LARGE, WAIT_TIMEOUT) == 1
        with ThreadPoolExecutor(16) as callers:
            answers = callers.map(lambda _: client.query(b"large", WAIT_TIMEOUT), range(32))
            assert all(answer == LARGE for answer in answers)


def test_a_crowd_of_handshakes_evicts_none_if_descriptors_are_plenty(
    follower: Member, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.util.system.open_file_limit", lambda: 1 << 19)
    monkeypatch.setattr("raft.endpoint.HANDSHAKE_TIMEOUT", 600.0)
    host, number = port.removeprefix("tcp://").rsplit(":", 1)
    with Endpoint(follower.node, port, secret=SECRET) as endpoint, ExitStack() as crowd:
        for _ in range(2 * _MAX_UNAUTHENTICATED):
            crowd.enter_context(socket.create_connection((host, int(number)), WAIT_TIMEOUT))

        handshakes = endpoint._admission.unauthenticated
        wait_for(lambda: len(handshakes) == 2 * _MAX_UNAUTHENTICATED, WAIT_TIMEOUT)


def test_strangers_at_a_port_give_way(
    follower: Member, port: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They have a thread each until they prove who they are."""
    monkeypatch.setattr("raft.util.system.connection_limit", lambda least: least)
    host, number = port.removeprefix("tcp://").rsplit(":", 1)
    with (
        Endpoint(follower.node, port, secret=SECRET),
        RaftClient(port, secret=SECRET) as client,
        ExitStack() as strangers,
    ):
        first, *_ = [
            strangers.enter_context(socket.create_connection((host, int(number)), WAIT_TIMEOUT))
            for _ in range(_MAX_UNAUTHENTICATED + 1)
        ]
        while first.recv(100):
            pass
        assert client.call(b"a", WAIT_TIMEOUT) == 1


def test_connections_that_are_reset_hold_nobody_up(
    follower: Member, port: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Each had cost the endpoint a pause."""
    address = port.removeprefix("tcp://").rsplit(":", 1)
    with Endpoint(follower.node, port, secret=SECRET), RaftClient(port, secret=SECRET) as client:
        for _ in range(300):
            with socket.create_connection((address[0], int(address[1]))) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert client.call(b"a", WAIT_TIMEOUT) == 1
    assert "endpoint cannot take a connection" not in caplog.text


def test_new_certificates_count_at_once(follower: Member, port: str, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    first, second = Authority(tmp_path), Authority(tmp_path / "new")
    node, web = first.contexts("n1"), first.contexts("web1")
    with (
        Endpoint(follower.node, port, tls=node, authorize=["web1"]) as endpoint,
        RaftClient(port, tls=web, authorize=["n1"]) as client,
    ):
        assert client.call(b"a", WAIT_TIMEOUT) == 1

        endpoint.reload(second.contexts("n1"))
        with pytest.raises((EnqueueTimeoutError, OutcomeUnknownError)):
            client.call(b"b", 0.2)

        client.reload(second.contexts("web1"))
        assert client.call(b"c", WAIT_TIMEOUT) == 2


def test_a_connection_that_is_begun_with_old_certificates_is_not_used(
    port: str, tmp_path: Path
) -> None:
    """The other side may have been revoked, and be slow in the handshake."""
    contexts = Authority(tmp_path).contexts("web1")
    host, number = port.removeprefix("tcp://").rsplit(":", 1)
    with (
        socket.create_server((host, int(number))) as listening,
        RaftClient(port, tls=contexts, authorize=["n1"]) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        listening.settimeout(WAIT_TIMEOUT)
        call = pool.submit(client.query, b"", 1.0)
        with listening.accept()[0]:
            client.reload(contexts)
            listening.accept()[0].close()  # the call has begun anew

        assert isinstance(call.exception(WAIT_TIMEOUT), EnqueueTimeoutError)


def test_backups_are_not_for_other_machines(
    follower: Member, port: str, client: RaftClient, tmp_path: Path
) -> None:
    """The path and the content would be the client's: it could replace any file of the node's."""
    client.call(b"a", WAIT_TIMEOUT)
    assert client.save_backup(f"{tmp_path}/backup") > 0
    with Endpoint(follower.node, port, secret=SECRET), RaftClient(port, secret=SECRET) as other:
        with pytest.raises(NotAppliedError, match="does not offer 'open_current_state'"):
            other.save_backup(f"{tmp_path}/other")
        with pytest.raises(NotAppliedError, match="does not offer 'begin_restore'"):
            other.restore_backup(f"{tmp_path}/backup")
    assert not (tmp_path / "other").exists()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"secret": b"short"},
        {"secret": SECRET, "tls": object()},
        {"secret": SECRET, "authorize": "web1"},
    ],
)
def test_a_port_without_a_proof_is_refused(
    follower: Member, port: str, options: dict[str, Any]
) -> None:
    for make in (partial(Endpoint, follower.node), RaftClient):
        with pytest.raises(InvalidConfigError, match=r"secret|set of server ids"):
            make(port, **options)


def test_a_new_connection_uses_renewed_files_unless_they_are_invalid(
    follower: Member, port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install(name: str) -> None:
        for file in authority.issue(name):
            file.rename(tmp_path / f"server{file.suffix}")

    def call_node_that_admits(name: str) -> int:
        with Endpoint(follower.node, port, tls=authority.contexts("n1"), authorize=[name]):
            return client.call(b"a", WAIT_TIMEOUT)

    authority = Authority(tmp_path, "authority")
    monkeypatch.setenv("RAFT_TLS", str(tmp_path))
    monkeypatch.setenv("RAFT_AUTHORIZE", "n1")
    install("old")
    with RaftClient(port) as client:
        (tmp_path / "server.crt").write_text("half copied")
        assert call_node_that_admits("old") == 1

        install("renewed")
        assert call_node_that_admits("renewed") == 2

        install("ignored")
        client.reload(authority.contexts("explicit"))
        assert call_node_that_admits("explicit") == 3


def test_a_new_connection_uses_a_changed_secret_unless_it_is_invalid(
    follower: Member, port: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def call_node_with(secret: bytes) -> int:
        with Endpoint(follower.node, port, secret=secret):
            return client.call(b"a", WAIT_TIMEOUT)

    (file := tmp_path / "secret").write_bytes(SECRET)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SECRET_FILE", file.name)
    with RaftClient(port) as client:
        monkeypatch.chdir("/")
        file.write_text("half copied")
        assert call_node_with(SECRET) == 1

        file.unlink()
        assert call_node_with(SECRET) == 2

        file.write_bytes(b"new" * 11)
        assert call_node_with(b"new" * 11) == 3


def test_doctor_and_backups_reach_a_full_node(
    client: RaftClient,
    address: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("raft.ipc.client_admission._MAX_CLIENTS", 1)
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", WAIT_TIMEOUT)
    client.call(b"a", WAIT_TIMEOUT)

    main(["doctor", "--socket", address])

    assert "refuses new clients" in capsys.readouterr().out
    assert main(["backup", str(tmp_path / "copy"), "--socket", address]) == 0


def test_the_reserved_connections_are_limited_and_given_back(
    client: RaftClient, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.ipc.client_admission._MAX_CLIENTS", 1)
    monkeypatch.setattr("raft.ipc.client_admission._RESERVED_CLIENTS", 1)
    client.call(b"a", WAIT_TIMEOUT)

    with RaftClient(address) as first, RaftClient(address) as second:
        assert first.save_backup(tmp_path / "first")
        with pytest.raises(raft.RaftError, match="too many clients"):
            first._route.own_address().dial(WAIT_TIMEOUT)
        first.close()
        assert second.save_backup(tmp_path / "second")


@pytest.mark.parametrize("name", OPERATIONS)
def test_a_mirrored_method_takes_the_arguments_of_the_node(name: str) -> None:
    own, mirrored = (inspect.signature(getattr(each, name)) for each in (raft.Raft, RaftClient))

    assert mirrored.parameters == own.parameters
