"""Test handovers, stops and deployments while a running host is many seconds behind."""

import pytest

from tests.faults.simulation.campaign.operations import transfer_to
from tests.faults.simulation.switch import NEW, OLD, SEEDS, Switch

pytestmark = pytest.mark.quick


class Lagging(Switch):
    """n2 leads, and n3 needs more than 20 s for the commands that it has not applied yet."""

    def begin(self):
        _, n2, n3 = self.hosts
        self.cluster.revive()
        while (leader := self.leader()) is not n2:
            leader.call(transfer_to(n2), 60)
            self.scheduler.sleep(0.5)
        self.write(n3)
        n3.fsm.delay = 0.1
        n3.node._core.config.max_append_entries = 32  # a stop gives up on one batch of 10 s
        for _ in range(300):
            self.write(n2)
        self.scheduler.sleep(1.0)
        assert n3.node._core.fsm.pending() > 200

    def leader(self):
        return self.cluster.wait_for(self.cluster.leader, 60, "a leader")

    def stop(self, host):
        host.call(lambda node: node.shutdown().result(), 400)
        self.kill(host)

    def deploy(self, host):
        self.stop(host)
        host.start()
        self.scheduler.sleep(1.0)

    def seconds_for(self, *steps):
        began = self.scheduler.now
        for step, host in steps:
            step(host)
        return self.scheduler.now - began


def run(seed, story):
    world = Lagging(seed)

    def whole_story():
        world.begin()
        story(world, *world.hosts)

    world.scheduler.run(whole_story)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.full(keep=1)
def test_a_new_leader_with_a_backlog_hands_over(seed):
    def story(world, n1, n2, n3):
        n2.call(transfer_to(n3), 5)
        assert world.seconds_for((world.write, n1)) < 2.0
        assert world.leader() is not n3

    run(seed, story)


def test_a_handover_passes_over_a_preferred_voter_with_a_backlog():
    def story(world, n1, n2, n3):
        n3.node._core.config.priority = 5
        n3.node._core.config.disk_stall_timeout = 600.0  # so it does not report bad health
        world.scheduler.sleep(1.0)
        leaders = []
        world.cluster.on_leader = lambda host: leaders.append(host)
        n2.call(lambda node: node.leadership_transfer().result(), 5)
        world.write(n1)
        assert set(leaders) == {n1}

    run(0, story)


def leave_only_the_lagging_host(world, n1, n2, n3):
    world.deploy(n1)
    world.kill(n2)
    n2.start()
    world.cluster.wait_for(lambda: world.cluster.leader() is n3, 10, "the last old host to lead")
    world.scheduler.sleep(1.0)


def test_a_new_leader_names_its_backlog_as_the_obstacle():
    def story(world, n1, n2, n3):
        leave_only_the_lagging_host(world, n1, n2, n3)
        assert "n3 is still applying a backlog" in n3.node._core.leadership.hooks.write_obstacle
        _, error = n1.call(lambda node: node.call(b"refused", 1.0), 5)
        assert "switching" not in str(error)

    run(0, story)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.full(keep=1)
def test_the_last_host_of_a_release_applies_its_backlog_before_it_stops(seed):
    def story(world, n1, n2, n3):
        leave_only_the_lagging_host(world, n1, n2, n3)
        world.deploy(n3)
        assert world.seconds_for((world.write, n1)) < 3.0

    run(seed, story)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("program", [NEW, OLD], ids=["deployment", "restart"])
@pytest.mark.full(keep=2)
def test_the_last_current_host_seals_and_does_not_wait_for_the_lagging_one(seed, program):
    def story(world, n1, n2, n3):
        world.deploy(n1)
        world.cluster.choose_program = lambda _: program
        assert world.seconds_for((world.deploy, n2), (world.write, n1)) < 4.0
        world.deploy(n3)
        world.write(n3)

    run(seed, story)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.full(keep=1)
def test_the_lagging_host_reopens_its_release_if_the_sealing_one_stays_away(seed):
    def story(world, n1, n2, n3):
        world.deploy(n1)
        world.stop(n2)
        backlog = 0.1 * n3.node._core.fsm.pending()
        assert world.seconds_for((world.write, n1)) < backlog + 3.0

    run(seed, story)
