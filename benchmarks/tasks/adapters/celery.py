"""Celery, with Redis as its broker and result store. A chain of tasks stands for steps."""

import os
from collections.abc import Callable
from typing import Any

import celery
from celery.signals import worker_ready

from benchmarks.harness.processes import TIMEOUT
from benchmarks.tasks.adapters.base import Adapter, count_execution, empty_step
from benchmarks.tasks.settings import CALLERS, STEPS, Settings


class Celery(Adapter):
    """Tasks are acknowledged after they have executed, so a worker's crash loses none."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        url = f"redis+socket://{settings.addresses[0]}"
        self._app = celery.Celery("bench", broker=url, backend=url)
        self._app.conf.task_acks_late = True
        self._app.conf.worker_prefetch_multiplier = 64
        self._app.conf.worker_disable_rate_limits = True
        self._app.conf.broker_pool_limit = CALLERS
        self._task = self._app.task(count_execution, name="task")
        self._step = self._app.task(empty_step, name="step")

    def work(self, report_ready: Callable[[], None]) -> None:
        worker_ready.connect(lambda **_: report_ready(), weak=False)
        options = "--pool=solo --concurrency=1 --loglevel=ERROR"
        options += " --without-gossip --without-mingle --without-heartbeat"
        self._app.worker_main(["worker", f"--hostname={os.getpid()}@bench", *options.split()])

    def start(self, workload: str, number: int) -> Any:
        # Keep only the id, as a view would: a live `AsyncResult` holds a Redis subscription.
        if workload == "steps":
            steps = [self._step.si() for _ in range(STEPS - 1)]
            return celery.chain(*steps, self._task.si(number)).delay().id
        return self._task.delay(number).id

    def result(self, handle: Any) -> object:
        return self._app.AsyncResult(handle).get(TIMEOUT)

    def start_and_wait(self, number: int) -> object:
        return self._task.delay(number).get(TIMEOUT)


ADAPTER = Celery
