"""Test startup, bootstrap and bounded shutdown (scenario area LIF)."""

import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raft import (
    CantBootstrapError,
    Configuration,
    InvalidConfigurationError,
    KeyNotFoundError,
    LatestValue,
    NoThreadError,
    OutcomeUnknownError,
    RaftShutdownError,
    RaftState,
    Server,
    bootstrap_cluster,
    get_configuration,
    recover_cluster,
)
from raft.consensus.state import RECOVERY_KEY
from raft.node import Raft
from raft.runtime import THREADS, Runtime, Task, ThreadRuntime
from raft.snapshots import FileSnapshotStore, InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import Cluster, fast_config, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore
from tests.integration.cluster.helpers import HEARTBEAT, WAIT_TIMEOUT, apply_count


@pytest.mark.real_time
def test_repr_shows_the_live_state(tmp_path: Path) -> None:
    """In a debugger one line must tell what a node, a transport or a store is."""
    transport = TCPTransport("127.0.0.1:0")
    snapshots = FileSnapshotStore(tmp_path, retain=3)
    with closing(transport), SQLiteStore(tmp_path / "raft.db") as store:
        with Raft(fast_config("n1"), RecordingFSM(), store, store, snapshots, transport) as node:
            assert repr(node) == "<Raft n1 Follower term=0 last=0 commit=0 applied=0 leader=None>"

            node.bootstrap_cluster(Configuration([Server("n1", transport.local_addr())]))
            node.wait_for_leader(WAIT_TIMEOUT)
            node.barrier().result(WAIT_TIMEOUT)

            assert repr(node) == "<Raft n1 Leader term=2 last=3 commit=3 applied=3 leader=n1>"
            assert repr(transport) == f"<TCPTransport {transport.local_addr()}>"
            assert repr(store) == f"<SQLiteStore {tmp_path}/raft.db>"
            assert repr(snapshots) == f"<FileSnapshotStore {tmp_path} retain=3>"
        assert repr(node).startswith("<Raft n1 Shutdown ")
        assert repr(transport).endswith(" closed>")
    assert repr(store) == f"<SQLiteStore {tmp_path}/raft.db closed>"


def test_after_shutdown_every_call_is_answered_with_shutdown() -> None:
    """LIF-01, LIF-02; also those that the original leaves out (GAP-15)."""
    with Cluster(1) as cluster:
        node = cluster.leader().node
        node.shutdown().result(WAIT_TIMEOUT)

        futures = [
            node.apply(b""),
            node.barrier(),
            node.add_voter("x", "x:1"),
            node.add_nonvoter("x", "x:1"),
            node.remove_server("x"),
            node.demote_voter("x"),
            node.snapshot(),
            node.verify_leader(),
            node.bootstrap_cluster(Configuration()),
        ]

        for future in futures:
            assert isinstance(future.error(WAIT_TIMEOUT), RaftShutdownError)
        assert node.shutdown().error(WAIT_TIMEOUT) is None
        with pytest.raises(RaftShutdownError):
            node.wait_for_leader(WAIT_TIMEOUT)


def test_a_running_blank_node_is_bootstrapped_once() -> None:
    """Covers LIF-03 of tests/scenarios.md."""
    with Cluster(3, bootstrap=False) as cluster:
        first = cluster["n1"]
        everybody = Configuration([member.server() for member in cluster.members.values()])

        first.node.bootstrap_cluster(everybody).result(WAIT_TIMEOUT)

        leader = cluster.leader()
        assert len(cluster.followers()) == 2
        assert leader.node.apply(b"test").result(WAIT_TIMEOUT) == 1
        cluster.wait_for_commands(1)
        again = first.node.bootstrap_cluster(Configuration([first.server()]))
        assert isinstance(again.error(WAIT_TIMEOUT), CantBootstrapError)


def test_bootstrapping_again_alike_succeeds_on_every_server() -> None:
    """Also on one that another's entry has reached before, whatever its role is by then."""
    with Cluster(3, bootstrap=False) as cluster:
        everybody = Configuration([member.server() for member in cluster.members.values()])
        backwards = Configuration(everybody.servers[::-1])
        cluster["n1"].node.bootstrap_cluster(everybody).result(WAIT_TIMEOUT)
        members = cluster.members.values()
        cluster.wait_for(lambda: all(member.node.last_index() for member in members))

        for member in members:
            member.node.bootstrap_cluster(backwards).result(WAIT_TIMEOUT)
            other = member.node.bootstrap_cluster(everybody, "another cluster")
            assert isinstance(other.error(WAIT_TIMEOUT), CantBootstrapError)


