"""Switch releases and restore backups while `restore` stops whole processes, in virtual time."""

import io

import pytest

from raft.consensus.restore.user_restore import UserRestores
from raft.errors import LeadershipLostError, RaftError
from raft.testing.simulation.machine import pack_state
from raft.types import Configuration, SnapshotMeta
from tests.faults.simulation.combined.dialing import DialingTransport
from tests.faults.simulation.switch import SEEDS, Switch

MARK = b"restore-1"


class Stalls(Switch):
    def __init__(self, seed):
        super().__init__(seed)
        self.cluster.make_transport = DialingTransport
        self.restores, self.outcomes = [], []

    def stall_in_restore(self, host, seconds):
        restore, process = host.fsm.restore, host.process

        def stalling(reader):
            restore(reader)
            self.restores.append(host.id)
            process.stall(seconds)

        host.fsm.restore = stalling

    def begin_switch(self, *stalls):
        self.begin()
        for host, seconds in zip(self.hosts, stalls, strict=False):
            self.stall_in_restore(host, seconds)

    def wait_for_switch(self, seconds):
        core = self.hosts[0].node._core
        self.cluster.wait_for(lambda: core.release_report().state == "active", seconds, "a switch")

    def elect(self):
        """Return the hosts of a running cluster, with the leader first."""
        self.cluster.revive()
        for host in self.hosts:
            self.write(host)
        return sorted(self.hosts, key=lambda host: not host.is_leader())

    def begin_restore(self, leader):
        data = pack_state(MARK, [])
        meta = SnapshotMeta("backup", 1, 1, Configuration(()), 0, len(data))

        def restore():
            try:
                self.outcomes.append(leader.node.restore(meta, io.BytesIO(data)))
            except RaftError as error:
                self.outcomes.append(error)

        leader.process.spawn("operator", restore)

    def restore(self, leader):
        """Return None, or the error."""
        self.begin_restore(leader)
        self.cluster.wait_for(lambda: bool(self.outcomes), 100, "the end of the restore")
        return self.outcomes.pop()


@pytest.fixture(params=SEEDS[:2])
def world(request, monkeypatch):
    monkeypatch.setattr("raft.testing.simulation.runtime._STALL_PROBABILITY", 0.0)
    return Stalls(request.param)


@pytest.mark.parametrize("stalls", [(1, 3), (3, 3), (8, 1)])
@pytest.mark.full(keep=2)
def test_a_switch_needs_one_restore_on_each_host(world, stalls):
    def story():
        world.begin_switch(*stalls)
        world.wait_for_switch(sum(stalls) + 5)

    world.scheduler.run(story)

    assert sorted(world.restores) == ["n1", "n2"]


@pytest.mark.parametrize("first_stall", [0.1, 2])
@pytest.mark.full(keep=1)
def test_a_switch_does_not_wait_for_a_host_that_vanishes_in_its_restore(world, first_stall):
    def story():
        _, lost, old = world.hosts
        world.begin_switch(first_stall, 100)
        world.cluster.wait_for(lambda: lost.id in world.restores, 5, "its restore")
        world.cluster.network.is_open = lambda *ends: lost.address not in ends
        began = world.scheduler.now
        world.write(old)
        assert world.scheduler.now - began < first_stall + 5

    world.scheduler.run(story)


def test_a_switch_that_was_given_up_backs_off_across_elections(world, monkeypatch):
    monkeypatch.setattr("raft.engine.releases.deployments.MAX_STALL_TIMEOUTS", 5)

    def story():
        old = world.hosts[2]
        world.begin_switch(1, 10)
        world.scheduler.sleep(12)
        world.write(old)
        term = old.node.current_term()
        for host in world.hosts[:2]:
            host.process.pause()
            world.scheduler.call_later(2, host.process.resume)
        world.scheduler.sleep(10)
        assert old.node.current_term() > term
        assert len(world.restores) == 2
        world.wait_for_switch(30)

    world.scheduler.run(story)


@pytest.mark.parametrize("stalls", [(3, 3, 3), (8, 0.3, 1), (0.3, 25, 25)])
@pytest.mark.full(keep=2)
def test_a_backup_is_loaded_once_on_each_host(world, stalls):
    def story():
        hosts = world.elect()
        for host, seconds in zip(hosts, stalls, strict=True):
            world.stall_in_restore(host, seconds)
        assert world.restore(hosts[0]) is None
        for host in hosts:
            world.write(host)
            assert host.fsm.mark == MARK

    world.scheduler.run(story)

    assert sorted(world.restores) == ["n1", "n2", "n3"]


