"""A worker sends the steps and reports of all its threads, and claims runs, in one command."""

import threading
from collections import Counter

import pytest

from raft.errors import ResultTimeoutError
from raft.shared import RunFailedError, Shared, SharedMachine, step
from raft.shared.fsm import commands as c
from raft.shared.fsm.run_store import RunRecord
from raft.shared.fsm.work_exchange import ExchangeWork
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until
from tests.integration.shared.tables import MOSTS, SECOND, TTL, MachineV4

TIMEOUT = 20.0  # seconds
THREADS = 4

# ---- the command ----


@pytest.fixture
def machine():
    machine = MachineV4()
    machine.do("work", -1, "me", MOSTS, TTL, 0, [])
    return machine


def claim(machine, most, reports=()):
    _, rows, is_ready = machine.send(ExchangeWork(-1, [], list(reports), most))
    return [RunRecord(*row) for row in rows], is_ready


def record(run):
    return c.RecordStep(run.number, run.version, 0, "charge", b"v")


def done(run):
    return c.ReportRun(run.number, run.version, "done", SECOND, 1, "", "", b"r", "")


def test_one_command_records_reports_and_claims(machine):
    numbers = [machine.start() for _ in range(5)]
    (first, second, third), is_ready = claim(machine, 3)
    assert is_ready
    machine.stop(third.number)

    steps = [record(first), record(third)]
    are_owners, rows, is_ready = machine.send(ExchangeWork(-1, steps, [done(second)], 8))

    assert (are_owners, [row[0] for row in rows], is_ready) == ([True, False], numbers[3:], False)
    assert machine.steps(first) == machine.steps(third) == ["charge"]
    assert machine.run(second.number).state == "done"


def test_a_limit_of_concurrency_holds_within_one_command(machine):
    for _ in range(3):
        machine.start("f")
    (run,), is_ready = claim(machine, 8)
    assert not is_ready
    assert len(claim(machine, 8, [done(run)])[0]) == 1


def test_a_worker_leaves_runs_for_the_others(machine):
    for number in (-2, -3):
        machine.do("work", number, "other", MOSTS, TTL, 0, [])
    for _ in range(6):
        machine.start()
    assert len(claim(machine, 8)[0]) == 2


def test_the_response_has_a_limited_size(machine):
    for _ in range(40):
        machine.do("start", "g", "", b"", bytes(64 << 10), 0, 0, 0, 0)
    runs, is_ready = claim(machine, 40)
    assert (len(runs), is_ready) == (16, True)


@pytest.mark.parametrize("fields", [{"state": "lost"}, {"delay": None}, {"result": "text"}])
def test_one_malformed_report_refuses_the_whole_command(machine, fields):
    machine.start()
    (run,), _ = claim(machine, 1)
    with pytest.raises(ValueError, match=r"no report|not those"):
        machine.send(ExchangeWork(-1, [record(run)], [done(run)._replace(**fields)], 1))
    assert machine.run(run.number) == run


def test_a_worker_that_is_not_registered_is_told_so(machine):
    machine.start()
    assert machine.send(ExchangeWork(-2, [], [], 1)) == [[], False, False]


# ---- the worker ----


def spy_on_commands(monkeypatch, shared, after=lambda _: None):
    sent, apply = [], shared._parts.apply_run_command

    def spy(command, **options):
        sent.append(command)
        result = apply(command, **options)
        after(command)
        return result

    monkeypatch.setattr(type(shared._parts), "apply_run_command", staticmethod(spy))
    return sent


def execute_together(shared):
    """Execute runs whose steps meet at a barrier, and check that each step acts once."""
    barrier, acts = threading.Barrier(THREADS, timeout=TIMEOUT), Counter()

    def act(number, place):
        acts[number, place] += 1
        barrier.wait()
        return number

    @shared.durable(tries=1)
    def function(number):
        return sum(step(act, number, place) for place in range(5))

    runs = [function.start(number) for number in range(THREADS)]
    with shared.work(THREADS):
        assert [run.result(TIMEOUT) for run in runs] == [5 * each for each in range(THREADS)]
    assert list(acts.values()) == [1] * 5 * THREADS


@pytest.fixture
def shared():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        shared = Shared(cluster.leader().node, timeout=TIMEOUT)
        yield shared
        shared.close()


def test_the_steps_of_several_runs_share_commands(monkeypatch, shared):
    sent = spy_on_commands(monkeypatch, shared)
    execute_together(shared)
    sizes = [len(each.steps) for each in sent if isinstance(each, ExchangeWork)]
    assert max(sizes) > 1


def test_steps_are_recorded_once_if_the_response_to_their_command_is_lost(monkeypatch, shared):
    def lose(command):
        if isinstance(command, ExchangeWork) and command.steps:
            raise ResultTimeoutError("lost")

    sent = spy_on_commands(monkeypatch, shared, lose)
    execute_together(shared)
    assert any(isinstance(each, c.RecordStep) for each in sent)


def test_a_worker_claims_no_more_runs_than_it_has_threads(shared):
    release = threading.Event()
    function = shared.durable(lambda: release.wait(TIMEOUT), name="blocked")
    runs = function.start_many([()] * 3 * THREADS)
    with shared.work(THREADS):
        until(lambda: len(shared.runs("blocked", state="running")) == THREADS)
        assert runs[0].cancel()
        assert len(shared.runs("blocked", state="ready")) == 2 * THREADS
        release.set()
        assert all(run.result(TIMEOUT) for run in runs[1:])
    with pytest.raises(RunFailedError):
        runs[0].result(TIMEOUT)


def test_a_run_whose_record_cannot_be_read_does_not_stop_the_worker(shared, caplog):
    function = shared.durable(abs)
    unreadable, other = function.start_many([(-1,), (-2,)])
    assert shared._parts.apply_run_command(c.RewindRun(unreadable.number, 0, b"\xff\xff"))
    with shared.work(THREADS):
        assert other.result(TIMEOUT) == 2
    until(lambda: "worker failed to read a run" in caplog.text)
