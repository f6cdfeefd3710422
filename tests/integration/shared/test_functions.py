"""Test durable functions through the public API, on three nodes in one process."""

import asyncio
import multiprocessing
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from freezegun import freeze_time

from raft.backup import restore_backup, save_backup
from raft.contrib.http import answer_to
from raft.errors import (
    InvalidConfigError,
    OperationIDError,
    RestoreInProgressError,
    SnapshotError,
    pending_restore_error,
)
from raft.shared import (
    RunFailedError,
    RunNotFoundError,
    Shared,
    SharedMachine,
    StepError,
    sleep,
    step,
    step_key,
    wait_for,
)
from raft.shared.durable.worker.schedules import Schedule
from raft.shared.fsm.commands import ClaimRun, RemoveWorker, RenewWorker
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until
from tests.integration.cluster.helpers import setting

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def cluster():
    with Cluster(3, make_fsm=SharedMachine) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def shared():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        shared = Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)
        yield shared
        shared.close()


@pytest.fixture
def acts():
    """What steps have done, each with its key."""
    return []


@pytest.fixture
def act(acts):
    def act(value=None):
        acts.append(step_key())
        return value

    return act


def finish(shared, function, *args):
    with shared.work(2):
        return function.start(*args).result(WAIT_TIMEOUT)


def failure(shared, function):
    with pytest.raises(RunFailedError) as caught:
        finish(shared, function)
    return caught.value.__cause__


def until_it(run, why):
    until(lambda: why in run.look().why, WAIT_TIMEOUT)


class Order:
    class DoesNotExistError(Exception):
        def __init__(self, *, code):
            super().__init__(code)
            self.code, self.request = code, object()


# ---- steps ----


def test_finished_steps_are_not_repeated_and_a_failed_one_keeps_its_key(shared, acts, act):
    def flaky():
        act()
        return 1 // (len(acts) > 3)

    @shared.durable(pause=0.01, tries=3)
    def sell(order):
        return [step(act, (order, 1)), step(flaky), step(act, 3)]

    assert finish(shared, sell, 17) == [[17, 1], 1, 3]
    number = shared.runs()[0].number
    assert acts == [f"{number}-{each}" for each in ("act-1", *["flaky-1"] * 3, "act-2")]


def test_a_run_that_a_restore_has_forgotten_gets_its_old_keys_by_its_id(
    shared, acts, act, tmp_path
):
    child = shared.durable(lambda: step(act), name="child")
    sell = shared.durable(lambda: [step(act), child.start().result()], name="sell")
    save_backup(shared._parts.node, tmp_path / "backup")

    for order in ("17", "17", "18"):
        with shared.work():
            sell.using(id=order).start().result(WAIT_TIMEOUT)
        restore_backup(shared._parts.node, tmp_path / "backup")

    assert acts[:2] == acts[2:4]
    assert len(set(acts)) == 4


def test_a_run_that_has_failed_stays_and_goes_on_when_it_is_repeated(shared, acts, act):
    cards = []

    @shared.durable(pause=0.01, tries=2)
    def sell():
        step(act)
        return step(cards.pop)

    assert isinstance(failure(shared, sell), IndexError)
    (run,) = shared.runs("sell", state="failed")
    assert (run.look().tries, run.look().why) == (2, "IndexError: pop from empty list")
    cards += "ab"

    with shared.work():
        assert run.repeat()
        assert run.result(WAIT_TIMEOUT) == "b"
    assert (len(acts), run.repeat()) == (1, False)


def test_a_caught_error_is_caught_at_each_replay(shared, acts, act):
    def find():
        act()
        raise Order.DoesNotExistError(code=7)

    @shared.durable(tries=1)
    def sell():
        try:
            step(find)
        except Order.DoesNotExistError as error:
            sleep(0.01)
            return error.code

    assert (finish(shared, sell), len(acts)) == (7, 1)


def test_a_step_may_be_async_and_have_steps_with_keys_of_their_own(shared, acts, act):
    async def both():
        await asyncio.gather(*(asyncio.to_thread(step, act) for _ in "ab"))

    finish(shared, shared.durable(lambda: step(both), name="f"))

    assert sorted(key.partition("-")[2] for key in acts) == ["both-1-act-1", "both-1-act-2"]


def test_a_function_that_exits_has_failed(shared):
    def leave():
        raise SystemExit(3)

    assert "SystemExit(3)" in str(failure(shared, shared.durable(leave, tries=1)))


# ---- waiting ----