def test_the_configuration_can_be_read_with_its_index() -> None:
    """LIF-06: live, and then from the stores of a stopped node."""
    with Cluster(2) as cluster:
        apply_count(cluster.leader(), 1)

        future = cluster.leader().node.get_configuration()

        assert {s.id for s in future.configuration().servers} == {"n1", "n2"}
        assert future.index() == 1
        for member in list(cluster.members.values()):
            cluster.stop(member)
            stores = (member.logs, member.stable, member.snapshots)
            offline = get_configuration(member.config, RecordingFSM(), *stores)
            assert offline == future.configuration()


@pytest.mark.real_time
def test_both_channels_tell_when_leadership_comes_and_goes() -> None:
    """LIF-07: each holds the latest value, and the node never waits for its reader (row 13)."""
    notify = LatestValue()
    with Cluster(1, configure=lambda config: setattr(config, "notify_ch", notify)) as cluster:
        channels = (cluster["n1"].node.leader_ch(), notify)
        assert [channel.get(timeout=8 * HEARTBEAT + WAIT_TIMEOUT) for channel in channels] == [
            True
        ] * 2

        cluster.stop(cluster["n1"])

        assert [channel.get(timeout=WAIT_TIMEOUT) for channel in channels] == [False] * 2
        assert cluster["n1"].node.state() is RaftState.SHUTDOWN


@pytest.mark.parametrize("other", [("n2", "n2:1"), Server("n2", "n2:1", 0)])  # type: ignore[arg-type]
def test_a_configuration_of_something_else_than_servers_is_refused(other: Any) -> None:
    """And the node stays what it is: it halted, or took its disk for a failed one."""
    with Cluster(1, bootstrap=False) as cluster:
        node = cluster["n1"].node
        own = cluster["n1"].server()

        error = node.bootstrap_cluster(Configuration([own, other]), "id").error(WAIT_TIMEOUT)

        assert isinstance(error, InvalidConfigurationError)
        assert node.bootstrap_cluster(Configuration([own])).error(WAIT_TIMEOUT) is None


@pytest.mark.real_time
def test_bootstrapping_with_something_else_than_a_configuration_is_refused_at_once() -> None:
    """The main thread never sees it: it would halt on it."""
    with Cluster(1, bootstrap=False) as cluster:
        node = cluster["n1"].node

        with pytest.raises(TypeError):
            node.bootstrap_cluster([cluster["n1"].server()])  # type: ignore[arg-type]

        assert node.state() is RaftState.FOLLOWER


@pytest.mark.parametrize("cluster_id", [5, b"c1", "\ud800", "c" * 1025])
def test_a_cluster_id_that_no_handshake_can_carry_is_refused_at_once(cluster_id: Any) -> None:
    """By a script, too. The disk would take the blame for some, and long ones be for good."""
    with Cluster(1, bootstrap=False) as cluster:
        member = cluster["n1"]
        stores = (member.logs, member.stable, member.snapshots)
        everybody = Configuration([member.server()])

        with pytest.raises((TypeError, ValueError)):
            member.node.bootstrap_cluster(everybody, cluster_id)
        with pytest.raises((TypeError, ValueError)):
            bootstrap_cluster(member.config, *stores, everybody, cluster_id)
        member.node.bootstrap_cluster(everybody, "c" * 1024).result(WAIT_TIMEOUT)

        member.node.shutdown().result(WAIT_TIMEOUT)
        with pytest.raises((TypeError, ValueError)):
            recover_cluster(member.config, RecordingFSM(), *stores, everybody, cluster_id)
        with pytest.raises(KeyNotFoundError):
            member.stable.get(RECOVERY_KEY)


@pytest.mark.real_time
def test_a_transport_that_fails_to_close_keeps_no_thread_and_no_caller() -> None:
    with Cluster(1) as cluster:
        member = cluster.leader()
        close = member.transport.close

        def fail() -> None:
            close()
            raise OSError("the socket is gone")

        member.transport.close = fail  # type: ignore[method-assign]
        cluster.stop(member)

        assert [t.name for t in threading.enumerate() if t.name.startswith("raft-")] == []


