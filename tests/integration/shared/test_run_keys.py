"""Test runs with a key: their turns, `replace`, deadlocks, and random histories.

RAFT_TEST_SEEDS sets the number of random histories.
"""

import os
import random
from collections import Counter, defaultdict
from uuid import UUID

import pytest

from raft.errors import InvalidConfigError, OperationIDError
from raft.shared import RunFailedError, Shared, SharedFullError, StepError, sleep, step
from raft.shared.durable.context import current_context
from raft.shared.durable.task_starts import TaskStarts, task_starts
from raft.shared.fsm import commands as c
from raft.shared.fsm import retired
from raft.shared.fsm.run_store import PUBLIC_FIELD_COUNT, RunStore
from raft.testing import check_replay
from tests.integration.shared.replay_driver import Driver
from tests.integration.shared.tables import (
    DAY,
    SECOND,
    MachineV4,
    check_invariants,
    draw_command,
    packed,
    restored,
)

pytestmark = pytest.mark.slow


class KeyMachine(MachineV4):
    def queue(
        self, key="k", *, count=1, id="", data=b"", delay=0, priority=0, replace=False, **how
    ):
        rows = [(id, data, data, key)] * count
        command = c.StartRuns("g", rows, delay * SECOND, priority, DAY, 0, replace)
        numbers, _ = self.send(command, **how)
        return numbers[0] if count == 1 else numbers

    def wait_for(self, run, other, delay=None):
        self.report(run, "waiting", delay, f"run {other}", "timeout")

    def drain(self):
        """Finish all runs that can be claimed, and return their numbers."""
        numbers = []
        while run := self.take():
            numbers.append(run.number)
            self.report(run, "done")
        return numbers


@pytest.fixture
def machine():
    return KeyMachine()


@pytest.fixture
def driver():
    driver = Driver()
    driver.echo = driver.shared.durable(lambda value: value, name="echo")
    return driver


# ---- turns ----


def test_priority_orders_keys_and_not_the_runs_of_a_key(machine):
    first, second = machine.queue(), machine.queue(priority=9)
    other = machine.queue("other", priority=5)

    assert machine.drain() == [other, first, second]
    assert machine.table.runs.store.by_function["g"].lines == {}


@pytest.mark.parametrize(("awaits", "alarm"), [("", ""), ("", "sleep"), ("answer a", "timeout")])
def test_a_run_keeps_its_turn_while_it_waits(machine, awaits, alarm):
    numbers = machine.queue(count=2)
    machine.report(machine.take(), "waiting", SECOND, awaits, alarm)

    assert machine.take() is None
    machine.tick(1)
    assert machine.drain() == numbers


def test_the_claim_that_reports_a_run_gets_the_next_one_in_the_format_of_0_1_0(machine):
    _, second = machine.queue(count=2)
    run = machine.take()

    report = c.ReportRun(run.number, run.taken, "failed", DAY, 1, "", "", b"", "")
    fields = machine.send(c.ClaimRun(-1, report))

    assert (fields[0], len(fields)) == (second, PUBLIC_FIELD_COUNT)


@pytest.mark.parametrize("cancel", [retired.CancelRun, c.StopRun])
def test_a_cancelled_run_keeps_its_turn_until_its_step_has_ended(machine, cancel):
    _, second, third = machine.queue(count=3)
    run = machine.take()
    for number in run.number, second:
        machine.send(cancel(number, b"c", "c", DAY))

    assert machine.take() is None
    machine.record(run)
    assert machine.drain() == [third]


def test_a_repeated_run_waits_for_the_holder_and_goes_before_younger_runs(machine):
    first, _, third = machine.queue(count=3)
    machine.report(machine.take(), "failed", DAY)
    holder = machine.take()

    assert machine.do("repeat", first, None)
    assert not machine.do("repeat", third, None)
    assert not machine.send(c.DeleteRun(third, free_id=False))
    assert machine.take() is None
    machine.report(holder, "done")
    assert machine.drain() == [first, third]


def test_a_delayed_run_holds_up_nothing_and_then_waits_for_the_key(machine):
    delayed, prompt = machine.queue(delay=5), machine.queue()
    run = machine.take()

    assert run.number == prompt
    assert machine.take(after=5) is None
    machine.report(run, "done")
    assert machine.drain() == [delayed]


def test_a_turn_touches_a_fixed_number_of_runs_however_long_the_line(machine):
    numbers = [number for _ in range(10) for number in machine.queue(count=1000)]
    run, touched = machine.take(), []

    class Watched(dict):
        def __getitem__(self, number):
            touched.append(number)
            return super().__getitem__(number)

        values = items = __iter__ = None

    machine.table.runs.store.runs = Watched(machine.table.runs.store.runs)
    machine.report(run, "done")

    assert machine.queue(replace=True) == numbers[-1]
    assert set(touched) == {numbers[1], numbers[-1]}


def test_keys_count_towards_the_size_limit(machine, monkeypatch):
    monkeypatch.setattr("raft.shared.fsm.machine._MAX_STATE_BYTES", 15_000)
    with pytest.raises(SharedFullError):
        machine.queue(count=10)
    assert len(machine.queue("", count=10)) == 10


