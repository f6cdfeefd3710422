"""Test the callbacks that a user's state machine gets when snapshots are taken and restored."""

import logging
import queue
import sys
import time
from typing import Any

import pytest

from raft import Configuration, DeadlockError, SnapshotError, recover_cluster
from raft.interfaces import SnapshotSink
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import ConfigurationRecordingFSM, RecordedSnapshot, RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, compact, setting


@pytest.mark.slow
def test_a_configuration_store_hears_the_members_after_an_install_and_after_a_restart() -> None:
    with Cluster(
        3, make_fsm=ConfigurationRecordingFSM, configure=setting(trailing_logs=0)
    ) as cluster:
        leader, absent = cluster.leader(), cluster.followers()[0]
        cluster.stop(absent)
        apply_count(leader, 5)
        members = leader.node.get_configuration().result(WAIT_TIMEOUT)
        compact(leader.node, leader.logs, without=[absent.id])
        absent.make_fsm = ConfigurationRecordingFSM
        absent.logs.delete_range(1, absent.logs.last_index())

        cluster.restart(absent)
        cluster.assert_same_state()

        assert (1, members) in absent.fsm.configurations
        cluster.restart(leader)
        assert (1, members) in leader.fsm.configurations
        cluster.leader()


@pytest.mark.real_time
def test_a_configuration_store_hears_of_the_members_that_a_recovery_gives_it() -> None:
    with Cluster(1) as cluster:
        member = cluster.leader()
        apply_count(member, 3)
        cluster.stop(member)
        fsm = ConfigurationRecordingFSM()
        alone = Configuration([member.server()])

        recover_cluster(
            member.config, fsm, member.logs, member.stable, member.snapshots, alone, "next"
        )

        assert fsm.configurations == [(5, alone)]


class SelfishView(RecordedSnapshot):
    """Waits for its own node while it is written."""

    node: Any = None

    def persist(self, sink: SnapshotSink) -> None:
        SelfishView.node.apply(b"inner").result(WAIT_TIMEOUT)
        super().persist(sink)


class SelfishFSM(RecordingFSM):
    def snapshot(self) -> RecordedSnapshot:
        return SelfishView(self.logs())


def test_a_view_that_waits_for_its_own_node_is_told_and_the_node_goes_on() -> None:
    with Cluster(1, make_fsm=SelfishFSM) as cluster:
        node = cluster.leader().node
        SelfishView.node = node
        node.apply(b"x").result(WAIT_TIMEOUT)

        error = node.snapshot().error(WAIT_TIMEOUT)

        assert isinstance(error, SnapshotError)
        assert isinstance(error.__cause__, DeadlockError)
        node.apply(b"y").result(WAIT_TIMEOUT)


class LateView(RecordedSnapshot):
    """Waits for its own node when nobody needs it any more."""

    node: Any = None
    errors: queue.Queue[DeadlockError]

    def release(self) -> None:
        try:
            LateView.node.apply(b"inner").result(WAIT_TIMEOUT)
        except DeadlockError as error:
            LateView.errors.put(error)


class LateFSM(RecordingFSM):
    def snapshot(self) -> RecordedSnapshot:
        return LateView(self.logs())


def test_a_release_that_waits_for_its_own_node_is_told_and_the_snapshot_stays() -> None:
    LateView.errors = queue.Queue()
    with Cluster(1, make_fsm=LateFSM) as cluster:
        node = cluster.leader().node
        LateView.node = node
        node.apply(b"x").result(WAIT_TIMEOUT)

        node.snapshot().result(WAIT_TIMEOUT)

        LateView.errors.get(timeout=WAIT_TIMEOUT)
        node.apply(b"y").result(WAIT_TIMEOUT)


class GreedyView(RecordedSnapshot):
    """Holds the interpreter: no other thread of the process runs meanwhile."""

    seconds = 0.0
    method = ""

    def persist(self, sink: SnapshotSink) -> None:
        if self.method == "persist":
            self.hold_interpreter()
        super().persist(sink)

    def hold_interpreter(self) -> None:
        numbers = list(range(1000))
        until = time.monotonic() + self.seconds
        while time.monotonic() < until:
            sum(numbers)  # the switch interval of the test keeps the others out


class GreedyFSM(RecordingFSM):
    def snapshot(self) -> RecordedSnapshot:
        view = GreedyView(self.logs())
        if view.method == "snapshot":
            view.hold_interpreter()
            wait_for(self.is_stall_reported, WAIT_TIMEOUT)
        return view


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.parametrize("method", ["snapshot", "persist"])
def test_a_stall_while_a_snapshot_is_written_names_the_likely_cause(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(GreedyView, "method", method)
    with Cluster(1, make_fsm=GreedyFSM) as cluster, caplog.at_level(logging.WARNING):
        node = cluster.leader().node
        node.apply(b"x").result(WAIT_TIMEOUT)
        cluster.leader().fsm.is_stall_reported = lambda: "stalled" in caplog.text
        interval = sys.getswitchinterval()
        monkeypatch.setattr(GreedyView, "seconds", 2 * node.reloadable_config().heartbeat_timeout)
        sys.setswitchinterval(30.0)
        try:
            node.snapshot().result(WAIT_TIMEOUT)
        finally:
            sys.setswitchinterval(interval)
        cluster.wait_for(lambda: f"likely_cause=`{method}` held the interpreter" in caplog.text)