def test_a_bootstrap_that_shutdown_interrupts_may_or_may_not_have_happened() -> None:
    with Cluster(1, bootstrap=False) as cluster:
        member = cluster["n1"]
        begun, door, write = threading.Event(), threading.Event(), member.stable.set

        def slow(key: bytes, value: bytes) -> None:
            begun.set()
            door.wait(WAIT_TIMEOUT)
            write(key, value)

        member.stable.set = slow  # type: ignore[method-assign]
        future = member.node.bootstrap_cluster(Configuration([member.server()]))
        assert begun.wait(WAIT_TIMEOUT)
        down = member.node.shutdown()

        assert isinstance(future.error(WAIT_TIMEOUT), OutcomeUnknownError)
        door.set()
        down.result(WAIT_TIMEOUT)


class OwnRuntime:
    """What a program may have written: it has the methods that `Runtime` names, and no more."""

    def __getattr__(self, name: str) -> Any:
        if name not in vars(Runtime):
            raise AttributeError(name)
        return getattr(THREADS, name)


@pytest.mark.real_time
def test_a_node_leads_with_a_runtime_of_the_program() -> None:
    store, transport = InmemStore(), TCPTransport("127.0.0.1:0")
    runtime: Any = OwnRuntime()
    stores = store, store, InmemSnapshotStore()
    with Raft(fast_config("n1"), RecordingFSM(), *stores, transport, runtime=runtime) as node:
        node.bootstrap_cluster(Configuration([Server("n1", transport.local_addr())])).result(
            WAIT_TIMEOUT
        )
        wait_for(lambda: node.state() is RaftState.LEADER)
        assert node.apply(b"a").result(WAIT_TIMEOUT) == 1


# ---- no thread to be had ----


class Scarce(ThreadRuntime):
    """Has no thread for certain names, for as long as they are in `refused`."""

    def __init__(self, *refused: str) -> None:
        self.refused = set(refused)
        self.is_used_up = False

    def spawn(self, name: str, target: Callable[[], None]) -> Task:
        if self.is_used_up or name.rpartition("-")[2] in self.refused:
            raise RuntimeError("can't start new thread")
        return super().spawn(name, target)


def threads_of(server_id: str) -> list[str]:
    names = [thread.name for thread in threading.enumerate()]
    return [name for name in names if name.startswith(f"raft-{server_id}-")]


@pytest.mark.parametrize(
    "name", ["shutdown", "events", "disk", "fsm", "snapshots", "main", "accept"]
)
@pytest.mark.real_time
def test_a_node_that_cannot_start_leaves_nothing_running(name: str) -> None:
    """What runs on would vote and lead over stores that may be given to another node."""
    runtime, store, snapshots = Scarce(name), InmemStore(), InmemSnapshotStore()
    transport = TCPTransport("127.0.0.1:0", runtime=runtime)

    def start() -> Raft:
        config, fsm = fast_config("scarce"), RecordingFSM()
        return Raft(config, fsm, store, store, snapshots, transport, runtime=runtime)

    with pytest.raises(NoThreadError):
        start()
    assert threads_of("scarce") == []

    runtime.refused.clear()
    with start() as node:
        assert {"raft-scarce-main", "raft-scarce-accept"} <= set(threads_of("scarce"))
        node.bootstrap_cluster(Configuration([Server("scarce", transport.local_addr())])).result(
            WAIT_TIMEOUT
        )
        node.wait_for_leader(WAIT_TIMEOUT)
    wait_for(lambda: threads_of("scarce") == [], what="the end of the one that has shut it down")


@pytest.mark.real_time
def test_a_node_shuts_down_without_a_thread_for_it() -> None:
    runtime, store = Scarce(), InmemStore()
    transport = TCPTransport("127.0.0.1:0", runtime=runtime)
    config, snapshots = fast_config("scarce"), InmemSnapshotStore()
    node = Raft(config, RecordingFSM(), store, store, snapshots, transport, runtime=runtime)
    runtime.is_used_up = True

    node.shutdown().result(WAIT_TIMEOUT)

    assert threads_of("scarce") == []
