"""Programs that are hard for any pacing: some must fail no call, and others overload the cluster.

Each run also checks that no command was applied twice, or despite a `NotAppliedError`. `pytest -s`
prints the figures.
"""

import random
from functools import partial, wraps
from inspect import signature
from itertools import repeat
from statistics import median

import pytest

from raft.engine.overload.window import WINDOW_SECONDS
from tests.faults.simulation.programs.world import (
    FOLLOWER,
    LEADER,
    OTHER_FOLLOWER,
    PLACES,
    Group,
    Outcome,
    Setup,
    apply_and_wait,
    apply_within,
    call,
    query,
    random_arrivals,
    run_program,
)

pytestmark = pytest.mark.full

FOLLOWERS = (FOLLOWER, OTHER_FOLLOWER)
COST = 0.1  # seconds, so 20 commands fit into a timeout
TIMEOUT = 2.0
POOL_TIMEOUT = 4.5  # 36 threads wait for 80 % of it
ROWS = [0.004] * 1500  # an import of six seconds, which exceeds the queue of `apply`

on_long_networks = pytest.mark.parametrize("latency", [0.01, 0.05, 0.12])


def in_world(test):
    """Pass a test a new world. Parameters named like the fields of `Setup` configure that world."""

    @wraps(test)
    def run(**parameters):
        setup = Setup(**{name: parameters[name] for name in Setup._fields if name in parameters})
        run_program(partial(test, **parameters), setup)

    # Hide the first parameter, so that pytest does not treat it as a fixture.
    _, *others = signature(test).parameters.values()
    run.__signature__ = signature(test).replace(parameters=others)
    return run


def warm_up(world, cost=0.0):
    """Let each host make a few calls, from which it could estimate the cost of later ones."""
    for place in PLACES:
        world.pool(place, 1, [cost] * 10, timeout=10.0)
    world.join()


def offer(world, places, rate, costs, seconds, timeout=TIMEOUT, send=call, seed=0):
    """Start a stream of `rate` requests a second on each of `places`, and return their groups."""
    return [
        world.stream(place, random_arrivals(rate, seconds, seed + place), costs, timeout, send)
        for place in places
    ]


def finish(world, **named):
    """Wait for all callers, and print and return one group for each named list of groups."""
    world.join()
    merged = [Group.merge(groups) for groups in named.values()]
    for name, group in zip(named, merged, strict=True):
        print(f"{name}: {group}")
    return merged


def expect_no_failure(world, *groups):
    world.join()
    print(*groups, sep="\n")
    assert all(len(each) > 0 for each in groups)
    assert [each.failures() for each in groups] == [0] * len(groups)


# ---- programs that must fail no call: long networks ----


@on_long_networks
@in_world
def test_a_burst_of_cheap_calls_on_an_idle_cluster_succeeds(world, latency):
    warm_up(world)
    for place in (LEADER, FOLLOWER):
        world.scheduler.sleep(3.0)
        expect_no_failure(world, world.burst(place, [0.0001] * 300, timeout=10.0))


@on_long_networks
@in_world
def test_an_import_of_cheap_rows_succeeds(world, latency):
    warm_up(world)
    world.scheduler.sleep(3.0)
    began = world.scheduler.now

    expect_no_failure(world, world.import_rows([0.0] * 5000))
    print(f"seconds={world.scheduler.now - began:.2f}")


@on_long_networks
@in_world
def test_pools_that_use_most_of_their_timeout_succeed_on_every_host(world, latency):
    warm_up(world, COST)
    sends = {LEADER: apply_and_wait, FOLLOWER: call, OTHER_FOLLOWER: call}

    pools = [
        world.pool(place, 12, repeat(COST), POOL_TIMEOUT, send, seconds=20.0)
        for place, send in sends.items()
    ]

    expect_no_failure(world, *pools)


# ---- programs that must fail no call: the leader's state machine is busy or slow ----


def start_slow_snapshot(world):
    world.hosts[LEADER].machine.snapshot_cost = 8.0
    world.spawn(LEADER, lambda node: node.snapshot().result())


@in_world
def test_streams_on_followers_succeed_while_the_leader_takes_a_snapshot(world):
    warm_up(world)
    start_slow_snapshot(world)

    expect_no_failure(world, *offer(world, FOLLOWERS, 50.0, repeat(0.002), 12.0, timeout=1.0))


@in_world
def test_a_pool_on_a_follower_succeeds_while_the_leader_takes_a_snapshot(world):
    warm_up(world)
    start_slow_snapshot(world)

    expect_no_failure(world, world.pool(FOLLOWER, 32, repeat(0.002), timeout=1.0, seconds=6.0))