# ---- replace ----


def test_replace_gives_a_waiting_run_the_new_arguments_and_delay(machine):
    number = machine.queue(data=b"1", delay=5, replace=True)

    assert machine.queue(data=b"2", delay=5, priority=3, replace=True, after=4) == number
    assert machine.take(after=4) is None
    run = machine.take(after=1)
    assert (run.number, run.data, run.priority) == (number, b"2", 3)
    assert machine.queue(data=b"3", replace=True) != number


def test_a_run_can_be_replaced_by_the_entry_that_ends_its_delay(machine):
    machine.queue()
    holder, number = machine.take(), machine.queue(delay=1)

    assert machine.queue(delay=1, replace=True, after=1) == number
    machine.report(holder, "done")
    assert machine.take() is None
    assert machine.take(after=1).number == number


def test_a_retry_with_an_id_replaces_nothing(machine):
    number = machine.queue(id="a", data=b"1", replace=True)
    for id, data in ("b", b"2"), ("c", b"3"), ("b", b"2"), ("a", b"1"):
        assert machine.queue(id=id, data=data, replace=True) == number

    assert machine.run(number).data == b"3"
    assert machine.drain() == [number]
    assert machine.queue(id="b", data=b"2", replace=True) == number
    for _ in range(6):
        machine.table.keyspace.advance_clock(DAY, machine.now)
    machine.tick()
    assert not machine.table.keyspace.namespaces


def test_freeing_the_id_of_a_run_frees_those_of_the_calls_that_replaced_it(machine):
    number = machine.queue(id="a", replace=True)
    machine.queue(id="b", replace=True)
    other = machine.queue("other", id="c")
    machine.drain()

    assert machine.send(c.DeleteRun(number, True))

    assert number not in (machine.queue(id="a"), machine.queue(id="b"))
    assert machine.queue("other", id="c") == other


# ---- deadlocks ----


def test_a_run_that_waits_for_a_child_with_its_key_fails(driver):
    def function(depth):
        return depth and driver._function.using(key="k").start(depth - 1).result()

    driver.deploy(function)
    driver._send(c.RenewWorker(-1, "", {"f": 0}, 10**18, 0, []))
    driver.run = driver._function.using(key="k").start(1)

    assert "Give the child another key" in driver.attempt().why
    with pytest.raises(RunFailedError) as failure:
        driver.run.result(0)
    assert type(failure.value.__cause__) is StepError
    assert len(driver.shared.runs("f", state="ready")) == 1


@pytest.mark.parametrize("is_parent_last", [False, True])
def test_a_deadlock_through_another_child_fails_the_run_that_closes_it(machine, is_parent_last):
    machine.queue()
    parent, child, grandchild = machine.take(), machine.begin("f"), machine.queue(delay=1)
    waits = [(parent, child.number), (child, grandchild)][:: -1 if is_parent_last else 1]

    for run, other in waits:
        machine.wait_for(run, other)

    assert [machine.run(run.number).state == "failed" for run, _ in waits] == [False, True]


def test_a_wait_with_a_timeout_is_no_deadlock(machine):
    _, child = machine.queue(count=2)
    parent = machine.take()
    machine.wait_for(parent, child, SECOND)
    assert machine.run(parent.number).state == "waiting"


# ---- clients ----


def test_start_many_takes_one_key_or_one_for_each_call(driver):
    same = driver.echo.using(key=7).start_many([(1,), (2,)])
    each = driver.echo.start_many([(3,), (4,)], keys=["7", 8])
    replaced = driver.echo.using(replace=True).start_many([(5,), (6,)], keys=[8, 8])

    assert [run.look().state for run in same + each] == ["ready", "waiting", "waiting", "ready"]
    why = f"waits for its turn after run {same[0].number}, which has the key '7'"
    assert each[0].look().why == why
    assert [run.number for run in replaced] == [each[1].number] * 2
    assert each[1].look().args == [6]


def test_an_id_starts_one_run_whatever_its_key(driver):
    run = driver.echo.using(id="a", key=1).start(1)

    assert driver.echo.using(id="a").start(1).number == run.number
    assert driver.echo.using(id="a", key=2).start(1).number == run.number
    with pytest.raises(OperationIDError):
        driver.echo.using(id="a", key=1, replace=True).start(2)


@pytest.mark.parametrize(
    ("start", "error", "text"),
    [
        (lambda f: f.using(key=None), ValueError, "must be a string or an integer, not NoneType"),
        (lambda f: f.using(id=UUID(int=1)), ValueError, "not UUID. Convert it with str"),
        (lambda f: f.using(key=""), ValueError, "the key of a run is empty"),
        (lambda f: f.using(replace=True).start(1), InvalidConfigError, "needs a key"),
        (lambda f: f.using(replace=True).start_many([(1,)]), InvalidConfigError, "needs a key"),
        (lambda f: f.using(key=1).start_many([(1,)], keys=[1]), InvalidConfigError, "either"),
        (lambda f: f.start_many([(1,)], keys=[1, 2]), InvalidConfigError, "2 keys for 1 calls"),
    ],
)
def test_a_bad_key_starts_nothing(driver, start, error, text):
    with pytest.raises(error, match=text):
        start(driver.echo)
    assert not driver.fsm.runs.store.runs


