"""Test what a worker's process gives to steps, and how it treats runs after crashes."""

import asyncio
import multiprocessing
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps

import pytest

from raft.errors import InvalidConfigError, OperationIDError
from raft.shared import RunFailedError, Shared, SharedMachine, StepError, receive, sleep, step
from raft.shared.durable import blocking
from raft.shared.durable.context import current_context
from raft.shared.durable.task_starts import TaskStarts, task_starts
from raft.shared.durable.worker import workers
from raft.shared.fsm.commands import ClaimRun, RemoveWorker, RenewWorker
from raft.shared.fsm.run_store import RunRecord
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until

pytestmark = pytest.mark.slow

TIMEOUT = 20.0  # seconds


@pytest.fixture
def shared():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        shared = Shared(cluster.leader().node, timeout=TIMEOUT)
        yield shared
        shared.close()


def finish(shared, function, *args, threads=1):
    with shared.work(threads):
        return function.start(*args).result(TIMEOUT)


def cause_of(run):
    with pytest.raises(RunFailedError) as caught:
        run.result(TIMEOUT)
    return caught.value.__cause__


# ---- an ordinary process ----


def test_a_context_variable_does_not_reach_the_next_run(shared):
    tenant = ContextVar("tenant", default="nobody")

    @shared.durable
    def serve(name):
        before = tenant.get()
        tenant.set(name)
        return [before, step(tenant.get)]

    with shared.work(1):
        results = [serve.start(name).result(TIMEOUT) for name in "ab"]

    assert results == [["nobody", "a"], ["nobody", "b"]]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_of_a_step_has_the_default_sigterm_handler(shared):
    def check():
        sys.exit(signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL)

    @shared.durable
    def fork():
        child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
        child.start()
        child.join(TIMEOUT)
        return child.exitcode

    assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    assert finish(shared, fork) == 0


def worker_threads():
    names = [each.name.removeprefix("raft-worker-") for each in threading.enumerate()]
    return sum(name == "spare" or name.isdecimal() for name in names)


@pytest.mark.parametrize("how", ["blocking", "to_thread", "aio"])
def test_steps_that_wait_for_runs_leave_threads_for_those_runs(shared, how):
    @shared.durable
    def double(number):
        return 2 * number

    def ask(number):
        return double.start(number).result(TIMEOUT)

    async def ask_in_thread(number):
        return await asyncio.to_thread(ask, number)

    async def ask_aio(number):
        return await shared.aio.result(await asyncio.to_thread(double.start, number), TIMEOUT)

    @shared.durable(tries=1)
    def parent(number):
        return step({"blocking": ask, "to_thread": ask_in_thread, "aio": ask_aio}[how], number)

    runs = [parent.start(number) for number in range(4)]
    with shared.work(1):
        assert [run.result(TIMEOUT) for run in runs] == [0, 2, 4, 6]
        # A surplus thread that is polling for a run ends when the poll does.
        until(lambda: double.start(0).result(TIMEOUT) == 0 and worker_threads() == 1)


def test_a_process_that_is_only_a_worker_also_notices_waits_in_a_thread_pool(shared):
    @shared.durable
    def double(number):
        return 2 * number

    def ask_all():
        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(lambda each: double.start(each).result(TIMEOUT), [1, 2]))

    @shared.durable(tries=1)
    def parent():
        return step(ask_all)

    runs = [parent.start() for _ in range(3)]
    try:
        with workers.Worker(shared._parts, 1, is_whole_process=True):
            until(lambda: all(run.look().state == "done" for run in runs))
    finally:
        blocking.process_wait_handlers.clear()

    assert [run.result() for run in runs] == [[2, 4]] * 3


def test_a_step_is_refused_when_no_spare_thread_is_left(shared, monkeypatch):
    monkeypatch.setattr(workers, "_MAX_SPARE_THREADS", 0)

    @shared.durable
    def child():
        pass

    def ask():
        child.start().result(TIMEOUT)

    @shared.durable
    def parent():
        step(ask)

    with shared.work(1):
        error = cause_of(parent.start())

    assert isinstance(error, StepError)
    assert "in the durable function itself" in str(error)


# ---- crashes ----


