"""Test that a node survives application code that raises, blocks, forks or exits."""

import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import pytest

from raft import (
    DeadlockError,
    EnqueueTimeoutError,
    ForkedProcessError,
    FSMError,
    Log,
    Observer,
    OutcomeUnknownError,
    RaftShutdownError,
    RaftState,
    SnapshotMeta,
)
from raft.futures import Future
from raft.runtime import SimulatedThreadExit
from raft.testing.cluster import Cluster
from raft.testing.fsm import RecordingFSM
from raft.types import EMPTY_CONFIGURATION
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, setting

ROOT = Path(__file__).resolve().parents[3]


class WaitingFSM(RecordingFSM):
    """Waits for a future of its own node, or for ever."""

    node: Any = None
    go_on = threading.Event()

    def apply(self, log: Log) -> Any:
        if log.data == b"wait for self":
            return WaitingFSM.node.apply(b"inner").result(WAIT_TIMEOUT)
        if log.data == b"wait for ever":
            WaitingFSM.go_on.wait(WAIT_TIMEOUT * 3)
        return super().apply(log)


@pytest.mark.real_time
def test_fsm_code_that_applies_does_not_wait_for_room() -> None:
    """Room is made by the FSM thread alone, which is the one that would wait."""
    inner: list[Any] = []

    class Applying(RecordingFSM):
        node: Any = None

        def apply(self, log: Log) -> int:
            if log.data.startswith(b"outer"):
                inner.append(Applying.node.apply(bytes(50)))
            return super().apply(log)

    with Cluster(
        1, configure=setting(max_command_bytes=100, max_pending_bytes=100), make_fsm=Applying
    ) as cluster:
        Applying.node = cluster.leader().node
        outer = Applying.node.apply(b"outer" + bytes(60))

        assert outer.result(WAIT_TIMEOUT) == 1
        assert isinstance(inner[0].error(WAIT_TIMEOUT), EnqueueTimeoutError)


def test_fsm_code_that_waits_for_its_own_node_is_told_so() -> None:
    with Cluster(1, make_fsm=WaitingFSM) as cluster:
        WaitingFSM.node = cluster.leader().node

        outer = WaitingFSM.node.apply(b"wait for self")

        error = outer.error(WAIT_TIMEOUT)
        assert isinstance(error, FSMError)
        assert isinstance(error.__cause__, DeadlockError)
        WaitingFSM.node = None


def test_fsm_code_that_restores_its_own_cluster_is_told_so_before_anything_happens() -> None:
    class Restoring(RecordingFSM):
        node: ClassVar[Any] = None
        given: ClassVar[Any] = None

        def apply(self, log: Log) -> int:
            if log.data == b"restore":
                Restoring.node.restore(*Restoring.given)
            return super().apply(log)

    with Cluster(1, make_fsm=Restoring) as cluster:
        node = Restoring.node = cluster.leader().node
        node.apply(b"x").result(WAIT_TIMEOUT)
        taken = node.snapshot()
        taken.result(WAIT_TIMEOUT)
        Restoring.given = taken.open()

        error = node.apply(b"restore").error(WAIT_TIMEOUT)

        assert isinstance(error.__cause__, DeadlockError)
        node.apply(b"y").result(WAIT_TIMEOUT)
        assert cluster["n1"].fsm.restores == 0
        Restoring.given[1].close()


@pytest.mark.virtual_time
def test_an_fsm_that_blocks_delays_answers_but_no_heartbeat_and_no_shutdown(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WaitingFSM, "go_on", threading.Event())
    with Cluster(3, configure=setting(shutdown_timeout=3.0), make_fsm=WaitingFSM) as cluster:
        leader = cluster.leader()
        term = leader.node.current_term()
        stuck = leader.node.apply(b"wait for ever")
        later = leader.node.apply(b"later")

        leader.node.verify_leader().result(WAIT_TIMEOUT)
        cluster.wait_for(lambda: leader.node.commit_index() >= later.index() > 0)
        assert not stuck.done()
        assert (leader.is_leader(), leader.node.current_term()) == (True, term)
        began = time.monotonic()
        cluster.stop(leader)

        assert time.monotonic() - began < 2 * 3.0  # all steps of a stop share one timeout
        assert isinstance(later.error(WAIT_TIMEOUT), OutcomeUnknownError | RaftShutdownError)
        assert stuck.done()
        assert f"raft-{leader.id}-fsm" in caplog.text
        WaitingFSM.go_on.set()


