"""Test `start_many`: its command, its checks, its fallback, and its use in a durable function."""

import io
import threading

import pytest

from raft.consensus.restore import user_restore
from raft.consensus.storage.snapshot_writer import copy_snapshot
from raft.encoding.results import dump_result
from raft.engine.versions.upgrades import Upgrades
from raft.errors import InvalidConfigError, OperationIDError, OutcomeUnknownError
from raft.shared import Shared, SharedFullError, SharedMachine, receive, sleep, step
from raft.shared.durable.context import current_context
from raft.shared.durable.task_starts import TaskStarts, task_starts
from raft.shared.fsm import commands as c
from raft.shared.fsm.machine import SharedFSM
from raft.shared.fsm.run_store import RunRecord
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until
from tests.integration.shared.replay_driver import Driver, record_no_fingerprints
from tests.integration.shared.tables import MachineV4
from tests.integration.shared.versions import TIMEOUT, active_version

pytestmark = pytest.mark.slow

ROW = "", b"", b"", ""


def double(value):
    return 2 * value


class CountingDriver(Driver):
    def __init__(self):
        super().__init__()
        self.writes = []
        self.runs = self.fsm.runs.store.runs
        self.double = self.shared.durable(double)

    def call(self, command, timeout=None):
        if b"\x66starts" in command[:30]:
            self.writes.append(command)
        return super().call(command, timeout)


@pytest.fixture
def driver():
    return CountingDriver()


def calls(count):
    return [(each,) for each in range(count)]


def test_many_runs_share_a_write_and_are_returned_in_order(driver):
    runs = driver.double.using(delay=5, priority=3).start_many(iter(calls(2001)))

    assert len(driver.writes) == 3
    assert [run.number for run in runs] == sorted(driver.runs)
    last = runs[-1].look()
    assert (last.args, last.priority, last.state) == ([2000], 3, "waiting")
    assert driver.double.start(0).number > last.number


def test_large_arguments_are_split_by_size(driver):
    assert len(driver.double.start_many([(bytes(60_000),)] * 20)) == 20
    assert len(driver.writes) == 3


def test_an_empty_list_sends_nothing(driver):
    assert driver.double.start_many([], ids=[]) == []
    assert driver.fsm.keyspace.version == 0


def test_a_retry_with_ids_starts_only_the_missing_runs(driver):
    single = driver.double.using(id=1).start(1)

    runs = driver.double.start_many([(0,), (1,), (0,)], ids=["0", 1, 0])

    assert [run.number for run in runs] == [max(driver.runs), single.number, max(driver.runs)]
    assert len(driver.runs) == 2
    assert driver.double.run(0).number == runs[0].number


def test_the_id_of_a_cancelled_run_logs_a_warning(driver, caplog):
    driver.double.using(id="a").start(1).cancel()
    driver.double.start_many([(2,), (1,)], ids=["b", "a"])
    assert "id='a'" in caplog.text


@pytest.mark.parametrize(
    ("given", "ids", "error", "text"),
    [
        ([(1,), 2], None, TypeError, r"calls\[1\] is 2"),
        ([[1]], None, TypeError, "must be a tuple"),
        ("ab", None, TypeError, "list of tuples"),
        (None, None, TypeError, "list of tuples"),
        ([(1,), (1, 2)], None, TypeError, r"calls\[1\]"),
        ([*calls(1000), (object(),)], None, ValueError, r"calls\[1000\]"),
        (calls(2), "ab", TypeError, "one id for each call"),
        (calls(2), {"a", "b"}, TypeError, "instead of sets"),
        (calls(2), ["a"], InvalidConfigError, "1 ids for 2 calls"),
        (calls(2), ["a", ""], ValueError, "the id of a run"),
        (calls(2), ["a", "a"], OperationIDError, "different arguments"),
        (calls(2), ["a", "used"], OperationIDError, "'used' and other arguments"),
    ],
)
def test_a_bad_list_starts_nothing(driver, given, ids, error, text):
    driver.double.using(id="used").start(7)
    with pytest.raises(error, match=text):
        driver.double.start_many(given, ids)
    assert len(driver.runs) == 1


def test_one_id_for_all_calls_is_refused(driver):
    with pytest.raises(InvalidConfigError, match="an id for each call"):
        driver.double.using(id="a").start_many(calls(2))


