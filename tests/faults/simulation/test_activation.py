"""Test what the trials of `--activation` expect of a wiped voter."""

import pytest

from raft.testing.simulation import activation
from raft.testing.simulation.operations import Operations
from raft.testing.simulation.scenario import TIMEOUT
from tests.faults.simulation.worlds import in_led_cluster

pytestmark = pytest.mark.quick


def quick(config):
    config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = TIMEOUT


def test_a_wiped_voter_still_blocks_a_version_once_its_readmission_has_begun():
    def story(cluster, _):
        cluster.oracle.is_exactly_once = True  # the shared parts need sessions
        cluster.session_lifetime = 600.0
        trials = activation.ActivationTrials(cluster, Operations(cluster), cluster.revive)
        trials.finish()
        wiped = []

        def upgrade_all(voters, _old, new):
            trials._deploy(new)
            trials._expect_writes(voters, "after the upgrade")
            cluster.scheduler.sleep(5 * TIMEOUT)  # until each knows the others' disks
            return voters

        def wipe_until_demoted(voters, _running):
            leader = cluster.leader()
            victim = next(each for each in voters if each is not leader)
            victim.restart_with_data_loss()
            while leader.node.get_configuration().index() == 1:
                cluster.scheduler.sleep(0.001)  # the promotion follows within milliseconds
            victim.crash()
            cluster.scheduler.sleep(2 * TIMEOUT)
            wiped.append(victim)
            return victim

        trials._restart_some, trials._wipe_one = upgrade_all, wipe_until_demoted
        return trials.use_next_version() and wiped

    assert in_led_cluster(story, commands=0, configure=quick)
