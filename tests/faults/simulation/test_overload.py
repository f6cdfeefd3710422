"""Offer three simulated servers more than they can do, and then work that only looks like that.

`Load.burst` fails unless the cluster returns to normal within two timeouts. The oracle fails a test
if a command that raised `NotAppliedError` is applied. `pytest -s` prints the figures.
"""

import io
from functools import partial
from itertools import chain

import pytest

from raft.testing.simulation.machine import Program, pack_state
from raft.types import Configuration, SnapshotMeta
from tests.faults.simulation.load import (
    PENDING,
    SUCCEEDED,
    Stream,
    expect_goodput,
    expect_known_outcomes,
    expect_no_starvation,
    expect_single_copies,
    simulated,
    slow_appends,
    three_servers,
)

COST = 0.05  # seconds, so 40 commands fit into a timeout
QUICK = 0.001
PEAK_SECONDS = 8.0
GOODPUT = {2: 0.85, 10: 0.75}  # as shares of the capacity, by the factor of the overload
LEADER, FOLLOWER = 0, 1

with_and_without_sessions = pytest.mark.parametrize(
    "is_exactly_once", [False, True], ids=["plain", "sessions"]
)
on_leader_and_follower = pytest.mark.parametrize(
    "place", [LEADER, FOLLOWER], ids=["leader", "follower"]
)


def expect_useful_burst(load, capacity, factor, seconds=PEAK_SECONDS):
    burst = load.burst(seconds, [capacity.times(0.5)], [capacity.times(factor)])
    print(f"goodput={burst.goodput() * capacity.cost:.2f} {burst}")
    expect_goodput(burst, capacity.cost, GOODPUT[factor])
    expect_known_outcomes(burst)
    expect_no_starvation(burst, capacity.hosts)


def expect_no_failure(load, *outcomes):
    load.drain()
    for each in outcomes:
        assert each.failures() == []
        assert each.count(SUCCEEDED) > 0


# ---- overload ----


