"""Stage typical incidents, and test that `raft doctor` reports the problem and the next step."""

import errno
import math
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from examples.ports import free_address
from raft import Config, Log, Raft, RaftState
from raft.cli.admin import EXIT_FAILED, EXIT_NO_LEADER, EXIT_OK, EXIT_UNHEALTHY
from raft.cli.doctor import NodeReport, compare
from raft.cli.main import main
from raft.consensus.membership_changes import MembershipChanges
from raft.endpoint import Endpoint
from raft.errors import SnapshotError
from raft.folder import open_node
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from raft.types import Peer, ServerSuffrage
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, setting

pytestmark = pytest.mark.real_time

Doctor = Callable[..., tuple[int, str]]


@pytest.fixture
def doctor(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Doctor:
    """Runs `raft doctor` for nodes; returns its status and what it says."""
    monkeypatch.setattr("raft.cli.doctor._SAMPLE_INTERVAL", 0.05 * SCALE)
    monkeypatch.setattr("raft.cli.doctor._WRITE_TIMEOUT", 0.5 * SCALE)
    # A pause of the test's process would be a finding for ten minutes, beside the tested one.
    monkeypatch.setattr("raft.engine.diagnostics.explain._MIN_PAUSE_SECONDS", math.inf)

    def run(*nodes: Raft) -> tuple[int, str]:
        arguments = []
        with ExitStack() as served:
            for number, node in enumerate(nodes):
                arguments += ["--socket", f"unix://{tmp_path}/{number}.sock"]
                served.enter_context(Endpoint(node, arguments[-1]))
            status = main(["doctor", *arguments])
        said = capsys.readouterr().out
        print(said)  # for who reads them by `pytest -rP`
        return status, said

    return run


def says(node: Raft, pattern: str) -> str:
    """Wait until a node says something, and return that sentence."""
    found = wait_for(lambda: [s for s in node.explain() if re.search(pattern, s)], what=pattern)
    return str(found[0])


@pytest.mark.slow
def test_a_healthy_cluster(doctor: Doctor) -> None:
    with Cluster(3) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        apply_count(leader, 3)
        wait_for(lambda: not leader.node.explain())
        wait_for(lambda: all(peer.match_index for peer in leader.node.peers()))

        assert doctor(leader.node) == (
            EXIT_OK,
            "The cluster is up and takes writes. It can tolerate the loss of one server.\n"
            f"{leader.id} leads in term {leader.node.current_term()}.\n"
            "Nothing is wrong, as far as is known here.\n",
        )
        status, said = doctor(follower.node)
        assert status == EXIT_OK
        term = leader.node.current_term()
        assert f"leads in term {term}.\nThe leader could not be asked, so this check" in said
        assert f"The leader knows more: run this on the host of {leader.id}, too." in said


# ---- the way to other servers ----


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Raft]]:
    """Starts nodes that talk by TCP: their errors are those of a real network."""
    quick = Config("any", heartbeat_timeout=0.3 * SCALE, election_timeout=0.3 * SCALE)
    quick.leader_lease_timeout = quick.heartbeat_timeout
    with ExitStack() as nodes:

        def start(name: str, members: dict[str, str], folder: str = "") -> Raft:
            path = tmp_path / (folder or name)
            node = open_node(path, RecordingFSM(), name, members, config=quick)
            return nodes.enter_context(node)

        yield start


