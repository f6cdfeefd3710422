"""Test how a follower catches up after a restart, on three simulated servers.

`run_program` fails if the servers end with different states, or if a state contradicts a caller.
"""

from itertools import repeat

import pytest

from raft.consensus.install_snapshot import SnapshotReceiver
from raft.engine.autopilot.catch_up import CatchUpSnapshots
from raft.engine.autopilot.startup_replay import MAX_SNAPSHOT_SECONDS
from tests.faults.simulation.programs.world import (
    FOLLOWER,
    LEADER,
    OTHER_FOLLOWER,
    Machine,
    Outcome,
    Setup,
    random_arrivals,
    run_program,
)

COST = 0.02  # seconds, so the capacity is 50 commands a second

with_and_without_sessions = pytest.mark.parametrize(
    "setup", [Setup(is_exactly_once=False), Setup()], ids=["plain", "sessions"]
)


@pytest.fixture
def installed(monkeypatch):
    """The snapshots that followers have installed."""
    found, install = [], SnapshotReceiver._install

    def record(receiver, meta, newest):
        found.append(meta)
        install(receiver, meta, newest)

    monkeypatch.setattr(SnapshotReceiver, "_install", record)
    return found


def offer(world, share, seconds, place=LEADER):
    """Offer a share of the capacity."""
    arrivals = random_arrivals(share / COST, seconds, seed=1)
    return world.stream(place, arrivals, repeat(COST), 2.0)


def restart(world, after, place=FOLLOWER):
    world.scheduler.sleep(after)
    world.stop(place)
    world.scheduler.sleep(1.0)
    world.start_again(place)


def seconds_until_served(world, place=FOLLOWER):
    """Return how long a call takes that the host gets right after its start."""
    first = world.burst(place, [COST], 60.0)
    while not first.requests or first.requests[0].outcome is Outcome.PENDING:
        world.scheduler.sleep(0.1)
    assert first.successes() == 1, first
    return first.longest()


def snapshot_index(world):
    return world.hosts[LEADER].node._core.raft_log.snapshot_boundary().index


@with_and_without_sessions
@pytest.mark.parametrize("share", [0.5, 2.0], ids=["half the capacity", "overload"])
@pytest.mark.full(keep=1)
def test_a_host_with_a_long_replay_gets_one_snapshot_and_serves_soon(setup, share, installed):
    def program(world):
        offer(world, share, 20.0)
        restart(world, after=12.0)
        return seconds_until_served(world)

    # In an overload, the call also waits in the leader's line behind calls of two seconds.
    assert run_program(program, setup) < (2.0 if share < 1 else 4.0)
    assert len(installed) == 1


@with_and_without_sessions
@pytest.mark.parametrize("latency", [0.001, 0.05])
@pytest.mark.full(keep=2)
def test_the_calls_of_a_starting_host_keep_their_results(setup, latency, installed):
    def program(world):
        others = offer(world, 0.5, 20.0)
        restart(world, after=12.0)
        arrivals = [0.0, *random_arrivals(10, 4.0, seed=2)]  # the first precedes any snapshot
        return others, world.stream(FOLLOWER, arrivals, repeat(COST), 10.0)

    others, own = run_program(program, setup._replace(latency=latency))

    assert (others.failures(), own.failures(), len(installed)) == (0, 0, 1)
    assert others.longest() < 0.5 + 6 * latency


def test_a_query_without_a_barrier_waits_for_that_snapshot(installed, monkeypatch):
    restore = Machine.restore

    def restore_slowly(machine, reader):
        machine._spend(0.1)
        restore(machine, reader)

    monkeypatch.setattr(Machine, "restore", restore_slowly)

    def ask(node):
        for _ in range(60):
            counts.append(node.query(b"count=0.0", 5.0, is_consistent=False))
            node._runtime.event().wait(0.03)

    def program(world):
        offer(world, 0.5, 14.0)
        restart(world, after=12.0)
        world.spawn(FOLLOWER, ask)

    counts = []
    run_program(program, Setup())

    assert (len(counts), counts, len(installed)) == (60, sorted(counts), 1)


def test_a_short_replay_needs_no_snapshot_and_delays_no_call(installed):
    def program(world):
        offer(world, 0.5, 1.0)
        restart(world, after=2.0)
        return seconds_until_served(world), snapshot_index(world)

    seconds, index = run_program(program, Setup())

    assert (index, installed) == (0, [])
    assert seconds < 1.0