@in_world
def test_streams_on_followers_succeed_while_the_leader_runs_slow_queries(world):
    warm_up(world)
    queries = world.pool(LEADER, 2, repeat(2.0), 30.0, query, seconds=12.0)

    calls = offer(world, FOLLOWERS, 50.0, repeat(0.002), 12.0, timeout=1.0)

    expect_no_failure(world, queries, *calls)


@in_world
def test_followers_serve_more_calls_than_a_slower_leader_can_apply(world):
    warm_up(world, 0.02)
    world.hosts[LEADER].machine.slowness = 3.0

    expect_no_failure(world, *offer(world, FOLLOWERS, 17.5, repeat(0.02), 20.0))


def pools_beside_leader(slowness, world):
    warm_up(world, 0.001)
    world.hosts[LEADER].machine.slowness = slowness
    return [world.pool(place, 16, repeat(0.001), TIMEOUT, seconds=4.0) for place in FOLLOWERS]


@pytest.mark.timeout(120)
def test_a_leader_that_is_ten_times_slower_does_not_slow_the_other_hosts():
    """In a few schedules one pool gets a fifth more than the other, however fast the leader is."""

    def successes_of_hosts(slowness):
        runs = [run_program(partial(pools_beside_leader, slowness), Setup(), i) for i in range(3)]
        return [median(map(Group.successes, pools)) for pools in zip(*runs, strict=True)]

    for before, after in zip(successes_of_hosts(1.0), successes_of_hosts(10.0), strict=True):
        print(f"usual leader: {before}\nslow leader:  {after}")
        assert after >= 0.9 * before


# ---- programs that must fail no call: the ways to use `apply` ----


def apply_with(enqueue_timeout):
    """Return a way to send that also limits the wait for room in the queue."""
    return lambda node, command, timeout: node.apply(command, enqueue_timeout).result(timeout)


def poll_with(enqueue_timeout):
    """Return a way to send that waits again after each timeout, until the future completes."""

    def send(node, command, timeout):
        future = node.apply(command, enqueue_timeout)
        while not future.done():
            try:
                future.exception(timeout)
            except TimeoutError:
                pass  # a wait that times out must not affect the command
        return future.result()

    return send


def start_pools(world, pools):
    warm_up(world, COST)
    return [
        world.pool(place, threads, repeat(COST), timeout, send, seconds=14.0)
        for place, threads, timeout, send in pools
    ]


APPLY_POOLS = {  # threads, the timeout of each wait for the result, and the way to send
    "short_enqueue_timeout": (16, None, apply_with(0.5)),
    "enqueue_timeout": (36, None, apply_with(TIMEOUT)),
    "result_timeout": (36, POOL_TIMEOUT, apply_and_wait),
    "both_timeouts": (36, POOL_TIMEOUT, apply_with(POOL_TIMEOUT)),
    "short_then_long_timeout": (36, POOL_TIMEOUT, apply_with(0.1)),
    "polling": (36, 0.5, poll_with(None)),
    "polling_with_timeout": (36, 0.5, poll_with(1.0)),
    "polling_short_timeout": (36, 0.5, poll_with(0.1)),
}


@pytest.mark.parametrize("name", APPLY_POOLS)
@in_world
def test_a_pool_that_uses_apply_succeeds(world, name):
    expect_no_failure(world, *start_pools(world, [(LEADER, *APPLY_POOLS[name])]))


@pytest.mark.parametrize(
    ("send", "threads"),
    [
        pytest.param(apply_with(POOL_TIMEOUT), (12, 12, 12), id="even_with_both_timeouts"),
        pytest.param(apply_and_wait, (12, 12, 12), id="even"),
        pytest.param(apply_and_wait, (30, 3, 3), id="many_apply"),
        pytest.param(apply_and_wait, (6, 30), id="few_apply"),
    ],
)
@in_world
def test_a_pool_that_uses_apply_and_pools_of_calls_succeed_together(world, send, threads):
    pools = [
        (place, count, POOL_TIMEOUT, send if place == LEADER else call)
        for place, count in enumerate(threads)
    ]

    expect_no_failure(world, *start_pools(world, pools))


