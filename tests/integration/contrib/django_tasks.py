"""Test our task backend against the contract of Django's `BaseTaskBackend`.

    python -m tests.integration.contrib.suites django-tasks

The tests need a node at RAFT_SOCKET. `manage.py raft work` runs in a separate process.
"""

# ruff: noqa: PT027 - unittest runs these tests
import asyncio
import os
import subprocess
import sys
import time
import unittest
from datetime import timedelta

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.management import execute_from_command_line
from django.dispatch import receiver
from django.tasks import TaskResultStatus, default_task_backend, task
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone

from raft.shared import Shared, StepError, sleep, step

BACKEND = "raft.contrib.django.tasks.RaftBackend"
settings.configure(
    INSTALLED_APPS=["raft.contrib.django"],
    RAFT_SOCKET=os.environ["RAFT_SOCKET"],
    TASKS={
        "default": {
            "BACKEND": BACKEND,
            "QUEUES": ["default", "mail"],
            "OPTIONS": {"TRIES": 3, "PAUSE": 0.01, "MOST": 1},
        }
    },
)
django.setup()
shared = Shared(settings.RAFT_SOCKET)


@task
def add(one, other=0):
    return (one + other, time.time())


@task(queue_name="mail")
async def send(to):
    await asyncio.sleep(0)
    return to


@task(takes_context=True)
def flaky(context, attempts):
    if context.attempt < attempts:
        raise KeyError(context.task_result.id)
    return context.attempt


def count_execution(name, key):
    """Count outside a step, where a worker does not allow `SharedDict.count` before a wait."""
    counts = shared.dict(name)
    counts.set(key, count := counts.get(key, 0) + 1)
    return count


@task(takes_context=True)
def fail_then_sleep(context):
    if count_execution("tries before a sleep", context.task_result.id) == 1:
        raise KeyError
    sleep(0.01)
    return context.attempt


@task
def slow():
    first = step(time.time)
    sleep(0.2)
    return step(time.time) - first


@task
def hold():
    with shared.lock("hold"):
        pass


@task
def fan_out(count):
    later = add.using(run_after=timezone.now() + timedelta(hours=1))
    return len({later.enqueue(each).id for each in range(count)})


@task(takes_context=True)
def enqueue_pending(context):
    """Find other rows at each try, like a task whose children change its query."""
    rows = ["a", "b", "b"] if context.attempt == 1 else ["b", "b", "b", "c"]
    ids = [send.enqueue(each).id for each in rows]
    shared.dict("children").set(str(context.attempt), ids)
    if context.attempt == 1:
        raise ConnectionError


@task
def enqueue_and_sleep():
    child = add.enqueue(time.time()).id
    count_execution("replayed children", child)
    sleep(0.01)
    return child


@task
def enqueue_and_clean_up():
    child = add.enqueue(time.time()).id
    try:
        try:
            step(int, "no number")
        finally:
            step(time.time)
    except ValueError:
        return child


async def fetch():
    return 7


@task
async def use_async_step():
    return [step(fetch), await sync_to_async(step)(fetch)]


@task
def end_badly(how):
    if how == "exit":
        sys.exit(3)
    return {"large": "x" * 70_000, "object": object()}[how]


@task(takes_context=True)
def cancel_itself(context):
    shared.run(context.task_result.id).cancel()


def signals_of(result):
    return shared.dict(f"signals {result.id}").items()


def note(signal, task_result, **_):
    """Keep the signals of both processes."""
    if signal is not task_enqueued or task_result.status == TaskResultStatus.READY:
        name = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}[
            signal
        ]
        shared.dict(f"signals {task_result.id}").count(f"{name} {task_result.status}")


for each in (task_enqueued, task_started, task_finished):
    each.connect(note)


@receiver(task_finished)
def note_exception(task_result, **_):
    shared.dict("exceptions").set(task_result.id, type(sys.exception()).__name__)


def ended(result):
    until = time.monotonic() + 30
    while not result.is_finished and time.monotonic() < until:
        time.sleep(0.01)
        result.refresh()
    return result