def test_a_rewound_parent_does_not_replace_newer_arguments(driver):
    debounce = driver.echo.using(key="k", delay=1000, replace=True)
    child = debounce.start("before")
    run = driver.start(lambda: [debounce.start("parent").number, sleep(1)])
    driver.attempt()
    debounce.start("after")
    run.cancel()
    run.repeat(after=0)

    assert driver.finish().result == [child.number, None]
    assert child.look().args == ["after"]


@pytest.mark.parametrize("is_many", [False, True])
def test_a_rewound_parent_does_not_get_the_child_of_another_key(driver, is_many):
    keys = ["ann"]

    def parent():
        starter = driver.echo.using(key=keys[-1])
        starter.start_many([(1,)]) if is_many else starter.start(1)
        sleep(1)

    run = driver.start(parent)
    driver.attempt()
    keys.append("bob")
    run.cancel()
    run.repeat(after=0)

    assert "OperationIDError" in driver.finish().why


def test_a_retried_task_tells_its_children_apart_by_their_keys(driver):
    keys = ["a", "b"]

    def task():
        token = task_starts.set(TaskStarts(current_context.get()))
        driver.echo.using(key=keys.pop()).start(1)
        task_starts.reset(token)
        if keys:
            raise ConnectionError

    assert driver.execute(task).state == "done"
    assert len(driver.shared.runs("echo")) == 2


def test_the_last_replacing_call_of_a_retried_task_wins(driver):
    values, runs = ["on", "off", "on"], []

    def task():
        token = task_starts.set(TaskStarts(current_context.get()))
        runs.append(driver.echo.using(key="lamp", delay=3600, replace=True).start(values.pop()))
        task_starts.reset(token)
        if values:
            raise ConnectionError

    assert driver.execute(task).state == "done"
    assert [run.look().args for run in runs] == [["on"]] * 3


def test_check_replay_executes_children_with_a_key_in_order(tmp_path):
    shared, acts = Shared(f"unix://{tmp_path}/none"), []

    @shared.durable
    def child(name):
        step(acts.append, name)
        sleep(1)
        step(acts.append, name)

    @shared.durable
    def parent():
        return [run.result() for run in [child.using(key=1).start(name) for name in "ab"]]

    check_replay(parent)
    shared.close()
    assert acts == list("aabb")


# ---- random histories ----


def draw_start(chance):
    pick = chance.choice
    rows = [(pick(["", "", *"xyz"]), b"", b"", pick("aab")) for _ in range(pick([1, 1, 3]))]
    delay, replace = pick([0, 0, SECOND]), pick([False, True])
    return c.StartRuns(pick("fg"), rows, delay, pick([0, 1]), SECOND, 0, replace)


def describe_lines(store):
    return {
        (function, key): (line.holder, line.queued.ranks, line.not_begun.ranks)
        for function, index in store.by_function.items()
        for key, line in index.lines.items()
    }


def check_turns(before, store):
    """Check the turns against a scan of all runs. `before` has the runs before the last command."""
    lines, rebuilt = defaultdict(list), RunStore()
    for run in store.runs.values():
        rebuilt.put(run)
        if run.key and not run.has_ended:
            lines[run.function, run.key].append(run)
    assert describe_lines(store) == describe_lines(rebuilt)
    assert store.timers.ranks.items() >= rebuilt.timers.ranks.items()
    for runs in lines.values():
        holders = [run for run in runs if run.has_turn]
        queued = [run.number for run in runs if run.is_queued]
        assert len(holders) == 1 or not (holders or queued)
        assert all(run.has_turn or run.is_queued or (run.due and not run.began) for run in runs)
        for run in runs:
            old = before.get(run.number)
            if old and old.has_turn and old.began and not old.has_ended and old.state != "failed":
                assert run.has_turn
            if run.has_turn and old and old.is_queued:
                assert all(n > run.number for n in queued if n in before and before[n].is_queued)


@pytest.mark.parametrize("seed", range(int(os.environ.get("RAFT_TEST_SEEDS", "4"))))
def test_runs_take_turns_in_random_histories_also_on_a_server_that_restores(seed, machine):
    chance, store, reached = random.Random(seed), machine.table.runs.store, Counter()
    other = restored(machine.table)
    for _ in range(600):
        before = dict(store.runs)
        command = draw_command(chance, list(before.values())[-12:], machine.now)
        if isinstance(command, c.StartRun) and chance.random() < 0.8:
            command = draw_start(chance)
        result = machine.send(command, after=chance.choice([0, 0, 0.5, 1]))
        assert other.apply(machine.log) == result, command
        check_invariants(store)
        check_turns(before, store)
        reached["turns"] += any(
            it.is_queued and store.runs[n].has_turn for n, it in before.items() if n in store.runs
        )
        if chance.random() < 0.1:
            assert packed(other) == packed(machine.table)
            other = restored(other)

    assert reached["turns"]
