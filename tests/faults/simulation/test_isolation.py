"""Test the fault isolation (service) simulations: their disks, their checks, and a few seeds."""

import math

import pytest

from raft.consensus.storage import size_index
from raft.errors import DiskFullError, SnapshotError
from raft.testing.simulation.runtime import SimulationError
from raft.testing.simulation.sizes import LOG_RESERVE_BYTES, MIN_FREE_BYTES, Volume
from raft.types import EMPTY_CONFIGURATION, SNAPSHOT_VERSION, Log
from tests.amounts import amount
from tests.faults.simulation.campaign.isolation import ClientTrials, delay
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.scenario import replay_command, run_seed
from tests.faults.simulation.command_line import output, simulate
from tests.faults.simulation.worlds import in_quick_cluster

pytestmark = pytest.mark.fresh


@pytest.mark.timeout(180)
@pytest.mark.full
def test_seeds_pass_and_give_the_same_traces_under_two_hash_seeds():
    arguments = "--count", 2, "--seconds", amount(5, full=15), "--service", "--verify-determinism"

    assert output(simulate(*arguments)) == (0, "2 seeds run twice, 0 of them differ\n")


@pytest.mark.timeout(60)
def test_a_run_leaves_the_bounds_of_the_engine_as_they_were():
    run_seed(0, seconds=0.1, about="service")

    assert size_index.MIB == 1 << 20


def test_the_command_that_repeats_a_run_names_its_kind():
    assert replay_command(7, 3, 36.0, about="service").endswith(" --seconds 36 --service")


def callers(cluster):
    return ClientTrials(cluster, Operations(cluster), lambda: None)


def test_a_state_machine_hangs_until_it_is_told_to_go_on():
    def story(cluster, leader):
        delay([leader], math.inf)
        is_answered = callers(cluster).write(leader)
        count = leader.fsm.count()
        delay([leader], 0.0)
        cluster.wait_for(lambda: leader.fsm.count() > count, 1.0, "the command")
        return is_answered

    assert in_quick_cluster(story) is False


def test_a_server_that_does_not_answer_under_the_same_leader_is_found():
    def story(cluster, leader):
        follower = next(server for server in cluster.live_servers() if server is not leader)
        delay([follower], math.inf)
        callers(cluster).expect_service([follower], 5.0, "nothing is wrong")

    with pytest.raises(SimulationError, match=r"no answer to a \w+ on n\d, while nothing is wrong"):
        in_quick_cluster(story)


def spare_disk(cluster, size, *, has_small_state):
    """Return the store and the snapshot store of a server that is no member."""
    server = cluster.add()
    server.start()
    server.disk.volume = Volume(size, has_small_state)
    return server.make_store(server.disk, server.process), server.node._core.snapshots


def test_a_small_disk_says_that_it_is_full_before_a_write_fails():
    def story(cluster, leader):
        store, _ = spare_disk(cluster, MIN_FREE_BYTES, has_small_state=True)
        was_full = store.is_full()
        store.store_log(Log(100, 1).sealed())
        with pytest.raises(DiskFullError):
            store.store_log(Log(101, 1, data=bytes(MIN_FREE_BYTES)).sealed())
        return was_full, store.is_full()

    assert in_quick_cluster(story) == (False, True)


@pytest.mark.parametrize("is_small", [True, False])
def test_only_a_small_snapshot_may_take_the_room_that_is_kept_free(is_small):
    def story(cluster, leader):
        _, snapshots = spare_disk(cluster, LOG_RESERVE_BYTES, has_small_state=is_small)
        try:
            snapshots.create(SNAPSHOT_VERSION, 1, 1, EMPTY_CONFIGURATION, 1).write(b"state")
        except SnapshotError:
            return False
        return True

    assert in_quick_cluster(story) is is_small