def test_a_worker_that_has_missed_its_heartbeats_names_the_gil(shared, monkeypatch, caplog):
    shared.durable(worker_threads)
    worker = shared.work(1)
    worker.stop()
    monkeypatch.setattr(workers, "_WORKER_LEASE_TTL", -1.0)  # any pause exceeds it

    worker._wait_for_next_heartbeat()

    assert "interpreter lock (GIL)" in caplog.text


def crash(shared, function, runs, times):
    """Let `times` workers claim the ready runs of a function, and die."""
    for _ in range(times):
        shared._parts.apply_run_command(RenewWorker(-1, "", {function.name: 0}, 10**11, 0, []))
        for _ in range(runs):
            shared._parts.apply_run_command(ClaimRun(-1, None))
        shared._parts.apply_run_command(RemoveWorker(-1))


@pytest.fixture
def quick_suspects(monkeypatch):
    monkeypatch.setattr(workers, "_GIVE_BACK_DELAYS", (0.02, 0.02))
    monkeypatch.setattr(workers, "_SUSPECT_DELAY", 0.0)


@pytest.mark.usefixtures("quick_suspects")
@pytest.mark.parametrize(("tries", "crashes"), [(5, 2), (2, 1)])
def test_suspects_execute_one_at_a_time_and_keep_their_tries(shared, tries, crashes):
    proceed, executing, seen = threading.Event(), [], []

    def work():
        executing.append(None)
        seen.append(len(executing))
        proceed.wait(TIMEOUT)
        executing.pop()

    @shared.durable(tries=tries)
    def job():
        work()
        return current_context.get().tries

    def offers(run):
        return record_of(shared, run).offers

    runs = [job.start() for _ in range(3)]
    crash(shared, job, 3, crashes)
    with shared.work(3):
        until(lambda: sum(offers(run) > tries + 1 for run in runs) == 2)
        proceed.set()
        assert [run.result(TIMEOUT) for run in runs] == [crashes + 1] * 3

    assert seen == [1, 1, 1]


def record_of(shared, run):
    return RunRecord(*shared._parts.query_runs("run", run.number))


@pytest.mark.usefixtures("quick_suspects")
@pytest.mark.parametrize("case", ["one crash", "a recorded step", "errors"])
def test_runs_that_are_no_suspects_execute_together(shared, case):
    barrier = threading.Barrier(3, timeout=TIMEOUT)

    def meet():
        if case == "errors" and current_tries.get() < 4:
            raise ConnectionError
        return barrier.wait()

    current_tries = ContextVar("tries")

    @shared.durable(tries=4, pause=0)
    def job():
        current_tries.set(current_context.get().tries)
        if case == "a recorded step":
            step(int)
        return step(meet)

    runs = [job.start() for _ in range(3)]
    crash(shared, job, 3, {"one crash": 1, "a recorded step": 2, "errors": 0}[case])
    with shared.work(3):
        assert sorted(run.result(TIMEOUT) for run in runs) == [0, 1, 2]


# ---- start ----


def test_waiting_for_a_run_that_a_pool_has_started_is_refused(shared):
    @shared.durable
    def child(number):
        return number

    @shared.durable
    def parent():
        with ThreadPoolExecutor(2) as pool:
            runs = list(pool.map(child.start, range(2)))
        with suppress(Exception):
            return [run.result() for run in runs]

    with shared.work(2):
        error = cause_of(parent.start())

    assert "started by another thread" in str(error)
    assert len(shared.runs("child")) == 2


def test_a_function_may_wait_for_a_run_that_another_thread_started_earlier(shared):
    @shared.durable
    def child():
        return 7

    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(child.start).result()

    @shared.durable
    def parent():
        return run.result()

    assert finish(shared, parent) == 7


def test_starting_the_id_of_a_cancelled_run_logs_a_warning(shared, caplog):
    @shared.durable
    def job():
        pass

    run = job.using(id="a").start()
    job.using(id="a").start()
    assert "executes nothing" not in caplog.text
    run.cancel()

    assert job.using(id="a").start().number == run.number
    assert "executes nothing" in caplog.text


class Mailer:
    def __init__(self, region):
        self.region = region
        self._lock = threading.Lock()

    def send(self):
        return self.region


def closure_over(value):
    def job():
        return value

    return job


def unnamed(function):
    def wrapper():
        return function()

    return wrapper