class Tests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        worker = subprocess.Popen([sys.executable, "-m", __spec__.name, "raft", "work"])
        cls.addClassCleanup(worker.wait)
        cls.addClassCleanup(worker.terminate)

    def test_all_four_abilities_are_said(self):
        for name in ("defer", "async_task", "get_result", "priority"):
            assert getattr(default_task_backend, f"supports_{name}")

    def test_a_task_has_its_result_and_its_times(self):
        result = add.enqueue(1, other=2)
        assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
        assert (result.args, result.kwargs, result.backend) == ([1], {"other": 2}, "default")

        ended(result)

        assert (result.status, result.return_value[0], result.attempts) == ("SUCCESSFUL", 3, 1)
        assert (
            result.enqueued_at < result.started_at == result.last_attempted_at < result.finished_at
        )
        assert add.get_result(result.id).return_value == result.return_value
        assert shared.dict(f"signals {result.id}").items() == {
            "enqueued READY": 1,
            "started RUNNING": 1,
            "finished SUCCESSFUL": 1,
        }

    def test_a_task_is_tried_again_and_knows_its_attempt(self):
        result = ended(flaky.enqueue(3))

        assert result.return_value == 3
        assert [each.exception_class for each in result.errors] == [KeyError] * 2

    def test_a_wait_keeps_the_number_of_the_attempt(self):
        result = ended(fail_then_sleep.enqueue())

        assert (result.return_value, result.attempts, len(result.errors)) == (2, 2, 1)

    def test_a_task_that_fails_has_its_error(self):
        result = ended(flaky.enqueue(4))

        assert (result.status, result.attempts) == ("FAILED", 3)
        assert [each.exception_class for each in result.errors] == [KeyError] * 3
        assert shared.dict("exceptions").get(result.id) == "KeyError"
        assert "raise KeyError" in result.errors[-1].traceback
        signals = shared.dict(f"signals {result.id}").items()
        assert (signals["started RUNNING"], signals["finished FAILED"]) == (3, 1)

    def test_async_tasks_and_calls(self):
        async def view():
            result = await send.aenqueue("a@b.example")
            await asyncio.to_thread(ended, await send.aget_result(result.id))
            await result.arefresh()
            return result

        result = asyncio.run(view())
        assert (result.return_value, result.task.queue_name) == ("a@b.example", "mail")

    def test_run_after(self):
        moment = timezone.now() + timedelta(seconds=0.5)

        assert ended(add.using(run_after=moment).enqueue(1)).return_value[1] >= moment.timestamp()

    def test_a_result_has_its_run_after(self):
        moment = timezone.now() + timedelta(days=1)

        assert add.get_result(add.using(run_after=moment).enqueue(1).id).task.run_after == moment
        assert add.get_result(add.enqueue(1).id).task.run_after is None

    def test_a_plain_task_may_enqueue_more_tasks_than_a_run_has_steps(self):
        assert ended(fan_out.enqueue(1001)).return_value == 1001

    def test_a_retry_enqueues_only_new_work(self):
        ended(enqueue_pending.enqueue())

        first, second = map(shared.dict("children").get, "12")
        assert first[1:] == second[:2]
        assert len({*first, *second}) == 5
        assert signals_of(send.get_result(first[1]))["enqueued READY"] == 1

    def test_a_replay_neither_enqueues_nor_signals_again(self):
        result = ended(enqueue_and_sleep.enqueue())

        assert shared.dict("replayed children").items() == {result.return_value: 2}
        assert signals_of(result)["started RUNNING"] == 1
        assert signals_of(add.get_result(result.return_value))["enqueued READY"] == 1

    def test_the_replay_for_a_cleanup_step_sends_no_signal_again(self):
        result = ended(enqueue_and_clean_up.enqueue())

        assert signals_of(result)["started RUNNING"] == 1
        assert signals_of(add.get_result(result.return_value))["enqueued READY"] == 1

    def test_an_async_task_may_use_async_steps(self):
        assert ended(use_async_step.enqueue()).return_value == [7, 7]

    def test_task_finished_has_the_stored_status(self):
        for how, error, attempts in [
            ("large", StepError, 1),
            ("object", StepError, 1),
            ("exit", SystemExit, 3),
        ]:
            result = ended(end_badly.enqueue(how))

            assert (result.errors[-1].exception_class, result.attempts) == (error, attempts)
            finished = {name: n for name, n in signals_of(result).items() if "finished" in name}
            assert finished == {"finished FAILED": 1}

    def test_a_task_that_is_cancelled_while_it_runs_finishes_as_failed(self):
        result = ended(cancel_itself.enqueue())
        ended(add.enqueue(1))  # the queue runs one task at a time

        assert signals_of(result) == {
            "enqueued READY": 1,
            "started RUNNING": 1,
            "finished FAILED": 1,
        }

    def test_priority(self):
        with shared.lock("hold"):
            first = hold.using(priority=100).enqueue()
            results = [add.using(priority=each).enqueue(each) for each in (-100, 0, 50)]
        ended(first)

        values = [ended(each).return_value for each in results]
        assert [each[0] for each in sorted(values, key=lambda each: each[1])] == [50, 0, -100]

    def test_steps_and_sleep(self):
        assert ended(slow.enqueue()).return_value >= 0.2

    def test_invalid_use_raises_the_same_errors_as_django(self):
        for unknown in ("1", "x", ""):
            self.assertRaises(TaskResultDoesNotExist, add.get_result, unknown)
        self.assertRaises(TaskResultMismatch, slow.get_result, add.enqueue(1).id)
        self.assertRaises(InvalidTask, add.using, queue_name="other")
        self.assertRaises(TypeError, add.enqueue, object())

    def test_only_a_task_is_called_whatever_the_log_names(self):
        run = default_task_backend._functions["default"].start(
            "os.abort", [], {}, "default", "default"
        )

        with self.assertRaisesRegex(Exception, "os.abort is not a task"):
            run.result(30)


if __name__ == "__main__":
    execute_from_command_line(sys.argv) if sys.argv[1:] else unittest.main()