def test_an_answer_may_come_before_or_after_the_question_and_the_first_counts(shared):
    @shared.durable
    def sell():
        return [wait_for("early"), wait_for("late")]

    run = sell.start()
    assert [run.answer("early", 1), run.answer("early", 2)] == [True, False]
    with shared.work():
        until_it(run, "waits for answer late")
        run.answer("late")
        assert run.result(WAIT_TIMEOUT) == [1, True]
    assert not run.answer("another")


def test_a_result_that_is_late_is_a_504_in_a_view(shared):
    with pytest.raises(TimeoutError, match="shows what it is waiting for") as caught:
        shared.durable(lambda: 1, name="late").start().result(0)

    assert answer_to(caught.value).status == 504


def test_each_wait_for_one_answer_has_its_own_time(shared, acts, act):
    @shared.durable
    def remind():
        while not wait_for("paid", timeout=0.05 if len(acts) < 2 else None):
            step(act)

    with shared.work():
        run = remind.start()
        until(lambda: len(acts) == 2, WAIT_TIMEOUT)
        until_it(run, "waits for answer paid")
        run.answer("paid")
        run.result(WAIT_TIMEOUT)
    assert [each.name for each in run.look().steps][-2:] == ["3 wait_for paid", "4 act"]


@pytest.mark.slow
def test_sleep_and_delay_are_never_too_short_and_take_no_thread(shared):
    @shared.durable
    def nap(seconds):
        sleep(timedelta(seconds=seconds))

    with shared.work(1):
        for _ in range(10):
            nap.start(3600)
            nap.using(delay=3600).start(0.2)
        for run in [nap.using(delay=0.1).start(0.2) for _ in range(5)]:
            run.result(WAIT_TIMEOUT)
            assert (run.look().since - run.look().started).total_seconds() >= 0.3


def test_children_start_once_and_their_parent_waits_without_a_thread(shared):
    @shared.durable(tries=1)
    def child(number):
        wait_for("never", timeout=None if number == 9 else 0.01)
        return 6 // number

    @shared.durable
    def parent():
        bad, slow, *runs = [child.start(each) for each in (0, 9, 1, 2)]
        found = [run.result() for run in runs]
        with pytest.raises(TimeoutError):
            slow.result(0.01)
        with pytest.raises(RunFailedError) as caught:
            bad.result()
        sleep(0.01)
        return [*found, type(caught.value.__cause__).__name__]

    with shared.work(1):
        assert parent.start().result(WAIT_TIMEOUT) == [6, 3, "ZeroDivisionError"]
    assert len(shared.runs("child")) == 4


# ---- starting ----


def test_an_id_counts_once_for_its_function_and_its_arguments(shared):
    sell, mail = (shared.durable(lambda order, cents=1: 0, name=name) for name in "ab")
    first = sell.using(id=17).start({"a": 1, "b": 2}, 900)

    assert sell.using(id="17").start({"b": 2, "a": 1}, cents=900).number == first.number
    assert mail.using(id=17).start(1).number != sell.run(17).number == first.number
    with pytest.raises(OperationIDError, match="other arguments"):
        sell.using(id=17).start({"a": 1, "b": 2}, 901)
    with pytest.raises(RunNotFoundError, match="no run with the id '18'"):
        sell.run(18)
    with pytest.raises(RunNotFoundError, match="To look up an id"):
        shared.run("order 17")


def test_an_id_is_known_after_the_result_is_gone(shared, acts, act):
    sell = shared.durable(lambda: step(act), name="sell", keep=0.01)
    with shared.work():
        sell.using(id=1).start()
        until(lambda: acts and not shared.runs(), WAIT_TIMEOUT)

        with pytest.raises(RunNotFoundError, match="`keep`"):
            sell.using(id=1).start().result(WAIT_TIMEOUT)
    assert len(acts) == 1


@pytest.mark.slow
def test_priority_comes_first_and_most_holds_for_all_hosts(cluster):
    order, busy = [], threading.Lock()

    def report(number):
        assert busy.acquire(blocking=False)
        order.append(number)
        time.sleep(0.01)
        busy.release()

    hosts = [Shared(member.node, timeout=WAIT_TIMEOUT) for member in cluster.members.values()]
    function, *_ = [host.durable(report, most=1, tries=1) for host in hosts]
    runs = [function.using(priority=number % 2).start(number) for number in range(6)]
    with hosts[0].work(), hosts[1].work(), hosts[2].work():
        [run.result(WAIT_TIMEOUT) for run in runs]

    assert order == [1, 3, 5, 0, 2, 4]


