"""Test that all servers have one state after other code has taken a crashed release over."""

import json
from functools import partial
from itertools import count

import pytest

from raft.consensus import follower
from raft.consensus.replication.peers import Peers
from raft.engine.releases import object_readers
from raft.engine.releases.deployments import Deployments
from raft.engine.releases.labels import SEALED, ReleaseTracker
from raft.errors import NotAppliedError, NothingNewToSnapshotError
from raft.persistent import PersistentFSM
from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.machine import Program
from raft.testing.simulation.runtime import Scheduler
from tests.faults.simulation.campaign.operations import transfer_to

PATIENCE = 60.0  # virtual seconds
PRICES = {"old": 1, "new": 10}


class Till:
    """The new code has another price, and its `restore` drops the points that the old one gives."""

    def __init__(self, release, data):
        self.release, self.data = release, data

    def apply(self, log):
        self.data["total"] += PRICES[self.release]
        self.data["points"] += self.release == "old"

    def query(self, question):
        return self.data["total"], self.data["points"]

    def snapshot(self):
        return json.dumps(self.query(b"")).encode()

    def restore(self, reader):
        total, points = json.load(reader)
        self.data.update(total=total, points=points if self.release == "old" else 0)


class TillOnDisk(Till, PersistentFSM):
    def apply(self, log):
        super().apply(log)
        self.store_position(self.position_after(log))

    def load_position(self):
        return self.data.get("position")

    def store_position(self, position):
        self.data["position"] = position


class TillThatSkips(Till):
    """Keeps its data as hashicorp/raft's users do, with `no_snapshot_restore_on_start`."""

    def apply(self, log):
        if log.index > self.data.get("index", 0):
            super().apply(log)
            self.data["index"] = log.index

    def resume_from(self, _earlier):
        """The simulator calls this for a durable machine."""


class Tills:
    """A cluster that begins with the old code. Only the chosen hosts campaign."""

    def __init__(self, monkeypatch, machine, voters):
        self.scheduler = Scheduler(1)
        self.cluster = SimCluster(self.scheduler, lambda _: None)
        self.cluster.has_durable_fsms = machine is TillThatSkips
        self.cluster.choose_program = lambda host: Program(release=self._releases[host])
        self._machine, self._releases, self._data, self._numbers = machine, {}, {}, count()
        self.hosts = [self.add() for _ in range(voters)]
        self.cluster.bootstrap(self.hosts)
        self.candidate = self.hosts[0]
        usual = follower.reason_not_to_campaign
        monkeypatch.setattr(
            follower,
            "reason_not_to_campaign",
            lambda core: usual(core) if self._may_campaign(core.local_id) else "not its turn",
        )

    def _may_campaign(self, server_id):
        return self.candidate is None or server_id == self.candidate.id

    def add(self):
        host = self.cluster.add()
        host.disk.on_store = lambda *_: None  # the oracle cannot read these snapshots
        host._make_machine, self._releases[host] = partial(self._make_machine, host), "old"
        return host

    def add_nonvoter(self):
        self.hosts.append(host := self.add())
        host.start()
        self.candidate.call(
            lambda node: node.add_nonvoter(host.id, host.address).result(), PATIENCE
        )
        self.await_active(host)

    def _make_machine(self, host):
        if self._machine is Till or host not in self._data:
            self._data[host] = {"total": 0, "points": 0}
        return self._machine(self._releases[host], self._data[host])

    def run(self, story):
        def begin():
            self.cluster.revive()
            self.await_active(*self.hosts)
            self.sell(3)
            self.snapshot(*self.hosts)
            story()

        self.scheduler.run(begin)

    def wait_for(self, predicate, what):
        self.cluster.wait_for(predicate, PATIENCE, what)

    def await_active(self, *hosts):
        def is_active(host):
            release = host.node._core.features.release
            return release.label == release.own and not host.node._core.fsm.standby()

        self.wait_for(lambda: all(map(is_active, hosts)), "an open release")

    def sell(self, times=1):
        for _ in range(times):
            command = b"%d" % next(self._numbers)
            call = partial(lambda command, node: node.call(command, PATIENCE), command)
            assert self.candidate.call(call, PATIENCE) == (True, None)
        self.scheduler.sleep(2.0)

    def snapshot(self, *hosts):
        return [i.call(lambda node: node.snapshot().exception(), PATIENCE)[1] for i in hosts]

    def install(self, release, *hosts, replayed=""):
        for host in hosts:
            host.crash()
        for host in hosts:
            self._releases[host] = release
            host.start()
            if replayed:
                host.node._core.features.release.replayed = replayed

    def stop(self, host):
        assert host.call(lambda node: node.shutdown().result(), PATIENCE) == (True, None)

    def isolate_after_takeover(self):
        """Cut the first host off once it has the crashed release's state, and before it seals."""
        core = self.hosts[0].node._core
        check = self.scheduler.on_step

        def on_step(process):
            if core.features.release.takes_over_upto:
                self.scheduler.on_step = check
                self.cluster.cut_off(self.hosts[:1])
            check(process)

        self.scheduler.on_step = on_step
        self.wait_for(lambda: not core.fsm.standby(), "a takeover")
        self.scheduler.sleep(2.0)
        self.candidate = self.hosts[1]

    def isolate_after_seal(self):
        """Let the first host lead for a while without sending its snapshot, and cut it off."""
        release = self.hosts[0].node._core.features.release
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Peers, "send_snapshot", lambda *_: True)
            self.wait_for(lambda: release.label in (SEALED, "new"), "a seal")
            self.scheduler.sleep(2.0)
            self.cluster.cut_off(self.hosts[:1])
            self.scheduler.sleep(2.0)
        self.candidate = self.hosts[1]

    def states(self):
        return {(each["total"], each["points"]) for each in self._data.values()}