@pytest.mark.parametrize("error", [ValueError("callback on fire"), GeneratorExit()])
@pytest.mark.real_time
def test_a_callback_runs_on_the_events_thread_and_may_fail(error: BaseException) -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node
        names: queue.Queue[str] = queue.Queue()

        def fail(_: object) -> None:
            names.put(threading.current_thread().name)
            raise error

        future = node.apply(b"x")
        future.add_done_callback(fail)

        assert names.get(timeout=WAIT_TIMEOUT) == "raft-n1-events"
        assert node.apply(b"y").result(WAIT_TIMEOUT) == 2


@pytest.mark.real_time
def test_an_events_thread_that_ends_all_the_same_is_no_secret() -> None:
    with Cluster(1) as cluster:
        member = cluster.leader()
        error = SimulatedThreadExit("nothing stops this one")

        def fail(_: object) -> None:
            raise error

        member.node.apply(b"x").add_done_callback(fail)

        cluster.wait_for(lambda: member.node.failure is error)


@pytest.mark.real_time
def test_a_callback_that_halts_the_node_keeps_none_behind_it_waiting() -> None:
    """Else what `asyncio.wrap_future` made of a future that is answered is never done."""
    with Cluster(1) as cluster:
        node = cluster.leader().node
        told: queue.Queue[object] = queue.Queue()
        go_on = threading.Event()

        def fail(_: object) -> None:
            go_on.wait(WAIT_TIMEOUT)
            raise SimulatedThreadExit("nothing stops this one")

        node.apply(b"x").add_done_callback(fail)
        node.apply(b"y").add_done_callback(told.put)
        go_on.set()

        assert told.get(timeout=WAIT_TIMEOUT)
        cluster.wait_for(lambda: node.state() is RaftState.SHUTDOWN)
        assert node.shutdown().result(WAIT_TIMEOUT) is None