@pytest.mark.parametrize(
    ("ids", "error"), [(None, OutcomeUnknownError), (range(2000), SharedFullError)]
)
def test_a_write_that_does_not_fit_starts_none_of_its_runs(driver, monkeypatch, ids, error):
    monkeypatch.setattr("raft.shared.fsm.machine._MAX_STATE_BYTES", 1_800_000)
    with pytest.raises(error, match="the first 1,000 of 2,000 calls"):
        driver.double.start_many(calls(2000), ids)
    assert len(driver.runs) == 1000


@pytest.mark.parametrize("rows", [[ROW, ("b", b"")], [ROW, 5], [ROW] * 1001])
def test_a_malformed_command_changes_nothing(rows):
    machine = MachineV4()
    with pytest.raises(ValueError, match="not those of this command"):
        machine.send(c.StartRuns("g", rows, 0, 0, 0, 0))
    assert not machine.table.runs.store.runs


def test_the_server_refuses_an_id_that_has_two_meanings_in_one_command():
    machine, rows = MachineV4(), [("a", b"1", b"", ""), ("a", b"2", b"", "")]
    assert machine.send(c.StartRuns("g", rows, 0, 0, 0, 0)) == ([], [1])
    assert not machine.table.runs.store.runs


def test_children_are_one_step_and_start_once_although_the_step_was_not_recorded(driver):
    seen = []

    def parent():
        seen.append([run.number for run in driver.double.start_many(calls(3))])
        sleep(1)

    run = driver.start(parent)
    assert [each.name for each in driver.attempt().steps] == ["1 start_many double"]
    run.cancel()
    run.repeat(after=0)

    assert driver.finish().state == "done"
    assert seen == [sorted(driver.runs)[1:]] * 3


def test_other_calls_before_the_step_is_recorded_stop_with_advice(driver):
    order = calls(3)

    def parent():
        driver.double.start_many(order)
        sleep(1)

    run = driver.start(parent)
    driver.attempt()
    run.cancel()
    run.repeat(after=0)
    order.reverse()

    assert "Sort what comes from a set" in driver.finish().error
    assert len(driver.runs) == 4


def test_a_retried_step_starts_nothing_twice_if_it_passes_ids(driver):
    _, fail = driver.steps()

    def fan_out():
        driver.double.start_many(calls(3), ids=range(3))
        fail("after the start", 1)

    assert driver.execute(lambda: step(fan_out)).state == "done"
    assert (len(driver.writes), len(driver.runs)) == (2, 4)


def test_a_retried_task_with_other_calls_starts_only_the_new_ones(driver):
    lists = [[(1,), (2,)], [(2,), (3,)]]

    def task():
        token = task_starts.set(TaskStarts(current_context.get()))
        try:
            driver.double.start_many(lists.pop(0))
            if lists:
                raise ConnectionError
        finally:
            task_starts.reset(token)

    assert driver.execute(task).state == "done"
    assert sorted(run.look().args for run in driver.shared.runs("double")) == [[1], [2], [3]]


def test_a_replay_with_another_number_of_calls_stops_without_fingerprints(driver, monkeypatch):
    record_no_fingerprints(monkeypatch)
    counts = [2, 3]

    def parent():
        driver.double.start_many(calls(counts.pop(0) if len(counts) > 1 else counts[0]))
        sleep(1)

    assert "Get the list of calls from a step" in driver.execute(parent).error
    assert len(driver.runs) == 3


@pytest.mark.parametrize(("make_fsm", "version"), [(SharedMachine, "4")])
def test_workers_execute_the_runs_with_or_without_version_4(make_fsm, version):
    with Cluster(1, make_fsm=make_fsm) as cluster:
        shared = Shared(cluster.leader().node, timeout=TIMEOUT)
        function = shared.durable(double)
        function.start_many(calls(3), ids=range(3))
        runs = function.start_many(calls(5), ids=range(5))
        with shared.work():
            assert [run.result(TIMEOUT) for run in runs] == [0, 2, 4, 6, 8]
        assert len(shared.runs("double")) == 5
        assert active_version(cluster.leader().node) == version
        shared.close()