# ---- workers ----


class Gate:
    """A step that goes on when the test says so."""

    def __init__(self):
        self.has_begun, self.is_open = threading.Event(), threading.Event()

    def slow(self):
        self.has_begun.set()
        assert self.is_open.wait(WAIT_TIMEOUT)


def test_after_cancel_no_step_begins(shared, acts, act):
    gate = Gate()
    sell = shared.durable(lambda: [step(gate.slow), step(act)], name="sell")
    with shared.work():
        run = sell.start()
        assert gate.has_begun.wait(WAIT_TIMEOUT)
        assert run.cancel()
        gate.is_open.set()

    assert (acts, run.cancel()) == ([], False)
    with pytest.raises(RunFailedError, match="cancelled"):
        run.result(0)


def test_a_stop_waits_for_the_step_and_uses_no_try(shared, acts, act):
    gate = Gate()
    sell = shared.durable(lambda: [step(gate.slow), step(act)], name="sell", tries=1)
    worker, run = shared.work(), sell.start()
    assert gate.has_begun.wait(WAIT_TIMEOUT)

    assert not worker.stop(0.05)
    gate.is_open.set()
    assert worker.stop()

    assert (acts, run.look().state, len(run.look().steps)) == ([], "ready", 1)
    with shared.work():
        assert run.result(WAIT_TIMEOUT) == [None, None]


def test_a_worker_that_is_not_sure_of_its_run_asks_before_it_begins_a_step(
    shared, acts, act, monkeypatch
):
    """Between two steps its run is given away, as after a pause or the silence of its host."""
    monkeypatch.setattr("raft.shared.durable.replay.execution._SAFE_OWNERSHIP_SECONDS", 0.3)
    gate = Gate()
    sell = shared.durable(lambda: [gate.slow(), step(act)], name="sell")
    worker, run = shared.work(1), sell.start()
    assert gate.has_begun.wait(WAIT_TIMEOUT)
    shared._parts.apply_run_command(RemoveWorker(worker._worker_id))
    time.sleep(0.3)

    gate.is_open.set()

    run.result(WAIT_TIMEOUT)
    worker.stop()
    assert len(acts) == 1


@pytest.fixture
def patient_cluster():
    """A stall longer than a fifth of the lease resets the time since a peer was last heard."""
    timeouts = setting(heartbeat_timeout=2.0, election_timeout=2.0, leader_lease_timeout=2.0)
    with Cluster(3, make_fsm=SharedMachine, configure=timeouts) as cluster:
        cluster.leader()
        yield cluster


@pytest.mark.slow
def test_the_runs_of_a_silent_host_go_to_others(patient_cluster):
    cluster = patient_cluster
    gate, lost = Gate(), cluster.followers()[0]
    there, here = (
        Shared(lost.node, timeout=1.0),
        Shared(cluster.leader().node, timeout=WAIT_TIMEOUT),
    )
    there.durable(gate.slow, name="sell")
    sell = here.durable(lambda: "done", name="sell")
    there.work(1)
    run = sell.start()
    assert gate.has_begun.wait(WAIT_TIMEOUT)

    cluster.disconnect(lost)

    with here.work():
        assert run.result(10.0) == "done"  # its lease has 15 s
    there.close()
    gate.is_open.set()


def test_a_function_that_kills_its_workers_ends(shared):
    sell = shared.durable(lambda: None, name="sell", tries=2)
    run = sell.start()
    for number in (-1, -2):
        shared._parts.apply_run_command(RenewWorker(number, "", {"sell": 0}, 0, 0, []))
        shared._parts.apply_run_command(ClaimRun(number, None))
        shared._parts.apply_run_command(RemoveWorker(number))

    with shared.work(), pytest.raises(RunFailedError, match="ended during attempt 2 of 2"):
        run.result(WAIT_TIMEOUT)


def refuse_reads(monkeypatch, node, count):
    """Fail the next `count` consistent reads, as a node does until a restore is committed."""
    start_read, refusals = node._start_read, iter(range(count))

    def refuse_or_read(*args, **named):
        if next(refusals, None) is not None:
            raise RestoreInProgressError("the snapshot restored on this node is not committed yet")
        return start_read(*args, **named)

    monkeypatch.setattr(node, "_start_read", refuse_or_read)