@pytest.mark.parametrize("machine", [Till, TillOnDisk])
@pytest.mark.parametrize(("voters", "has_nonvoter"), [(3, False), (1, False), (1, True)])
def test_every_state_passes_through_the_new_restore(monkeypatch, machine, voters, has_nonvoter):
    world = Tills(monkeypatch, machine, voters)

    def story():
        if has_nonvoter:
            world.add_nonvoter()

        world.install("new", *world.hosts)

        world.await_active(*world.hosts)
        world.sell()
        assert world.states() == {(13, 0)}

    world.run(story)


@pytest.mark.parametrize("voters", [1, 3])
def test_a_state_on_disk_is_valid_again_once_the_new_release_is_open(monkeypatch, voters):
    world = Tills(monkeypatch, TillOnDisk, voters)

    def story():
        world.install("new", *world.hosts)
        world.await_active(*world.hosts)
        world.sell()
        monkeypatch.setattr(Till, "restore", lambda *_: pytest.fail("a needless restore"))

        world.install("new", *world.hosts)

        world.sell()
        assert world.states() == {(23, 0)}

    world.run(story)


@pytest.mark.parametrize("machine", [TillOnDisk, TillThatSkips])
def test_a_deployment_does_not_spread_a_wrong_state_on_disk(monkeypatch, machine):
    world = Tills(monkeypatch, machine, 3)
    first, *others = world.hosts

    def story():
        first.fsm.data["total"] += 100
        world.candidate = None  # whichever host has the longest log
        for host in others:
            world.stop(host)
            world.install("new", host)
            world.wait_for(host.node.is_ready, "a ready host")
        world.install("new", first)

        world.await_active(*world.hosts)
        assert {total for total, _ in world.states()} == {3}

    world.run(story)


def test_a_state_on_disk_with_a_query_follows_the_leader_and_survives_a_rollback(monkeypatch):
    monkeypatch.setattr(object_readers, "shares_process", lambda _: True)
    world = Tills(monkeypatch, TillOnDisk, 3)
    canary = world.hosts[-1]

    def story():
        canary.crash()
        world.sell()
        world.install("new", canary)

        world.wait_for(canary.node.is_ready, "a ready host")

        assert world.states() == {(4, 4), (4, 0)}
        world.install("old", canary)
        world.sell()
        end = world.candidate.node.applied_index()
        world.wait_for(lambda: canary.node.applied_index() >= end, "the canary to catch up")
        assert world.states() == {(5, 5)}

    world.run(story)