@with_and_without_sessions
@pytest.mark.parametrize("factor", GOODPUT)
@simulated
@pytest.mark.full(keep=1)
def test_a_burst_of_calls_keeps_the_cluster_useful(scheduler, factor, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        expect_useful_burst(load, Stream(load.hosts, 1 / COST, COST), factor)


@pytest.mark.parametrize(("factor", "is_exactly_once"), [(2, False), (10, True)])
@simulated
@pytest.mark.full
def test_a_burst_of_calls_keeps_a_batching_machine_useful(scheduler, factor, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once, has_batches=True) as load:
        expect_useful_burst(load, Stream(load.hosts, 1 / COST, COST), factor)


@pytest.mark.parametrize(("factor", "is_exactly_once"), [(2, False), (10, True)])
@simulated
@pytest.mark.full(keep=1)
def test_callers_that_retry_twice_keep_the_cluster_useful(scheduler, factor, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        expect_useful_burst(load, Stream(load.hosts, 1 / COST, COST, retries=2), factor)


@pytest.mark.parametrize(("factor", "is_exactly_once"), [(2, True), (10, False)])
@simulated
@pytest.mark.full
def test_a_long_burst_with_the_default_timeout_keeps_the_cluster_useful(
    scheduler, factor, is_exactly_once
):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        expect_useful_burst(load, Stream(load.hosts, 4.0, 0.25, timeout=10.0), factor, 40.0)


@on_leader_and_follower
@pytest.mark.parametrize("factor", GOODPUT)
@simulated
@pytest.mark.full(keep=1)
def test_a_burst_of_queries_keeps_its_host_useful(scheduler, factor, place):
    with three_servers(scheduler) as load:
        capacity = Stream([load.hosts[place]], 1 / COST, COST, is_query=True)

        burst = load.burst(PEAK_SECONDS, [capacity.times(0.5)], [capacity.times(factor)])

        print(f"goodput={burst.goodput() * COST:.2f} {burst}")
        expect_goodput(burst, COST, 0.85)


@on_leader_and_follower
@simulated
@pytest.mark.full(keep=1)
def test_cheap_writes_succeed_beside_a_burst_of_slow_queries(scheduler, place):
    with three_servers(scheduler) as load:
        queries = Stream([load.hosts[place]], 1 / COST, COST, is_query=True)
        writes = Stream(load.hosts, 12.0, QUICK)

        burst = load.burst(PEAK_SECONDS, [queries.times(0.5), writes], [queries.times(10), writes])

        expect_no_failure(load, burst.of(writes))
        assert max(each.latency() for each in burst.of(writes).requests) < writes.timeout / 2


@with_and_without_sessions
@simulated
@pytest.mark.full(keep=1)
def test_a_slow_leader_appends_a_command_about_once(scheduler, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        capacity = Stream(load.hosts, 10.0, 0.0, timeout=10.0)

        with slow_appends(load.hosts[LEADER], 1 / capacity.rate) as copies:
            burst = load.burst(8.0, [capacity.times(0.5)], [capacity.times(2)])

        print(f"copies={copies.total() / len(copies):.2f} {burst}")
        expect_single_copies(copies)


@with_and_without_sessions
@pytest.mark.parametrize(("busy", "quiet"), [(0, 1), (1, 0), (1, 2)])
@simulated
@pytest.mark.full(keep=1)
def test_a_busy_host_does_not_starve_a_quiet_one(scheduler, busy, quiet, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        flood = Stream([load.hosts[busy]], 10 / COST, COST)
        trickle = Stream([load.hosts[quiet]], 2.0, COST)

        burst = load.burst(4.0, [flood.times(0.04), trickle], [flood, trickle])

        expect_no_failure(load, burst.of(trickle))


@on_leader_and_follower
@pytest.mark.parametrize("factor", [1.8, 3])
@simulated
@pytest.mark.full(keep=1)
def test_a_slower_host_refuses_its_calls_and_holds_up_no_other(scheduler, place, factor):
    with three_servers(scheduler, is_exactly_once=True) as load:
        calls, slow = Stream(load.hosts, 1 / COST, COST), load.hosts[place]
        slow.fsm.delay = 0.3 * COST
        load.offer(2.0, calls.times(0.4))

        burst = load.offer(20.0, calls.times(factor))
        load.drain()
        last = load.hosts[LEADER].node.last_index()
        lag = 0.3 * (20.0 + 2 * calls.timeout)  # calls are appended until the last has timed out
        load.cluster.wait_for(lambda: slow.node.applied_index() == last, lag, "the backlog")

        expect_no_starvation(burst, [host for host in load.hosts if host is not slow])
        expect_goodput(burst, COST, 0.85)
        expect_known_outcomes(burst)
        expect_no_failure(load, load.offer(2.0, calls.times(0.4)))


@on_leader_and_follower
@simulated
@pytest.mark.full(keep=1)
def test_a_host_that_is_too_far_behind_to_serve_its_callers_is_not_ready(scheduler, place):
    with three_servers(scheduler, is_exactly_once=True) as load:
        slow = load.hosts[place]
        slow.fsm.delay = 2 * COST

        load.offer(25.0, Stream(load.hosts, 0.8 / COST, COST))

        assert [host for host in load.hosts if not host.node.is_ready()] == [slow]
        slow.fsm.delay = 0.0
        load.drain()


# ---- programs whose calls all fit into their timeouts ----


@simulated
def test_a_slow_host_fails_no_call_of_hosts_that_keep_up(scheduler):
    with three_servers(scheduler, is_exactly_once=True) as load:
        *others, slow = load.hosts
        slow.fsm.delay = 2 * COST
        healthy = Stream(others, 0.75 / COST, COST)

        calls = load.offer(20.0, healthy, Stream([slow], 0.1 / COST, COST))

        slow.fsm.delay = 0.0
        expect_no_failure(load, calls.of(healthy))


@with_and_without_sessions
@simulated
@pytest.mark.full(keep=1)
def test_calls_succeed_beside_an_import_with_a_backlog_of_six_seconds(scheduler, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        leader, is_over = load.hosts[LEADER], False

        def keep_backlog():
            futures = []
            while not is_over:
                futures.append(leader.node.apply(load.command(0.1)))
                if len(futures) == 60:
                    futures.pop(0).result()

        # A server that takes commands for quick applies 60 in one batch, and answers only after it.
        load.offer(2.0, Stream(load.hosts, 5.0, 0.1))
        leader.process.spawn("import", keep_backlog)
        scheduler.sleep(2.0)

        calls = load.offer(8.0, Stream(load.hosts, 1.5, 0.1, timeout=10.0))

        expect_no_failure(load, calls)
        is_over = True
        assert min(each.latency() for each in calls.requests) > 5.0


@with_and_without_sessions
@pytest.mark.parametrize("places", [[0], [1], [0, 1, 2]], ids=["leader", "follower", "all"])
@simulated
@pytest.mark.full(keep=1)
def test_a_burst_that_just_fits_into_the_timeout_succeeds(scheduler, places, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        load.offer(1.0, Stream(load.hosts, 0.5 / COST, COST))
        load.drain()

        # 90 commands take 4.5 s. The rest is for the simulated network, which delays some messages.
        bursts = [load.send(load.hosts[i], COST, 5.0, count=90 // len(places)) for i in places]

        expect_no_failure(load, *bursts)


POOL_COST, POOL_TIMEOUT = 0.1, 4.5  # 36 workers then wait for 3.6 s
uneven_pools = pytest.mark.parametrize("workers", [(6, 24, 6), (32, 2, 2), (12, 12, 12)], ids=str)


def run_pools(load, workers, seconds):
    """Let each worker call again as soon as its call has ended. Return all their calls."""
    scheduler, calls = load.cluster.scheduler, []
    end = scheduler.now + seconds

    def work(host):
        while scheduler.now < end:
            calls.extend(load.send(host, POOL_COST, POOL_TIMEOUT).requests)
            own = calls[-1]
            while own.outcome == PENDING:
                scheduler.sleep(POOL_COST / 2)

    pools = [[host] * count for host, count in zip(load.hosts, workers, strict=True)]
    for task in [host.process.spawn("worker", partial(work, host)) for host in chain(*pools)]:
        task.join()
    return calls


@uneven_pools
@simulated
@pytest.mark.full(keep=1)
def test_pools_of_workers_that_wait_for_most_of_their_timeout_succeed(scheduler, workers):
    with three_servers(scheduler, is_exactly_once=True) as load:
        load.offer(1.0, Stream(load.hosts, 0.5 / POOL_COST, POOL_COST))

        calls = run_pools(load, workers, 3 * POOL_TIMEOUT)

        assert 3.4 < max(each.latency() for each in calls) < POOL_TIMEOUT


@uneven_pools
@simulated
@pytest.mark.full(keep=1)
def test_such_pools_succeed_again_after_an_overload(scheduler, workers):
    with three_servers(scheduler, is_exactly_once=True) as load:
        load.offer(2 * POOL_TIMEOUT, Stream(load.hosts, 4 / POOL_COST, POOL_COST, POOL_TIMEOUT))
        began = scheduler.now

        calls = run_pools(load, workers, 10 * POOL_TIMEOUT)

        failed_at = max((i.began for i in calls if i.outcome != SUCCEEDED), default=began)
        assert failed_at - began < 7 * POOL_TIMEOUT


@with_and_without_sessions
@on_leader_and_follower
@simulated
@pytest.mark.full(keep=1)
def test_one_slow_command_fails_no_quick_one(scheduler, place, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        quick = Stream(load.hosts, 30.0, QUICK)
        before = load.offer(1.0, quick)

        slow = load.send(load.hosts[place], 1.5)
        beside = load.offer(2.5, quick)

        expect_no_failure(load, before, slow, beside)


@with_and_without_sessions
@simulated
@pytest.mark.full(keep=1)
def test_quick_calls_with_a_short_timeout_succeed_right_after_a_slow_one(
    scheduler, is_exactly_once
):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        slow = load.send(load.hosts[FOLLOWER], 5.0, timeout=10.0)
        load.drain()

        after = [load.send(host, QUICK, timeout=1.0, count=20) for host in load.hosts]

        expect_no_failure(load, slow, *after)


@with_and_without_sessions
@on_leader_and_follower
@simulated
@pytest.mark.full(keep=1)
def test_calls_succeed_during_a_slow_snapshot(scheduler, place, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        host, calls = load.hosts[place], Stream(load.hosts, 15.0, 0.01, timeout=4.0)
        before = load.offer(1.0, calls)
        host.fsm.stall = lambda _: scheduler.sleep(3.0)

        snapshot = host.node.snapshot()
        during = load.offer(4.0, calls)

        snapshot.result(0.0)
        expect_no_failure(load, before, during)
        assert max(each.latency() for each in during.requests) > 2.5


@with_and_without_sessions
@simulated
@pytest.mark.full(keep=1)
def test_calls_succeed_during_a_slow_restore(scheduler, is_exactly_once):
    with three_servers(scheduler, is_exactly_once=is_exactly_once) as load:
        leader, calls = load.hosts[LEADER], Stream(load.hosts, 9.0, 0.01, timeout=10.0)
        load.offer(1.0, calls)
        load.drain()
        for host in load.hosts:
            host.fsm.stall = lambda _: scheduler.sleep(2.0)
        data = pack_state(b"backup", [])
        meta = SnapshotMeta("by-user", 1, 1, Configuration(), 0, len(data))

        leader.process.spawn("restore", lambda: leader.node.restore(meta, io.BytesIO(data)))
        scheduler.sleep(0.5)  # a restore aborts the commands that it finds uncommitted
        during = load.offer(5.0, calls._replace(hosts=load.hosts[FOLLOWER:]))

        expect_no_failure(load, during)
        assert [host.fsm.mark for host in load.hosts] == [b"backup"] * 3


@with_and_without_sessions
@simulated
@pytest.mark.full(keep=1)
def test_calls_succeed_during_a_switch_of_releases(scheduler, is_exactly_once):
    old, new = Program(code=1, release="r1"), Program(code=2, release="r2")
    with three_servers(scheduler, is_exactly_once=is_exactly_once, program=old) as load:
        leader, first, second = load.hosts
        load.cluster.choose_program = lambda _: new

        def upgrade(host):
            host.call(lambda node: node.shutdown().result(), 60.0)
            host.crash(is_power_failure=False)
            for transport in load.cluster.network.hosts.values():
                transport.reset_pipelines_to(host.address)
            host.start()
            host.fsm.stall = lambda _: scheduler.sleep(2.0)

        calls = Stream(load.hosts, 9.0, 0.01, timeout=10.0)
        upgrade(first)
        before = load.offer(2.0, calls)
        load.drain()

        upgrade(second)
        during = load.offer(6.0, calls)

        expect_no_failure(load, before, during)
        assert max(each.latency() for each in during.requests) > 1.5
        upgrade(leader)