@pytest.mark.parametrize("is_awaited", [False, True])
def test_a_wait_for_a_result_outlasts_a_restore(shared, monkeypatch, is_awaited):
    run = shared.durable(lambda: None, name="sell").start()
    run.cancel()
    refuse_reads(monkeypatch, shared._parts.node, 2)

    with pytest.raises(RunFailedError):
        asyncio.run(shared.aio.result(run)) if is_awaited else run.result()


def test_a_read_is_retried_if_it_meets_a_restore_in_the_state_machine(cluster, monkeypatch):
    node = cluster.leader().node
    flags, query = Shared(node).dict("flags"), node.query
    flags.set("banner", True)
    errors = [pending_restore_error(), SnapshotError("the FSM could not be restored")]

    def refuse_or_query(*args, **named):
        if errors:
            raise errors.pop()
        return query(*args, **named)

    monkeypatch.setattr(node, "query", refuse_or_query)

    with pytest.raises(SnapshotError, match="could not"):
        flags.get("banner")
    assert flags.get("banner") is True


def test_a_read_waits_for_a_restore_only_until_its_timeout(cluster, monkeypatch):
    node = cluster.leader().node
    flags = Shared(node, timeout=0.3).dict("flags")
    refuse_reads(monkeypatch, node, 10**9)

    with pytest.raises(RestoreInProgressError):
        flags.get("banner")


def test_a_worker_has_the_functions_of_all_modules(shared):
    other = Shared(shared._parts.node).durable(lambda: 5, name="other")

    assert finish(shared, other) == 5
    with pytest.raises(InvalidConfigError, match="are both called 'other'"):
        Shared(shared._parts.node).durable(step_key, name="other") and shared.work()


def count_workers():
    return sum(each.name.startswith("raft-worker") for each in threading.enumerate())


def test_a_pool_of_processes_has_no_workers(shared):
    shared.durable(count_workers)
    with shared.work(), multiprocessing.get_context("fork").Pool(1) as pool:
        pool.apply(time.sleep, [0.1])
        assert pool.apply(count_workers) == 0


# ---- new code ----


def test_a_run_waits_for_its_code_and_keeps_its_keys_in_new_code(shared, acts, act):
    def reserve():
        return act()

    def define(*steps):
        def sell():
            return [*map(step, steps), wait_for("approved")]

        return shared.durable(sell, tries=1)

    old = define(act)
    with shared.work():
        run = old.start()
        until_it(run, "waits for answer")
    define(reserve, act)
    run.answer("approved")
    with shared.work():
        until_it(run, "waits for other code: step '1 act' of the run is 'reserve' in this code")
        with pytest.raises(InvalidConfigError, match="no step 2: it has '1 act'"):
            run.repeat(after=2)
        until(lambda: run.repeat(after=0), WAIT_TIMEOUT)
        assert run.result(WAIT_TIMEOUT) == [None, None, True]

    assert [key.partition("-")[2] for key in acts] == ["act-1", "reserve-1", "act-1"]


def test_a_run_waits_for_code_that_takes_its_arguments(shared):
    run = shared.durable(lambda order: 1, name="sell").start(17)
    shared.durable(lambda order, cents: 2, name="sell")

    with shared.work():
        until_it(run, "waits for other code: the arguments of the run do not fit")


# ---- schedules ----


@pytest.mark.slow
def test_each_due_time_has_one_run_which_gets_it_with_its_zone(shared):
    times = []
    shared.durable(lambda due: times.append(due), name="tick", every=3600, zone="Asia/Tokyo")
    with freeze_time("2040-01-01 00:30") as clock, shared.work(), shared.work():
        until(lambda: any("schedules" in name for name in shared.sizes()["keys"]), WAIT_TIMEOUT)
        for count in (1, 2):
            clock.tick(3600)
            # A jump while the run executes would expire its lease, and repeat it.
            until(lambda count=count: len(shared.runs(state="done")) == count, WAIT_TIMEOUT)

    assert [each.isoformat() for each in times] == [
        "2040-01-01T10:00:00+09:00",
        "2040-01-01T11:00:00+09:00",
    ]
    assert {str(each.tzinfo) for each in times} == {"Asia/Tokyo"}


@pytest.mark.parametrize(
    ("now", "latest", "following"),
    [
        ("2026-03-28T12:00", "2026-03-28T01:30", "2026-03-29T01:00"),
        ("2026-03-29T01:00", "2026-03-29T01:00", "2026-03-30T00:30"),
        ("2026-10-25T00:30", "2026-10-25T00:30", "2026-10-26T01:30"),
        ("2026-10-25T01:10", "2026-10-25T00:30", "2026-10-26T01:30"),
        ("2026-10-25T01:45", "2026-10-25T00:30", "2026-10-26T01:30"),
    ],
)
def test_a_time_of_day_comes_once_in_nights_when_clocks_change(now, latest, following):
    at = [
        datetime.fromisoformat(each).replace(tzinfo=UTC).timestamp()
        for each in (now, latest, following)
    ]

    assert Schedule(None, "30 2 * * *", "Europe/Berlin").previous_and_next(at[0]) == tuple(at[1:])