@pytest.mark.slow
def test_servers_that_cannot_be_reached_and_one_that_lost_its_folder(
    start: Callable[..., Raft], doctor: Doctor, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A readmission would end the finding, possibly before this test has seen it.
    monkeypatch.setattr(MembershipChanges, "readmit_wiped_voter", lambda _: None)
    members = {name: free_address() for name in ("n1", "n2", "n3")}
    strangers = {name: {name: free_address()} for name in ("m1", "m2")}  # clusters of their own
    nodes = {name: start(name, members) for name in members}
    for name, stranger in strangers.items():
        start(name, stranger).call(b"x", WAIT_TIMEOUT)
    nodes["n1"].call(b"x", WAIT_TIMEOUT)
    leader = nodes[nodes["n1"].leader_with_id()[1]]
    for name, address in {
        "stopped": free_address(),
        "misspelt": "nowhere.invalid:7000",
        "m1": strangers["m1"]["m1"],
        "mistaken": strangers["m2"]["m2"],
    }.items():
        leader.add_nonvoter(name, address).result(WAIT_TIMEOUT)
    empty = next(name for name in members if nodes[name] is not leader)
    nodes[empty].shutdown().result(WAIT_TIMEOUT)
    start(empty, members, "new volume")

    assert "start its service" in says(leader, "stopped")
    assert says(leader, "misspelt.*(not known|resolution)").endswith("or correct the address.")
    assert says(leader, "m1 .*belongs to cluster").endswith(
        "but only if its data is no longer needed."
    )
    assert says(leader, "mistaken.*was expected").endswith("Correct the address.")
    assert f"run `raft remove {empty}`" in says(leader, f"{empty} has lost")
    assert says(leader, "one more server fails")
    assert doctor(leader)[0] == EXIT_UNHEALTHY


@pytest.mark.slow
def test_a_cluster_that_no_server_may_leave(doctor: Doctor) -> None:
    with Cluster(2) as cluster:
        leader = cluster.leader()
        leader.node.barrier().result(WAIT_TIMEOUT)

        for member in (leader, *cluster.followers()):
            status, said = doctor(member.node)

            assert status == EXIT_OK
            assert "But if one server fails, no command works. Three servers are safe.\n" in said


@pytest.mark.slow
def test_no_quorum(start: Callable[..., Raft], doctor: Doctor) -> None:
    members = {name: free_address() for name in ("n1", "n2", "n3")}
    nodes = {name: start(name, members) for name in members}
    nodes["n1"].call(b"x", WAIT_TIMEOUT)
    for name in ("n2", "n3"):
        nodes[name].shutdown().result(WAIT_TIMEOUT)

    says(nodes["n1"], "n3 has not voted")
    status, said = doctor(nodes["n1"])

    assert status == EXIT_NO_LEADER
    assert said.startswith("The cluster is down, as seen from this host")
    assert "n1 got 1 of 3 votes" in said
    assert said.count("start its service") == 2


@pytest.mark.slow
def test_a_link_that_works_one_way(doctor: Doctor) -> None:
    with Cluster(3) as cluster:
        leader, deaf = cluster.leader(), cluster.followers()[0]
        cluster.cut(leader, deaf)

        says(leader.node, f"{deaf.id} has been missing")
        _, said = doctor(leader.node, deaf.node)

        assert f"{deaf.id} runs, but {leader.id} does not reach it at {deaf.address}." in said


@pytest.mark.slow
def test_another_protocol_version(doctor: Doctor) -> None:
    with Cluster(2) as cluster:
        leader, other = cluster.leader(), cluster.followers()[0]
        cluster.disconnect(leader)
        wait_for(lambda: not leader.is_leader())
        for member in (leader, other):
            core = member.node._core
            core.header = replace(core.header, protocol_version=4)
        cluster.heal()

        said = says(other.node, "unsupported protocol version 4")

        assert said.endswith("Install the newer version of raft-threads on both servers.")
        assert doctor(other.node)[0] == EXIT_NO_LEADER


@pytest.mark.slow
def test_a_transfer_to_a_server_that_is_cut_off(doctor: Doctor) -> None:
    with Cluster(3, configure=setting(election_timeout=3.0 * SCALE)) as cluster:
        leader, target = cluster.leader(), cluster.followers()[0]
        cluster.disconnect(target)
        leader.node.apply(b"x").result(WAIT_TIMEOUT)
        transfer = leader.node.leadership_transfer_to_server(target.id, target.address)

        says(leader.node, f"Leadership is being handed to {target.id}")
        doctor(leader.node)

        assert transfer.error(WAIT_TIMEOUT) is not None
        assert not [s for s in leader.node.explain() if "handed" in s]


# ---- disks ----


class PoorStore(InmemStore):
    """A disk that is slow, or full."""

    seconds = 0.0
    is_nearly_full = False

    def _store(self, logs: Sequence[Log]) -> None:
        threading.Event().wait(self.seconds)
        super()._store(logs)

    def is_full(self) -> bool:
        return self.is_nearly_full


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "is_full", "pattern"),
    [(0.3, False, "disk is slow: the last writes took"), (0.0, True, "disk is nearly full")],
)
def test_a_slow_disk_and_a_full_one(
    seconds: float,
    is_full: bool,
    pattern: str,
    doctor: Doctor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raft.cli.doctor._SLOW_WRITE_THRESHOLD", 0.2)
    store = PoorStore()
    with Cluster(0) as cluster:
        member = cluster.add(logs=store, stable=store)
        cluster.bootstrap()
        leader = cluster.leader().node
        store.seconds, store.is_nearly_full = seconds, is_full
        for _ in range(4):
            leader.apply(b"x").error(WAIT_TIMEOUT)

        says(member.node, pattern)
        status, said = doctor(member.node)
        assert status == EXIT_UNHEALTHY
        assert ("A write takes " in said) is not is_full


# ---- state machines ----


class PoorFSM(RecordingFSM):
    """Waits for ever, or lacks room."""

    is_free = threading.Event()

    def apply(self, log: Log) -> int:
        if log.data == b"wait":
            self.is_free.wait(WAIT_TIMEOUT)
        if log.data == b"large":
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().apply(log)


@pytest.mark.slow
def test_a_state_machine_that_waits(doctor: Doctor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.engine.diagnostics.explain._STUCK_APPLY_SECONDS", 0.1)
    with Cluster(1, make_fsm=PoorFSM) as cluster:
        node = cluster.leader().node
        before = node.barrier()
        before.result(WAIT_TIMEOUT)  # so that the command is not applied together with others
        PoorFSM.is_free.clear()
        try:
            node.apply(b"wait")

            says(
                node,
                f"has been busy for .* with entry {before.index() + 1}, so",
            )
            doctor(node)
        finally:
            PoorFSM.is_free.set()


class TextFSM(RecordingFSM):
    """Returns its state as a string, until somebody corrects that."""

    is_corrected = False

    def snapshot(self) -> Any:
        return b"" if self.is_corrected else ""


def test_a_state_machine_whose_snapshots_fail(doctor: Doctor) -> None:
    with Cluster(1, make_fsm=TextFSM) as cluster:
        leader = cluster.leader()
        leader.node.call(b"x", WAIT_TIMEOUT)
        with pytest.raises(SnapshotError, match="returned str: it must return bytes, or an"):
            leader.node.snapshot().result(WAIT_TIMEOUT)

        status, said = doctor(leader.node)

        assert status == EXIT_UNHEALTHY
        assert "The last snapshot of this server failed: FSM.snapshot raised " in said
        leader.fsm.is_corrected = True
        leader.node.snapshot().result(WAIT_TIMEOUT)
        assert leader.node.explain() == []


def test_a_state_machine_that_halts_its_node() -> None:
    with Cluster(1, make_fsm=PoorFSM) as cluster:
        node = cluster.leader().node
        node.apply(b"large").error(WAIT_TIMEOUT)
        wait_for(lambda: node.state() is RaftState.SHUTDOWN)

        (said,) = node.explain()

        assert said.startswith("This node has stopped: FSM.apply raised OSError(28, ")


# ---- what several nodes say ----


def view(name: str, term: int = 1, **fields: object) -> NodeReport:
    stats = {"term": str(term), "cluster_id": str(fields.pop("cluster", "c"))}
    return NodeReport(name, [], stats, **fields)  # type: ignore[arg-type]  # tests name them


def test_nodes_that_contradict_each_other() -> None:
    silent = Peer("n2", "n2:1", ServerSuffrage.VOTER, failures=3)

    assert list(compare([view("n1"), view("n2")])) == []
    (split,) = compare([view("n1", 5, leader="n1"), view("n2", 4, leader="n2")])
    (link,) = compare([view("n1", peers=[silent]), view("n2")])
    (clock,) = compare([view("n1", clock_offset=60.2), view("n2")])
    (clusters,) = compare([view("n1"), view("n2", cluster="d")])
    (timeouts,) = compare([view("n1", timeouts=(1.0, 1.0)), view("n2", timeouts=(0.2, 0.5))])

    assert split.summary.startswith("n2 and n1 both claim to lead. n1 has the later term.")
    assert link.summary.startswith("n2 runs, but n1 does not reach it at n2:1.")
    assert clock.summary.startswith("The clock of n1 is 60 s ahead of that of n2.")
    assert clusters.summary.startswith("n1 and n2 belong to different clusters.")
    assert "differ (n1: 1 and 1 s; n2: 0.2 and 0.5 s)" in timeouts.summary


def test_the_sockets_may_stand_before_the_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", 0.1)
    sockets = [f"unix://{tmp_path}/{name}.sock" for name in ("n1", "n2")]

    assert main(["--socket", sockets[0], "--socket", sockets[1], "doctor"]) == EXIT_FAILED

    said = capsys.readouterr().out
    assert all(f"no node serves {each}" in said for each in sockets)
    assert said.count("1. Start the node's service") == 2


def test_a_node_that_does_not_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", 0.1)

    assert main(["doctor", "--socket", f"unix://{tmp_path}/raft.sock"]) == EXIT_FAILED


@pytest.mark.slow
def test_a_forecast_is_shown_on_every_host_and_changes_no_status(
    doctor: Doctor, tmp_path: Path
) -> None:
    with Cluster(3) as cluster:
        leader, (slow, other) = cluster.leader(), cluster.followers()
        slow.node.call(b"x", WAIT_TIMEOUT)
        slow.node.snapshot().result(WAIT_TIMEOUT)
        seconds = slow.node._core.fsm.timings.seconds
        assert seconds["snapshot"] > 0 < seconds["persist"]
        seconds["snapshot"] = 99.0

        def is_shown() -> bool:
            status, said = doctor(other.node)
            return status == EXIT_OK and f"{slow.id}: Forecast: `snapshot` took 99.0 s" in said

        with Endpoint(leader.node, f"unix://{tmp_path}/leader.sock"):
            wait_for(is_shown)


def test_a_sole_server_is_not_ready_during_its_replay() -> None:
    PoorFSM.is_free.set()
    with Cluster(1, make_fsm=PoorFSM) as cluster:
        member = cluster.leader()
        member.node.call(b"wait", WAIT_TIMEOUT)
        cluster.stop(member)
        PoorFSM.is_free.clear()
        try:
            node = cluster.restart(member).node
            node.wait_for_leader(WAIT_TIMEOUT)
            assert not node.is_ready()
        finally:
            PoorFSM.is_free.set()
        wait_for(node.is_ready)


@pytest.mark.parametrize("method", ["query", "snapshot", "digest"])
def test_any_method_that_hangs_is_named(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.engine.diagnostics.explain._STUCK_APPLY_SECONDS", 0.01)
    is_free = threading.Event()
    hanging = type(
        "Hanging", (RecordingFSM,), {method: lambda *_: bytes(is_free.wait(WAIT_TIMEOUT))}
    )
    with Cluster(1, make_fsm=lambda: hanging()) as cluster, ThreadPoolExecutor() as pool:
        node = cluster.leader().node
        node.call(b"x", WAIT_TIMEOUT)
        calls = {"query": lambda: node.query(b""), "digest": node.compare_replicas}
        pool.submit(calls.get(method, node.snapshot))
        try:
            says(node, f"busy for .* with `{method}`")
            assert not node.is_ready()
        finally:
            is_free.set()
        wait_for(node.is_ready)


def test_a_server_outside_any_cluster_announces_no_outage(doctor: Doctor) -> None:
    with Cluster(1, bootstrap=False) as cluster:
        status, said = doctor(cluster["n1"].node)

    assert status == EXIT_NO_LEADER
    assert said.startswith("This host takes no writes, because its server is not in a cluster.")