@pytest.mark.parametrize("is_in_memory", [True, False])
def test_a_restore_allows_for_the_numbers_of_unapplied_runs(monkeypatch, is_in_memory):
    may_apply, tokens, stamps = threading.Event(), [], []
    apply, highest_token = SharedFSM.apply, Upgrades._highest_token

    def apply_late(fsm, log):
        assert may_apply.wait(TIMEOUT)
        return apply(fsm, log)

    def note_token(upgrades, parts, unapplied):
        with monkeypatch.context() as patch:
            patch.setattr(type(upgrades._timers), "now", lambda _: stamps[0])
            if not is_in_memory:
                patch.setattr(type(raft_log), "cached", lambda *_: None)
            tokens.append(highest_token(upgrades, parts, unapplied))
        may_apply.set()
        return tokens[0]

    def start_runs_and_copy(*arguments):
        future = node.apply(c.encode(c.StartRuns("g", [ROW] * 1000, 0, 0, 0, 0)))
        until(lambda: future.index() and raft_log.cached(future.index()))
        stamps.append(raft_log.cached(future.index()).appended_at)
        return copy_snapshot(*arguments)

    with Cluster(1, make_fsm=SharedMachine) as cluster:
        node = cluster.leader().node
        shared, raft_log = Shared(node, timeout=TIMEOUT), node._core.raft_log
        shared._parts.require_version_4()
        meta, reader = node.snapshot().open()
        with reader:
            data = reader.read()
        monkeypatch.setattr(SharedFSM, "apply", apply_late)
        monkeypatch.setattr(Upgrades, "_highest_token", note_token)
        monkeypatch.setattr(user_restore, "copy_snapshot", start_runs_and_copy)

        node.restore(meta, io.BytesIO(data))

        assert tokens[0] >= stamps[0] // 1000 + 999
        assert shared.durable(double).start(1).number > tokens[0]


def test_a_generator_may_reuse_its_list():
    def batches():
        batch = []
        for number in range(2):
            batch.append(number)
            yield (batch,)
            batch.clear()

    runs = CountingDriver().double.start_many(batches())
    assert [run.look().args for run in runs] == [[[0]], [[1]]]


def test_a_replay_with_the_calls_in_another_order_gets_the_run_of_each_call():
    driver, orders, seen = CountingDriver(), ["bcaa", "abca"], []

    def function():
        names = orders.pop()
        runs = driver.double.start_many([(name,) for name in names])
        seen.append("".join(driver.shared.run(run.number).look().args[0] for run in runs))
        assert len({run.number for run in runs}) == 4
        sleep(1)

    assert driver.execute(function).state == "done"
    assert (seen, driver.findings) == (["abca", "bcaa"], [])


@pytest.mark.parametrize("stop_after", [1, 2, 3])
def test_calls_in_another_order_get_their_runs_across_several_writes(monkeypatch, stop_after):
    monkeypatch.setattr("raft.shared.durable.starting.MAX_STARTS", 2)
    driver, order, started = CountingDriver(), list("abcde"), []

    def function():
        started[:] = driver.double.start_many([(name,) for name in order])
        sleep(1)

    driver.start(function)
    driver.attempt(stop_after)
    order[:] = "ecadb"

    assert driver.finish().state == "done"
    assert [run.look().args[0] for run in started] == order
    assert (len(driver.shared.runs("double")), driver.findings) == (5, [])


def test_a_call_with_an_id_gets_its_own_run_although_its_arguments_differ():
    driver, orders = CountingDriver(), ["bca", "abc"]

    def function():
        ids = orders.pop()
        runs = driver.double.start_many([(len(orders),)] * 3, ids=list(ids))
        sleep(1)
        return "".join(driver.shared.run(run.number).look().id for run in runs)

    assert (driver.execute(function).result, driver.kinds()) == ("bca", ["arguments"])


def finish_children(driver):
    while (row := driver._send(c.ClaimRun(-2, None))) is not True:
        child = RunRecord(*row)
        fields = 10**9, 1, "", "", dump_result(1), ""
        driver._send(c.ReportRun(child.number, child.version, "done", *fields))


def start_parent(driver, children):
    def function():
        runs = driver.double.start_many([(1,)] * children)
        sleep(60)  # longer than the children's results are kept
        return sum(run.result() for run in runs), receive("note")

    driver.start(function)
    driver._send(c.RenewWorker(-2, "", {"double": 0}, 10**18, 0, []))
    driver.attempt()
    finish_children(driver)


def test_a_parent_keeps_the_results_of_more_children_than_it_may_have_messages(driver):
    start_parent(driver, 1200)
    assert driver.run.send("note", "hello")
    assert driver.attempt().result == [1200, "hello"]
    store = driver.fsm.runs.store
    assert store.bytes == sum(run.estimated_size() for run in store.runs.values())


def test_a_parent_that_cannot_keep_further_results_logs_a_warning(driver, monkeypatch, caplog):
    monkeypatch.setattr("raft.shared.fsm.run_commands._MAX_SIGNALS", 1100)
    monkeypatch.setattr("raft.shared.durable.handles.MAX_RESULTS", 1100)
    start_parent(driver, 1101)
    assert len(driver.record.answers) == 1100
    driver.attempt()
    assert "each further result costs a replay" in caplog.text
