"""Test when the leader delays a server's stop, to compare the servers' states first."""

import pytest

from raft.engine.determinism.result_comparison import ResultComparison
from raft.snapshots import InmemSnapshotStore
from raft.status.release_state import ReleaseReport, ReleaseState
from tests.unit.fake_node import FakeCore

OLD, NEW = ReleaseReport("old", ReleaseState.ACTIVE), ReleaseReport("new", ReleaseState.STANDBY)


def delays_stop(server_id, *, third=OLD, down=()):
    """Ask a leader that runs the old release, as n2 does. n3 has sent the report `third`."""
    core = FakeCore(release="old")
    core.fsm.checks, core.snapshots = None, InmemSnapshotStore()
    core.own_release, core.report = OLD, core.report._replace(release=OLD)
    core.others.say("n2", release=OLD)
    core.others.say("n3", release=third)
    core.others.down.update(down)
    return ResultComparison(core, core.dispatch).delays_stop(server_id)


@pytest.mark.parametrize(("down", "is_delayed"), [([], True), (["n3"], False)])
def test_a_stop_waits_for_a_comparison_if_a_majority_could_contradict_the_server(down, is_delayed):
    assert delays_stop("n2", down=down) == is_delayed


def test_during_a_deployment_the_last_two_hosts_of_a_release_are_still_compared():
    assert delays_stop("n2", third=NEW)


def test_a_server_that_stands_by_stops_without_a_comparison():
    assert not delays_stop("n3", third=NEW)