def test_a_caller_who_is_interrupted_while_he_waits_gives_his_bytes_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ctrl-C, or the time limit of a worker: else the leader takes no more commands one day."""
    with Cluster(1) as cluster:
        node = cluster.leader().node
        command = bytes(8 * 1024 * 1024)

        def interrupt(*_: object) -> None:
            raise KeyboardInterrupt

        with monkeypatch.context() as patch:
            patch.setattr(node._core.inbox, "submit", interrupt)
            for _ in range(9):  # 72 MiB: more than max_pending_bytes
                with pytest.raises(KeyboardInterrupt):
                    node.apply(command, timeout=0.01)

        assert node.apply(b"x", timeout=0.01).result(WAIT_TIMEOUT) == 1


def test_a_command_that_is_no_bytes_is_a_type_error() -> None:
    with Cluster(1) as cluster, pytest.raises(TypeError, match="bytes"):
        cluster.leader().node.apply("text")  # type: ignore[arg-type] # that is the point


@pytest.mark.parametrize(
    "call",
    [
        lambda node: node.apply_log(Log(0, 0, data=b"x", extensions="text")),
        lambda node: node.add_voter("n2", "n2:1", None),
        lambda node: node.add_voter(["n2"], "n2:1", catch_up=True),
        lambda node: node.remove_server("n1", "3"),
        lambda node: node.leadership_transfer_to_server("n2", None),
        lambda node: node.restore(None, None),
        lambda node: node.restore(SnapshotMeta("x", "5", 1, EMPTY_CONFIGURATION, 1), None),
        lambda node: node.restore(SnapshotMeta("x", 5.0, 1, EMPTY_CONFIGURATION, 1), None),
    ],
)
@pytest.mark.real_time
def test_an_argument_of_the_wrong_type_raises_in_the_calling_thread(
    call: Callable[[Any], object],
) -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node

        with pytest.raises(TypeError):
            call(node)

        node.apply(b"x").result(WAIT_TIMEOUT)
        assert node.failure is None


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # that a fork is risky
@pytest.mark.real_time
def test_a_forked_child_is_told_the_cure_and_the_parent_goes_on() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node
        pending: Future[None] = Future(node._host)
        calls: list[Callable[[], object]] = [
            lambda: node.apply(b"x"),
            lambda: node.barrier(),
            lambda: node.shutdown(),
            lambda: node.snapshot(),
            lambda: node.verify_leader(),
            lambda: node.wait_for_leader(1),
            lambda: node.add_voter("x", "x:1"),
            lambda: node.get_configuration(),
            lambda: node.leader_with_id(),
            lambda: node.leader_ch(),
            lambda: node.state(),  # or else a leader at the fork would lead for ever
            lambda: node.stats(),  # a lock that was held at the fork is held for ever
            lambda: node.commit_index(),
            lambda: node.cluster_id(),
            lambda: node.register_observer(Observer(None)),
            lambda: node.failure,
            lambda: node.reloadable_config(),
            lambda: pending.result(WAIT_TIMEOUT),  # nobody is here who could answer it
            lambda: pending.exception(WAIT_TIMEOUT),
        ]

        child = os.fork()
        if child == 0:
            told = 0
            for call in calls:
                try:
                    call()
                except ForkedProcessError as error:
                    told += "post_fork" in str(error)
            os._exit(0 if told == len(calls) else 1)
        _, status = os.waitpid(child, 0)

        assert status == 0
        assert node.apply(b"y").result(WAIT_TIMEOUT) == 1


PROGRAM = """
import sys
from raft.testing.cluster import Cluster
cluster = Cluster(1)
node = cluster.leader().node
print(node.apply(b"x").result(5), flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", "sys.exit(3)", "raise SystemExit(3)"])
@pytest.mark.real_time
def test_an_interpreter_that_ends_with_a_live_node_does_not_hang(ending: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM + ending],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )

    assert (done.stdout, done.returncode) == ("1\n", 3 if ending else 0)


def test_stats_have_these_names_and_those_of_the_original() -> None:
    with Cluster(3) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        apply_count(leader, 3)
        cluster.assert_same_state()

        stats = leader.node.stats()

        assert set(stats) == {
            "server_id",
            "cluster_id",
            "wall_clock",
            "disk_seconds",
            "state",
            "term",
            "last_log_index",
            "last_log_term",
            "commit_index",
            "applied_index",
            "fsm_pending",
            "fsm_failed_commands",
            "fsm_application",
            "fsm_commands_per_second",
            "fsm_recent_failures",
            "fsm_recent_failure_names",
            "last_restore",
            "library_version",
            "fsm_versions",
            "replaced_voters",
            "peers",
            "certificate_days_left",
            "last_lost_election",
            "leader_seconds",
            "last_snapshot_index",
            "last_snapshot_term",
            "protocol_version",
            "protocol_version_min",
            "protocol_version_max",
            "snapshot_version_min",
            "snapshot_version_max",
            "latest_configuration_index",
            "latest_configuration",
            "last_backup_seconds",
            "num_peers",
            "last_contact",
        }
        assert (stats["state"], stats["num_peers"], stats["last_contact"]) == ("Leader", "2", "0")
        assert stats["applied_index"] == stats["commit_index"] == str(leader.node.last_index())
        assert follower.node.stats()["last_contact"].endswith("s")
        assert str(leader.node) == f"Node at {leader.address} [Leader]"
        assert leader.node.cluster_id() is not None


def test_a_snapshot_that_was_answered_shows_in_the_stats(monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node
        applied = node.apply(b"x")
        applied.result(WAIT_TIMEOUT)
        monkeypatch.setattr(node._core.inbox, "post", lambda _: None)  # main hears of nothing

        node.snapshot().result(WAIT_TIMEOUT)

        assert int(node.stats()["last_snapshot_index"]) >= applied.index()
        monkeypatch.undo()