# ---- wrong turns ----


def test_a_direct_call_needs_no_node_and_has_keys(acts, act):
    sell = Shared().durable(lambda: [step(act, (1, 2)), step(act)], name="direct")

    assert sell() == sell() == [[1, 2], None]
    assert len(set(acts)) == 4
    assert all(key.startswith("local-") for key in acts)
    with pytest.raises(StepError, match=r"sleep\(\) needs a worker"):
        Shared().durable(lambda: sleep(1), name="direct")()


def in_thread(call):
    with ThreadPoolExecutor() as pool:
        return pool.submit(call).result()


@pytest.mark.parametrize(
    ("body", "advice"),
    [
        (step_key, "outside a step"),
        (lambda: [step(int), step_key()], "outside a step"),
        (lambda: step(sleep, 1), r"use time\.sleep\(\) inside the step"),
        (lambda: step(lambda: 1), "has no name"),
        (lambda: step(abs(1)), r"write step\(charge, order\)"),
        (lambda: step(object), "result of object cannot be recorded.*id of an object"),
        (lambda: step(bytes, 70_000), "limit is 65,536. Store the data in a file"),
        (datetime.now, "time zone"),
        (lambda: in_thread(partial(step, int)), "start them inside a step"),
        (lambda: [step(int) for _ in range(4)], "at most 3 steps"),
    ],
)
def test_misuse_of_steps_fails_at_once_with_advice(shared, body, advice, monkeypatch):
    monkeypatch.setattr("raft.shared.durable.replay.execution.MAX_STEPS", 3)

    error = failure(shared, shared.durable(lambda: body(), name="wrong", pause=60))

    assert isinstance(error, StepError)
    assert re.search(advice, str(error))


def test_a_step_in_finally_runs_once_at_the_end(shared, acts, act):
    @shared.durable
    def sell():
        try:
            sleep(0.01)
            sleep(0.01)
        finally:
            step(act, str(1))

    finish(shared, sell)

    assert len(acts) == 1


def test_a_function_that_catches_everything_still_waits(shared, acts, act):
    @shared.durable
    def sell():
        with suppress(BaseException):
            wait_for("approved")
        step(act)

    with shared.work():
        until_it(sell.start(), "waits for answer")
    assert acts == []


async def fetch():
    pass


@pytest.mark.parametrize(
    ("function", "options", "advice"),
    [
        (lambda: 1, {}, "has no name"),
        (fetch, {}, "plain def"),
        ("sell", {}, "pass options as keyword arguments"),
        (step_key, {"tries": 0}, "tries must be a whole number from 1"),
        (step_key, {"cron": "61 * * * *"}, "Bad minute.*30 2"),
        (step_key, {"cron": "0 0 30 2 *"}, "30 2"),
        (step_key, {"every": 1, "zone": "Berlin"}, "no time zone 'Berlin'"),
        (step_key, {"every": 1, "cron": "* * * * *"}, "pass only one"),
        (until_it, {"every": 1}, "one parameter"),
    ],
)
def test_a_wrong_definition_is_refused_where_it_is_typed(function, options, advice):
    with pytest.raises((StepError, TypeError, ValueError), match=advice):
        Shared().durable(function, **options)


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda sell: sell.start(), r"sell\(order\): missing"),
        (lambda sell: sell.start(object()), "arguments of sell cannot be recorded"),
        (lambda sell: sell.start("x" * 70_000), "limit is 65,536"),
        (lambda sell: sell.using(id=None), "id of a run must be a string"),
        (lambda sell: sell.using(delay=-1), "delay must be a number of seconds"),
    ],
)
def test_a_wrong_start_is_refused_before_anything_is_sent(call, advice):
    with pytest.raises((TypeError, ValueError), match=advice):
        call(Shared("unix:///nowhere").durable(lambda order: 1, name="sell"))


def test_result_does_not_pause_an_event_loop(shared):
    async def view(run):
        run.result()

    with pytest.raises(RuntimeError, match=r"shared\.aio\.result"):
        asyncio.run(view(shared.durable(count_workers).start()))