def test_without_pre_vote_a_restore_is_announced_to_a_late_voter_too(world):
    def story():
        leader, _, late = world.elect()
        for host in world.hosts:
            host.node._core.config.pre_vote_disabled = True
        world.stall_in_restore(leader, 4)
        late.process.pause()
        world.scheduler.sleep(0.3)  # until an earlier heartbeat waits for it
        world.scheduler.call_later(0.2, late.process.resume)
        assert world.restore(leader) is None

    world.scheduler.run(story)


def test_a_handover_to_a_preferred_server_waits_for_a_restore(world):
    def story():
        leader, *_ = world.elect()
        for host in world.hosts:
            world.stall_in_restore(host, 3)
        core, pending_at_check = leader.node._core, []
        handover = core.leadership.hooks.priority_handover
        handover.select_target = lambda _: pending_at_check.append(core.pending_restore.meta)
        assert world.restore(leader) is None
        world.scheduler.sleep(1)
        assert pending_at_check
        assert not any(pending_at_check)

    world.scheduler.run(story)


def test_a_handover_to_a_preferred_server_waits_for_the_upload_of_a_backup(world, monkeypatch):
    def story():
        leader, *_ = world.elect()
        role, copy, uploads_at_check = leader.node._core.leadership, UserRestores._copy, []

        def copy_slowly(restores, restore):
            world.scheduler.sleep(3)
            copy(restores, restore)

        monkeypatch.setattr(UserRestores, "_copy", copy_slowly)
        handover = role.hooks.priority_handover
        handover.select_target = lambda _: uploads_at_check.append(role.restores._current)
        assert world.restore(leader) is None
        world.scheduler.sleep(1)
        assert uploads_at_check
        assert not any(uploads_at_check)

    world.scheduler.run(story)


def test_a_restore_outlasts_stalls_that_begin_once_its_snapshot_is_committed(world):
    def story():
        leader, *others = world.elect()
        pending = leader.node._core.pending_restore
        settle = pending.settle

        def stall_followers(meta):
            for host in others:
                host.process.pause()
                world.scheduler.call_later(3, host.process.resume)
            settle(meta)

        pending.settle, began = stall_followers, world.scheduler.now
        assert world.restore(leader) is None
        assert world.scheduler.now > began + 3

    world.scheduler.run(story)


@pytest.mark.parametrize(
    ("fate", "limit"), [("killed", 3), ("cut off", 3), ("stepped down", 4), ("hung", 33)]
)
@pytest.mark.full(keep=2)
def test_a_leader_that_is_lost_during_its_load_is_replaced(world, fate, limit):
    def story():
        leader, *others = world.elect()
        world.stall_in_restore(leader, 1 if fate == "stepped down" else 100)
        world.begin_restore(leader)
        world.cluster.wait_for(lambda: bool(world.restores), 5, "the load")
        if fate == "killed":
            world.kill(leader)
        elif fate == "cut off":
            world.cluster.network.is_open = lambda *ends: leader.address not in ends
        elif fate == "stepped down":
            leader.node._core.disk.is_healthy = lambda: False
            leader.node._core.leadership.restores.is_loading = lambda: True
            leader.node._core.leadership.restores._finish_test_load = lambda *_: None
        world.cluster.wait_for(lambda: any(i.is_leader() for i in others), limit, "a new leader")
        world.write(others[0])
        assert others[0].fsm.mark != MARK

    world.scheduler.run(story)


def test_the_error_names_the_stall_if_followers_ignore_the_announcement(world, monkeypatch):
    monkeypatch.setattr("raft.consensus.append_entries.record_announcement", lambda *_: None)

    def story():
        leader, *_ = world.elect()
        world.stall_in_restore(leader, 3)
        with pytest.raises(LeadershipLostError, match=r"stalled for [23]\..*heartbeat_timeout="):
            raise world.restore(leader)

    world.scheduler.run(story)


def test_the_indexes_that_a_restore_skips_are_no_backlog(world):
    def story():
        leader, follower, _ = world.elect()
        follower.fsm.delay = 3
        assert world.restore(leader) is None
        world.scheduler.sleep(1)
        assert not follower.node.is_ready()
        assert int(follower.node.stats()["fsm_pending"]) < 10
        assert "entries behind" not in " ".join(follower.node.explain())

    world.scheduler.run(story)