@pytest.mark.parametrize("machine", [Till, TillOnDisk])
def test_a_rollback_after_an_unfinished_takeover_has_the_old_state(monkeypatch, machine):
    world = Tills(monkeypatch, machine, 3)

    def story():
        world.install("new", *world.hosts)
        world.isolate_after_takeover()
        (error,) = world.snapshot(world.hosts[0])

        world.install("old", *world.hosts)
        world.cluster.network.heal()

        world.sell()
        assert world.states() == {(4, 4)}
        assert isinstance(error, NothingNewToSnapshotError)

    world.run(story)


@pytest.mark.parametrize(
    ("machine", "sealer", "total"), [(Till, "old", 15), (TillOnDisk, "old", 15), (Till, "new", 33)]
)
def test_a_server_gives_up_its_replay_if_another_seals_the_release(
    monkeypatch, machine, sealer, total
):
    world = Tills(monkeypatch, machine, 3)
    _, *others = world.hosts

    def story():
        world.sell(2)
        if sealer == "new":
            world.snapshot(world.hosts[0])  # so only the others apply these commands again
        world.install("new", *world.hosts, replayed="old")
        world.isolate_after_takeover()

        if sealer == "old":
            world.install("old", *others)
            world.await_active(*others)
            for host in reversed(others):
                host.call(lambda node: node.shutdown().result(), PATIENCE)
            world.install("new", *others)
        world.await_active(*others)
        world.cluster.network.heal()

        world.await_active(*world.hosts)
        world.sell()
        assert world.states() == {(total, 0)}

    world.run(story)


@pytest.mark.parametrize("machine", [Till, TillOnDisk])
@pytest.mark.parametrize(("code", "total"), [("new", 43), ("old", 7)])
def test_servers_agree_if_a_partition_follows_the_seal_of_a_replay(
    monkeypatch, machine, code, total
):
    world = Tills(monkeypatch, machine, 3)
    first, *others = world.hosts

    def story():
        world.sell()
        world.snapshot(first)  # so the replays begin at different entries
        world.sell()
        world.install("new", *world.hosts, replayed="old")
        world.isolate_after_seal()
        assert first.node._core.features.release.label == SEALED

        world.install(code, *others, replayed="old")
        world.sell()
        world.install(code, first)
        world.cluster.network.heal()

        world.await_active(*world.hosts)
        world.sell()
        assert [each for each, _ in world.states()] == [total]

    world.run(story)


def test_a_leader_passes_its_replay_on_before_it_opens_the_release_in_a_later_term(monkeypatch):
    world = Tills(monkeypatch, Till, 3)
    first = world.hosts[0]

    def story():
        world.sell()
        world.install("new", *world.hosts, replayed="old")
        with monkeypatch.context() as patch:
            patch.setattr(Peers, "send_snapshot", lambda *_: True)
            world.wait_for(lambda: first.node._core.features.release.label == SEALED, "a seal")
            world.scheduler.sleep(1.0)
            world.install("new", first)
            world.wait_for(lambda: world.cluster.leader() is first, "its next term")
            world.scheduler.sleep(2.0)
            assert first.node._core.features.release.label == SEALED

        world.sell()
        assert world.states() == {(23, 0)}

    world.run(story)


def fail(*_):
    raise ValueError("broken")


@pytest.mark.parametrize(
    "fault",
    [(Peers, "send_snapshot", lambda *_: True), (Till, "snapshot", fail)],
    ids=["stall", "error"],
)
def test_no_command_is_acknowledged_until_a_majority_has_the_state_of_a_replay(monkeypatch, fault):
    world = Tills(monkeypatch, Till, 3)
    first, second, third = world.hosts

    def story():
        world.sell(2)
        world.snapshot(first)  # so another replay has another outcome
        world.sell()
        world.install("new", *world.hosts, replayed="old")
        with monkeypatch.context() as patch:
            patch.setattr(*fault)
            world.wait_for(lambda: first.node._core.features.release.label == SEALED, "a seal")
            _, error = first.call(lambda node: node.apply(b"x").exception(), 2 * PATIENCE)
            assert isinstance(error, NotAppliedError)
            assert "the state of the replay" in str(error)
            end = first.node.last_index()
            world.wait_for(lambda: second.node.last_index() >= end, "a log that can win")
            first.crash()

        world.candidate = second
        world.sell()
        assert second.fsm.query(b"") == third.fsm.query(b"")

    world.run(story)