@pytest.mark.parametrize("transfer", [True, False], ids=["with_transfer", "at_once"])
@in_world
def test_a_clean_stop_loses_no_command_whose_future_was_ignored(world, transfer):
    warm_up(world, COST)
    commands = {b"ignored %d cost=%r" % (number, COST) for number in range(50)}

    def send_and_stop(node):
        for command in sorted(commands):
            node.apply(command)
        world.scheduler.sleep(1.0)
        node.shutdown(transfer=transfer).result()

    world.spawn(LEADER, send_and_stop)
    world.join()
    world.scheduler.sleep(15.0)

    lost = commands.difference(world.hosts[FOLLOWER].machine.commands)
    print(f"lost={len(lost)}/{len(commands)}")
    assert not lost


@in_world
def test_an_import_that_never_waits_for_room_succeeds(world):
    warm_up(world, ROWS[0])

    expect_no_failure(world, world.import_rows(ROWS, enqueue_timeout=0.0))


@in_world
def test_an_import_succeeds_although_one_row_outlasts_its_enqueue_timeout(world):
    warm_up(world, ROWS[0])

    expect_no_failure(world, world.import_rows([*ROWS[:10], 3.0, *ROWS[11:]], enqueue_timeout=0.5))


@pytest.mark.parametrize(
    ("earlier_cost", "enqueue_timeout", "rate", "cost"),
    [
        pytest.param(0.0, None, 2.0, ROWS[0], id="after_cheap_calls"),
        pytest.param(ROWS[0], None, 2.0, ROWS[0], id="beside_calls"),
        pytest.param(ROWS[0], 0.5, 13.3, 0.05, id="beside_an_overload"),
    ],
)
@in_world
def test_calls_on_every_host_fail_no_row_of_an_import(
    world, earlier_cost, enqueue_timeout, rate, cost
):
    warm_up(world, earlier_cost)
    rows = world.import_rows(ROWS, enqueue_timeout)

    finish(world, calls=offer(world, PLACES, rate, repeat(cost), 5.0))

    expect_no_failure(world, rows)


# ---- overloads, which return the groups of the calls that count ----


def steady_overload(cost, seconds, world):
    """Offer three times the capacity."""
    warm_up(world, cost)
    return offer(world, PLACES, 1 / cost, repeat(cost), seconds)


def overload_with_random_costs(world):
    warm_up(world, COST)
    rng = random.Random(5)
    costs = iter(lambda: round(rng.expovariate(1 / COST), 4), None)
    return offer(world, PLACES, 1 / COST, costs, 30.0)


def overload_with_few_slow_commands(world):
    """Offer three times the capacity of 40 calls a second, of which 5 % cause all the work."""
    warm_up(world)
    rng = random.Random(5)
    costs = iter(lambda: 0.5 if rng.random() < 0.05 else 0.0, None)
    return offer(world, PLACES, 40.0, costs, 30.0)


def overload_with_slower_follower(slowness, world):
    warm_up(world, 0.05)
    world.hosts[FOLLOWER].machine.slowness = slowness
    return offer(world, PLACES, 13.3, repeat(0.05), 60.0)


def import_with_slower_follower(slowness, world):
    """Keep the cluster busy with `apply`, while the slower follower makes a few cheap calls."""
    warm_up(world, 0.05)
    world.hosts[FOLLOWER].machine.slowness = slowness
    rows = world.pool(LEADER, 8, repeat(0.05), 30.0, apply_and_wait, seconds=60.0)
    return [rows, *offer(world, [FOLLOWER], 1.0, repeat(0.0), 60.0)]


def flood_beside_urgent_calls(world):
    warm_up(world, 0.05)
    flood = offer(world, [FOLLOWER], 60.0, repeat(0.05), 25.0, timeout=10.0)
    return flood + offer(world, FOLLOWERS, 1.0, repeat(0.0), 25.0, timeout=1.0, seed=1)


def flood_beside_patient_calls(world):
    warm_up(world, 0.05)
    flood = offer(world, [FOLLOWER], 100.0, repeat(0.05), 30.0)
    return flood + offer(world, [FOLLOWER], 1.0, repeat(0.05), 8.0, timeout=20.0, seed=1)


def slow_burst(follows_cheap_traffic, world):
    """Start 300 slow calls at once, and a few cheap calls on another host four seconds later."""
    warm_up(world)
    if follows_cheap_traffic:
        world.pool(LEADER, 4, repeat(0.0), TIMEOUT, seconds=0.3)
    world.scheduler.sleep(0.3 if follows_cheap_traffic else 2.0)
    burst = world.burst(FOLLOWER, [COST] * 300, TIMEOUT)
    world.scheduler.sleep(4.0)
    return [burst, *offer(world, [OTHER_FOLLOWER], 3.0, repeat(0.0), 10.0)]


