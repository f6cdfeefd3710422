"""A back end for Django's task framework (Django 6.0 and later), built on durable functions.

    TASKS = {"default": {"BACKEND": "raft.contrib.django.tasks.RaftBackend"}}

Start workers on any host with `manage.py raft work`.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from traceback import format_exception
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from raft.shared import Function, RunInfo, RunNotFoundError, Shared, StepError
from raft.shared.durable.context import current_context
from raft.shared.durable.execution import Attempt
from raft.shared.durable.handles import describe_run
from raft.shared.fsm.run_store import DONE, FAILED, RUNNING, RunRecord

_TASK_STATUS_BY_RUN_STATE = {
    DONE: TaskResultStatus.SUCCESSFUL,
    FAILED: TaskResultStatus.FAILED,
    RUNNING: TaskResultStatus.RUNNING,
}
_ALLOWED_OPTIONS = {"tries", "pause", "most", "keep"}

# Caches the `Shared` connection and each queue's durable function, keyed by the back end's
# settings.
_backend_cache: dict[str, tuple[Shared, dict[str, Function[..., Any]]]] = {}
_backend_cache_lock = threading.Lock()


class RaftBackend(BaseTaskBackend):
    """A Django task back end that runs each task queue as a durable function.

    The OPTIONS `tries`, `pause`, `most` and `keep` are passed on to `Shared.durable`.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        options = {name.lower(): value for name, value in self.options.items()}
        if unknown := options.keys() - _ALLOWED_OPTIONS:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}] has unknown OPTIONS {sorted(unknown)}:"
                f" the valid options are {sorted(_ALLOWED_OPTIONS)}"
            )
        if not self.queues:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]: QUEUES is empty. List every queue that workers should serve"
            )
        address = getattr(settings, "RAFT_SOCKET", None)
        key = repr((alias, address, sorted(self.queues), options))
        with _backend_cache_lock:  # Django creates one back end instance per thread
            if key not in _backend_cache:
                shared, owner = Shared(address), "" if alias == "default" else f"{alias}/"
                make = partial(shared.durable, _execute_task, **options)
                _backend_cache[key] = (
                    shared,
                    {q: make(name=f"django {owner}{q}") for q in self.queues},
                )
        self._shared, self._functions = _backend_cache[key]

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Enqueue a task for a worker to run. Blocks until the cluster has committed the task."""
        self.validate_task(task)
        delay = (
            task.run_after.timestamp() - datetime.now(UTC).timestamp() if task.run_after else 0.0
        )
        function = self._functions[task.queue_name]
        call = [task.module_path, normalize_json(list(args)), normalize_json(kwargs)]
        call += [self.alias, task.queue_name]
        run = function.using(delay=max(0.0, delay), priority=int(task.priority)).start(*call)
        record = RunRecord(run.number, function.name, "", b"", task.priority, 0, version=run.number)
        result = _to_task_result(replace(describe_run(record), args=call), task)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return a task's current status and result, or raise `TaskResultDoesNotExist`."""
        try:
            run = self._shared.run(result_id).look()  # type: ignore[arg-type]  # accepts a str
        except RunNotFoundError:
            raise TaskResultDoesNotExist(result_id) from None
        if run.function not in [each.name for each in self._functions.values()]:
            raise TaskResultDoesNotExist(result_id)
        return _to_task_result(run, _import_task(run))


def _import_task(run: RunInfo) -> Task:
    """Import and return the Django task that a run refers to.

    Raise `StepError` if the imported object is not a `Task`, so that a log entry cannot make a
    worker call an arbitrary function.
    """
    path, _, _, alias, queue = run.args
    task = import_string(path)
    if not isinstance(task, Task):
        raise StepError(f"{path} is not a task: mark it with @task")
    return task.using(priority=run.priority, queue_name=queue, backend=alias)


def _to_task_result(run: RunInfo, task: Task) -> TaskResult:
    _, args, kwargs, alias, _ = run.args
    is_error = isinstance(run.result, BaseException)
    result = TaskResult(
        task=task,
        id=str(run.number),
        status=_TASK_STATUS_BY_RUN_STATE.get(run.state, TaskResultStatus.READY),
        enqueued_at=run.started,
        started_at=run.began,
        last_attempted_at=run.taken,
        finished_at=run.since if run.state in (DONE, FAILED) else None,
        args=args,
        kwargs=kwargs,
        backend=alias,
        errors=[_to_task_error(run.result, run.error.partition("\n")[2])] if is_error else [],
        worker_ids=[run.worker] * max(run.tries, run.began is not None),
    )
    object.__setattr__(result, "_return_value", None if is_error else run.result)
    return result


def _to_task_error(error: BaseException, traceback: str) -> TaskError:
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    return TaskError(exception_class_path=path, traceback=traceback)


def _execute_task(
    path: str, args: list[Any], kwargs: dict[str, Any], alias: str, queue: str
) -> Any:
    """Execute a Django task on a worker thread, and send its started and finished signals."""
    attempt = current_context.get()
    assert isinstance(attempt, Attempt), (path, queue)
    run = describe_run(attempt.run)
    try:
        task = _import_task(run)
    except ImportError as error:  # leave the run for a worker whose newer code may define the task
        attempt.report_mismatch(f"this worker cannot import the task: {error}")
    sender, result = type(task_backends[alias]), _to_task_result(run, task)
    task_started.send(sender, task_result=result)

    def finish(state: str, value: Any, error: str = "") -> None:
        ended = replace(run, state=state, since=datetime.now(UTC), result=value, error=error)
        task_finished.send_robust(sender, task_result=_to_task_result(ended, task))

    try:
        context = [TaskContext(task_result=result)] if task.takes_context else []
        value = normalize_json(task.call(*context, *args, **kwargs))
    except Exception as error:
        if attempt.is_final(error):
            finish(FAILED, error, "\n" + "".join(format_exception(error)))
        raise
    finish(DONE, value)
    return value
