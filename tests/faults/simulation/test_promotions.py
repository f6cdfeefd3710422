"""Test when a server that joins through a snapshot gets its vote, in virtual time."""

import pytest

from raft.errors import CatchUpError
from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.runtime import Scheduler
from tests.faults.simulation.switch import NEW, OLD

pytestmark = pytest.mark.quick


class Joining:
    """A sole voter that has compacted its log, and a server that has just started empty."""

    def __init__(self, seed):
        self.scheduler = Scheduler(seed)
        self.cluster = SimCluster(self.scheduler, lambda _: None)
        self.leader, self.newcomer = self.cluster.add(), self.cluster.add()
        self.leader.config.trailing_logs = 0
        self.cluster.bootstrap([self.leader])
        self.restores = 0

    def start(self, before_restore=lambda: None):
        self.leader.start()
        self.cluster.wait_for(self.cluster.leader, 60, "a leader")
        for data in b"1", b"2":
            self.leader.call(lambda node, data=data: node.call(data, 10), 10)
            self.leader.call(lambda node: node.snapshot().result(10), 10)
        self.newcomer.start()
        restore = self.newcomer.fsm.restore

        def hooked(reader):
            before_restore()
            restore(reader)
            self.restores += 1

        self.newcomer.fsm.restore = hooked

    def add_voter(self, timeout=None):
        """Return None, or the error."""
        server = self.newcomer.id, self.newcomer.address

        def add(node):
            return node.add_voter(*server, timeout=timeout, catch_up=True).exception(60)

        has_returned, error = self.leader.call(add, 61)
        assert has_returned
        return error

    def has_vote(self):
        return self.leader.node._core.membership.latest.has_vote(self.newcomer.id)


@pytest.fixture(params=range(3))
def world(request, monkeypatch):
    monkeypatch.setattr("raft.testing.simulation.runtime._STALL_PROBABILITY", 0.0)
    return Joining(request.param)


def test_a_server_gets_its_vote_only_after_its_restore(world):
    def story():
        world.start(before_restore=lambda: world.scheduler.sleep(20))

        assert world.add_voter() is None
        assert (world.restores, world.has_vote()) == (1, True)

    world.scheduler.run(story)


def test_a_restore_that_outlasts_the_timeout_leaves_a_nonvoter(world):
    def story():
        world.start(before_restore=lambda: world.scheduler.sleep(20))

        for _ in range(2):  # the second call finds the snapshot stored already
            error = world.add_voter(timeout=5)
            assert isinstance(error, CatchUpError)
            assert "did not restore its snapshot in time" in str(error)
            assert not world.has_vote()

    world.scheduler.run(story)


def test_a_server_whose_restore_fails_gets_no_vote_until_a_retry_succeeds(world):
    causes = [OSError("no room for the state")]

    def fail():
        if causes:
            raise causes[0]

    def story():
        world.start(before_restore=fail)

        error = world.add_voter()
        assert isinstance(error, CatchUpError)
        assert "cannot restore" in str(error)
        assert not world.has_vote()

        causes.clear()
        world.cluster.wait_for(lambda: world.restores, 60, "a restore")
        world.scheduler.sleep(0.1)
        assert world.add_voter() is None
        assert world.has_vote()

    world.scheduler.run(story)


def test_a_standby_server_of_another_release_gets_its_vote(world):
    world.cluster.choose_program = lambda host: OLD if host is world.leader else NEW

    def story():
        world.start()

        assert world.add_voter() is None
        assert world.newcomer.node._core.fsm.standby()
        assert world.newcomer.node._core.raft_log.snapshot_boundary().index
        assert (world.restores, world.has_vote()) == (0, True)

    world.scheduler.run(story)