OVERLOADS = {  # the program, its cluster, and the calls that succeed on 0.8.0
    "10_ms_away": (partial(steady_overload, 0.02, 15.0), Setup(latency=0.01), 826),
    "50_ms_away": (partial(steady_overload, 0.02, 15.0), Setup(latency=0.05), 797),
    "120_ms_away": (partial(steady_overload, 0.02, 15.0), Setup(latency=0.12), 663),
    "500_ms_a_command": (partial(steady_overload, 0.5, 30.0), Setup(), 61),
    "800_ms_a_command": (partial(steady_overload, 0.8, 30.0), Setup(), 28),
    "random_costs": (overload_with_random_costs, Setup(), 268),
    "random_costs_in_batches": (overload_with_random_costs, Setup(batch_cost=0.0), 240),
    "random_costs_with_flushes": (overload_with_random_costs, Setup(batch_cost=0.1), 212),
    "few_slow_commands": (overload_with_few_slow_commands, Setup(), 363),
    "follower_5_percent_slower": (partial(overload_with_slower_follower, 1.05), Setup(), 1177),
    "follower_30_percent_slower": (partial(overload_with_slower_follower, 1.3), Setup(), 968),
    "import_5_percent_slower": (partial(import_with_slower_follower, 1.05), Setup(), 1244),
    "import_30_percent_slower": (partial(import_with_slower_follower, 1.3), Setup(), 1211),
    "flood_beside_urgent_calls": (flood_beside_urgent_calls, Setup(), 646),
    "flood_beside_patient_calls": (flood_beside_patient_calls, Setup(), 631),
    "slow_burst_when_idle": (partial(slow_burst, False), Setup(), 19),
    "slow_burst_after_cheap_calls": (partial(slow_burst, True), Setup(), 19),
}


@pytest.mark.parametrize("name", OVERLOADS)
def test_an_overload_completes_nearly_as_many_calls_as_on_0_8_0(name):
    program, setup, baseline = OVERLOADS[name]

    groups = run_program(program, setup)

    successes = sum(each.successes() for each in groups)
    print(*groups, f"{name}: successes={successes} baseline={baseline}", sep="\n")
    assert successes >= 0.9 * baseline


def test_an_overload_with_a_few_slow_commands_uses_most_of_the_capacity():
    # A run has time for 60 slow commands, so the number of cheap ones between them varies by 13 %.
    runs = [run_program(overload_with_few_slow_commands, Setup(), seed) for seed in (1, 2, 3)]

    calls = Group.merge([group for groups in runs for group in groups])
    share = calls.successes() / (len(runs) * 40 * 30)
    print(f"share_of_capacity={share:.2f} {calls}")
    assert share >= 0.75


@pytest.mark.parametrize("follows_cheap_traffic", [False, True], ids=["idle", "after_cheap_calls"])
def test_a_burst_of_slow_calls_leaves_few_unknown_outcomes_and_no_backlog(follows_cheap_traffic):
    burst, later = run_program(partial(slow_burst, follows_cheap_traffic), Setup())

    print(f"burst: {burst}\nlater: {later}")
    assert burst.count(Outcome.UNKNOWN) <= len(burst) / 10
    assert later.successes() == len(later) > 0


@pytest.mark.parametrize("is_exactly_once", [False, True], ids=["plain", "sessions"])
@pytest.mark.parametrize("factor", [2, 10])
@in_world
def test_views_that_use_apply_within_keep_an_overloaded_cluster_useful(
    world, factor, is_exactly_once
):
    warm_up(world, COST)
    seconds = 12.0
    end = world.scheduler.now + seconds

    views, cheap = finish(
        world,
        views=offer(world, [LEADER], factor / COST, repeat(COST), seconds, send=apply_within),
        cheap=offer(world, PLACES, 1.0, repeat(0.001), seconds, seed=1),
    )

    # Count the last two thirds of the peak, because an overload takes a while to build up.
    measured = 2 / 3 * seconds
    timely = Group([each for each in views.requests if end - measured < each.ended <= end])
    share = timely.successes() * COST / measured
    print(f"share_of_capacity={share:.2f}")
    assert share >= 0.9
    assert views.count(Outcome.UNKNOWN) <= 0.02 * len(views)
    assert views.longest() <= TIMEOUT + 0.01
    # Nothing is shed until a caller has timed out. What is in the log by then may be late too.
    first_timeout = min(each.ended for each in Group.merge([views, cheap]).requests if each.error)
    lost = [each.ended for each in cheap.requests if each.error]
    assert len(lost) <= 1
    assert all(ended <= first_timeout + WINDOW_SECONDS for ended in lost)