def test_a_state_whose_snapshot_would_pause_the_leader_is_replayed(installed):
    def program(world):
        world.hosts[LEADER].machine.snapshot_cost = 2 * MAX_SNAPSHOT_SECONDS
        world.burst(LEADER, [COST], 2.0)
        world.join()
        world.spawn(LEADER, lambda node: node.snapshot().result())
        world.join()
        offer(world, 0.5, 10.0)
        restart(world, after=10.0)
        before = snapshot_index(world)
        assert 4.0 < seconds_until_served(world) < 7.0
        return snapshot_index(world) - before

    assert (run_program(program, Setup()), installed) == (0, [])


@with_and_without_sessions
def test_no_snapshot_is_installed_once_a_held_call_has_been_sent(setup, installed, monkeypatch):
    answers_at = []

    def answer_late(catch_up):
        if answers_at and catch_up._core.runtime.monotonic() > answers_at[0]:
            catch_up._peers.send_snapshot(answers_at[1], 1)

    monkeypatch.setattr(CatchUpSnapshots, "on_tick", answer_late)

    def program(world):
        offer(world, 0.5, 16.0)
        restart(world, after=16.0)
        leader = world.hosts[LEADER].node._core
        answers_at.extend(
            [leader.runtime.monotonic() + 5.0, world.hosts[FOLLOWER].node._core.local_id]
        )
        call = world.burst(FOLLOWER, [COST], 60.0)
        world.scheduler.sleep(4.0)
        world.spawn(LEADER, lambda node: node.snapshot().result())
        return call

    assert (run_program(program, setup).successes(), installed) == (1, [])


@pytest.mark.quick
def test_a_held_call_is_sent_only_once_the_snapshot_has_arrived(installed, monkeypatch):
    store, appended = SnapshotReceiver._store, []

    def program(world):
        leader = world.hosts[LEADER].node

        def store_slowly(*arguments):
            before = leader.last_index()
            world.scheduler.sleep(1.0)
            appended.append(leader.last_index() - before)
            return store(*arguments)

        monkeypatch.setattr(SnapshotReceiver, "_store", store_slowly)
        offer(world, 0.8, 5.0)
        restart(world, after=6.0)
        return world.burst(FOLLOWER, [COST], 60.0)

    call = run_program(program, Setup(is_exactly_once=False))

    assert (call.successes(), len(installed), appended) == (1, 1, [0])


def test_a_running_follower_that_falls_behind_gets_no_snapshot(installed):
    def program(world):
        world.hosts[FOLLOWER].machine.slowness = 10.0
        offer(world, 0.5, 10.0)
        world.join()
        return snapshot_index(world)

    assert (run_program(program, Setup()), installed) == (0, [])


def test_each_further_restart_takes_no_longer_than_the_first(installed):
    def program(world):
        offer(world, 0.5, 40.0)
        waits = []
        for place in FOLLOWER, OTHER_FOLLOWER, FOLLOWER:
            restart(world, after=9.0, place=place)
            waits.append(seconds_until_served(world, place))
        return waits

    assert max(run_program(program, Setup())) < 2.0
    assert len(installed) == 3


def test_a_replay_of_very_slow_commands_is_replaced_within_a_second():
    def program(world):
        world.pool(LEADER, 1, [0.1] * 60, 2.0)
        restart(world, after=7.0)
        return seconds_until_served(world)

    assert run_program(program, Setup()) < 1.0


def test_a_replay_is_also_replaced_soon_if_it_begins_with_many_quick_commands():
    def program(world):
        world.import_rows([0.0] * 600)
        world.join()
        world.pool(LEADER, 1, [0.1] * 60, 2.0)
        restart(world, after=7.0)
        return seconds_until_served(world)

    assert run_program(program, Setup()) < 1.0


def test_a_call_that_times_out_during_the_replay_has_no_effect_and_says_why():
    def program(world):
        offer(world, 0.5, 10.0)
        restart(world, after=10.0)
        return world.burst(FOLLOWER, [COST], 0.25)

    (request,) = run_program(program, Setup()).requests

    assert request.outcome is Outcome.REFUSED
    assert "still catching up" in str(request.error)
