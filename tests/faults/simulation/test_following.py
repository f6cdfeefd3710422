"""A host with other code never shows an outdated object as current, and can replace any host."""

from types import NoneType

import pytest

from raft.engine.forwarding import leader_client
from raft.engine.releases import object_readers
from raft.errors import AnswerLostError, NotAppliedError
from tests.faults.simulation.counters import Counters

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 6))]


def start_canary(world):
    """Restart n3 with other code, while it misses some commands."""
    n1, _, n3 = world.hosts
    world.begin(n1)
    n3.crash()
    world.write(n1, 3)
    world.release["n3"] = "r2"
    n3.start()
    return n1, n3


def read_barrier(host):
    return host.call(lambda node: node.read_barrier().result(), 60)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("can_forward", [True, False])
def test_a_standby_host_is_ready_only_once_its_object_has_the_writes(
    seed, can_forward, monkeypatch
):
    if not can_forward:
        monkeypatch.setattr(leader_client, "WithForwarding", NoneType)
    world = Counters(seed, has_query=False)

    def run():
        n1, n3 = start_canary(world)
        world.await_readiness(n3)
        assert n3.fsm.total == world.total
        for _ in range(30):
            world.write(n1)
            world.scheduler.sleep(0.1)
            assert n3.node.is_ready()
        world.cluster.wait_for(lambda: n3.fsm.total == world.total, 2, "the last write")
        assert world.applied_by == {"r1"}

    world.scheduler.run(run)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_call_and_a_read_barrier_wait_until_the_object_has_the_write(seed):
    world = Counters(seed, has_query=False)

    def run():
        n1, n3 = start_canary(world)
        for _ in range(3):  # the first call begins before the host stands by
            world.write(n3)
            assert n3.fsm.total == world.total
            world.write(n1)
            assert isinstance(read_barrier(n3)[1], int)
            assert n3.fsm.total == world.total

    world.scheduler.run(run)


@pytest.mark.parametrize("has_query", [True, False])
def test_the_leader_takes_no_snapshots_for_a_host_that_has_no_use_for_them(has_query):
    world = Counters(0, has_query=has_query)

    def run():
        n1, n3 = start_canary(world)
        world.await_readiness(n3)
        taken = []
        world.cluster.on_snapshot = taken.append
        world.write(n1, 3 if has_query else 0)
        world.scheduler.sleep(5)
        assert taken == []

    world.scheduler.run(run)


def test_an_object_with_a_query_follows_in_the_process_of_the_application(monkeypatch):
    monkeypatch.setattr(object_readers, "shares_process", lambda _: True)
    world = Counters(0)

    def run():
        _, n3 = start_canary(world)
        world.await_readiness(n3)
        assert n3.fsm.total == world.total
        world.write(n3)
        assert n3.fsm.total == world.total

    world.scheduler.run(run)


def test_a_large_object_with_a_query_costs_no_snapshots_and_is_reported(monkeypatch, caplog):
    monkeypatch.setattr(object_readers, "shares_process", lambda _: True)
    monkeypatch.setattr(object_readers, "MAX_OPTIONAL_BYTES", 1)
    world = Counters(0)

    def run():
        _, n3 = start_canary(world)
        world.write(n3)
        world.await_readiness(n3)
        taken = []
        world.cluster.on_snapshot = taken.append
        world.write(n3, 3)
        world.scheduler.sleep(5)
        assert (taken, n3.node.is_ready()) == ([], True)
        assert isinstance(read_barrier(n3)[1], NotAppliedError)
        assert sum("no longer updated" in each for each in caplog.messages) == 1
        assert "no longer updated" in " ".join(n3.node.explain())

    world.scheduler.run(run)


@pytest.mark.parametrize("broken", [{"n3": "restore"}, {"n1": "snapshot"}], ids=str)
def test_a_host_whose_object_cannot_follow_is_not_ready_and_keeps_nobody_waiting(broken):
    world = Counters(0, has_query=False)

    def run():
        n1, n3 = start_canary(world)
        world.await_readiness(n3)
        world.broken = broken
        world.write(n1)
        assert isinstance(read_barrier(n3)[1], NotAppliedError)
        assert isinstance(world.call(n3, timeout=3), AnswerLostError)
        assert not n3.node.is_ready()

    world.scheduler.run(run)


@pytest.mark.parametrize("seed", SEEDS[:3])
@pytest.mark.parametrize(("size", "adds_first"), [(1, True), (3, True), (3, False)])
def test_a_rollout_that_replaces_every_host_loses_nothing(seed, size, adds_first):
    world = Counters(seed, size, has_query=bool(seed % 2))
    added = []

    def change(action):
        outcomes = []

        def is_done():
            outcomes.append(world.leader().call(lambda node: action(node).result(), 30))
            assert "only voter" not in str(outcomes[-1])
            return outcomes[-1] == (True, None)

        world.cluster.wait_for(is_done, 30, "a change of membership")

    def add():
        added.append(new := world.add())
        world.release[new.id] = "r2"
        new.start()
        change(lambda node: node.add_voter(new.id, new.address))
        world.await_readiness(new)
        world.write(new)

    def run():
        world.begin(world.hosts[seed % size])
        for old in world.hosts:
            if adds_first:
                add()
            change(lambda node, old=old: node.remove_server(old.id))
            old.crash()
            if not adds_first:
                add()
            world.write(added[-1])
        totals = [world.total] * size
        world.cluster.wait_for(lambda: [i.fsm.total for i in added] == totals, 10, "equal states")
        world.cluster.wait_for(lambda: not world.standing_by(), 10, "the switch")

    world.scheduler.run(run)