def test_a_minority_that_has_the_state_of_a_replay_opens_no_release(monkeypatch):
    world = Tills(monkeypatch, Till, 5)
    first, second, *_ = world.hosts
    usual = Peers.send_snapshot

    def story():
        world.sell()
        world.install("new", *world.hosts, replayed="old")
        with monkeypatch.context() as patch:
            patch.setattr(Peers, "send_snapshot", lambda *args: args[1] != "n2" or usual(*args))
            release = second.node._core.features.release
            world.wait_for(lambda: release.label == SEALED, "a second holder")
            for host in world.hosts[1:]:  # with a rollback, the leader hands over
                world.install("old", host)
            world.scheduler.sleep(10.0)
            assert second.node._core.features.release.label == SEALED

        world.await_active(*world.hosts[1:])
        world.candidate = second
        world.sell()
        assert second.fsm.query(b"")[0] == first.fsm.query(b"")[0] + 1

    world.run(story)


@pytest.mark.parametrize("is_snapshot_stale", [False, True])
def test_a_sole_voter_that_restores_nothing_remembers_its_replay(monkeypatch, is_snapshot_stale):
    world = Tills(monkeypatch, TillThatSkips, 1)
    (voter,) = world.hosts

    def story():
        world.add_nonvoter()
        data, usual = voter.fsm.data, Till.snapshot
        with monkeypatch.context() as patch:
            if is_snapshot_stale:  # the voter's snapshot keeps the label of the earlier release
                patch.setattr(Till, "snapshot", lambda i: fail() if i.data is data else usual(i))
            world.stop(voter)
            world.scheduler.sleep(1.0)
            world.install("new", *world.hosts)
            world.await_active(*world.hosts)
            synced = dict(data)
            world.sell()
            voter.crash()
            data.update(synced)

            patch.setattr(Deployments, "_decide", lambda *_: None)
            permission = property(lambda _: "new", lambda *_: None)
            patch.setattr(ReleaseTracker, "replayed", permission, raising=False)
            world.install("old", voter)
            world.wait_for(lambda: voter.node._core.features.release.is_forked, "a replay")
            world.scheduler.sleep(1.0)
            voter.crash()

        world.install("new", voter)
        world.sell()
        assert {total for total, _ in world.states()} == {14}

    world.run(story)


def test_a_replay_replaces_the_state_of_a_server_that_has_opened_the_new_release(monkeypatch):
    monkeypatch.setattr(Deployments, "_must_pass_fork_on", lambda *_: False)
    world = Tills(monkeypatch, Till, 3)
    first, *others = world.hosts

    def story():
        world.sell(2)
        world.snapshot(first)
        world.install("new", *world.hosts, replayed="old")
        world.isolate_after_seal()
        assert first.node._core.features.release.label == "new"

        world.await_active(*others)
        world.sell()
        world.cluster.network.heal()

        world.sell()
        assert world.states() == {(43, 0)}

    world.run(story)


def test_a_server_gives_up_a_replay_past_the_seal_if_the_first_leader_returns(monkeypatch):
    monkeypatch.setattr(Deployments, "_must_pass_fork_on", lambda *_: False)
    world = Tills(monkeypatch, Till, 3)
    first, second, _ = world.hosts

    def story():
        world.sell(2)
        world.snapshot(first)
        world.sell()
        world.install("new", *world.hosts, replayed="old")
        world.isolate_after_seal()
        with monkeypatch.context() as patch:
            patch.setattr(Deployments, "_decide", lambda *_: None)
            world.await_active(second)
            world.scheduler.sleep(5.0)  # it steps down as a caretaker, and is elected again
            world.cluster.network.heal()
            world.scheduler.sleep(5.0)
            world.candidate = first
            second.call(transfer_to(first), PATIENCE)

        world.scheduler.sleep(5.0)
        assert world.states() == {(15, 0)}

    world.run(story)