def named(function, option):
    @wraps(function)
    def wrapper():
        return function(), option

    return wrapper


def imported_again():
    names = {"unnamed": unnamed}
    exec("def job(state=object()): pass\njob = unnamed(job)", names)
    return names["job"]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (unnamed(worker_threads), unnamed(imported_again)),
        (unnamed(lambda: 1), unnamed(lambda: 2)),
        (Mailer("eu").send, Mailer("us").send),
        (closure_over("eu"), closure_over("us")),
        (closure_over({"a": 1}), closure_over({"a": 1, "b": 2})),
        (closure_over(Mailer("eu")), closure_over(Mailer("us"))),
        (named(worker_threads, 1), named(worker_threads, 2)),
    ],
)
@pytest.mark.parametrize("has_own_connection", [False, True])
def test_start_refuses_a_function_that_another_has_replaced(
    shared, first, second, has_own_connection
):
    other = Shared(shared._parts.node) if has_own_connection else shared
    replaced, current = shared.durable(first), other.durable(second)

    with pytest.raises(InvalidConfigError, match="would execute the other one"):
        replaced.start()
    assert current.start().look().state == "ready"


@pytest.mark.parametrize(
    "define",
    [
        imported_again,
        lambda: closure_over("eu"),
        lambda: closure_over(Mailer("eu")),
        lambda: named(worker_threads, 1),
    ],
)
def test_start_accepts_a_function_that_was_defined_twice(shared, define):
    first, _ = shared.durable(define()), shared.durable(define())

    assert first.start().look().state == "ready"


# ---- the starts of a Django task ----


def begin_task():
    task_starts.set(TaskStarts(current_context.get()))


def collect():
    return list(iter(lambda: receive("row"), "end"))


def messages_of(shared, receiver):
    receiver.send("row", "end")
    with shared.work(1):
        return receiver.result(TIMEOUT)


def test_a_retry_of_a_plain_task_sends_new_messages_and_starts_new_children(shared):
    batches = [["a", "b"], ["b", "c"]]

    @shared.durable
    def child(name):
        pass

    receiver = shared.durable(collect).start()

    @shared.durable(pause=0)
    def task():
        begin_task()
        for name in batches.pop(0):
            receiver.send("row", name)
            child.start(name)
        if batches:
            raise ConnectionError

    finish(shared, task)

    assert messages_of(shared, receiver) == ["a", "b", "c"]
    assert sorted(run.look().args[0] for run in shared.runs("child")) == ["a", "b", "c"]


def test_a_replay_of_a_task_does_not_send_its_messages_again(shared):
    receiver, executions = shared.durable(collect).start(), []

    @shared.durable
    def task():
        begin_task()
        executions.append(receiver.send("row", len(executions)))
        sleep(0.01)

    finish(shared, task)

    assert executions == [True, True]
    assert messages_of(shared, receiver) == [0]


@pytest.mark.parametrize("has_step", [False, True])
def test_only_a_plain_task_warns_that_result_replays_it(shared, caplog, has_step):
    @shared.durable
    def child():
        pass

    @shared.durable
    def task():
        begin_task()
        if has_step:
            step(int)
        child.start().result()

    finish(shared, task)

    assert caplog.text.count("result() is a wait") == (not has_step)


def test_a_retry_of_a_plain_task_starts_only_new_children(shared):
    batches = [["a", "b"], ["b", "b", "c"]]

    @shared.durable
    def child(name):
        pass

    @shared.durable(pause=0)
    def task():
        begin_task()
        for name in batches.pop(0):
            child.start(name)
        if batches:
            raise ConnectionError

    finish(shared, task)

    assert sorted(run.look().args[0] for run in shared.runs("child")) == ["a", "b", "b", "c"]
    assert shared.runs("task")[0].look().steps == []


def test_the_first_wait_of_a_task_records_its_starts_and_their_errors(shared):
    clock = iter(range(100))

    @shared.durable
    def child(time):
        return time

    @shared.durable
    def task():
        begin_task()
        try:
            child.using(id="taken").start("second")
        except OperationIDError:
            run = child.start(next(clock))
        sleep(0.001)
        return [run.result(), child.start(7).result()]

    child.using(id="taken").start("first")

    assert finish(shared, task) == [0, 7]
    assert len(shared.runs("child")) == 3
