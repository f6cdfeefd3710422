"""Procrastinate on Postgres. It has no steps, and stores a job's status but not its result."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

import procrastinate

from benchmarks.harness.processes import wait_for
from benchmarks.tasks.adapters.base import AsyncAdapter, count_execution
from benchmarks.tasks.settings import CALLERS, Settings

_CONCURRENCY = 30
_STATUS_POLL_INTERVAL = 0.001  # seconds


async def _task(number: int) -> None:
    count_execution(number)


class Procrastinate(AsyncAdapter):
    """A handle is the task's number and the id of its job."""

    can_start_many = True

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        logging.getLogger("procrastinate").setLevel(logging.ERROR)
        database = f"host={settings.addresses[0]} user=bench dbname=postgres"
        connector = procrastinate.PsycopgConnector(conninfo=database, min_size=4, max_size=CALLERS)
        self._app = procrastinate.App(connector=connector)
        self._task = self._app.task(name="task")(_task)

    def work(self, report_ready: Callable[[], None]) -> None:
        self.connect()
        if not self.run(self._app.check_connection_async()):
            self.run(self._app.schema_manager.apply_schema_async())
        report_ready()
        self.run(self._app.run_worker_async(concurrency=_CONCURRENCY))

    def connect(self) -> None:
        async def open_pool() -> None:
            await self._app.open_async()

        self.run(open_pool())

    async def start(self, workload: str, number: int) -> Any:
        return number, await self._task.defer_async(number=number)

    def start_many(self, numbers: range) -> Sequence[Any]:
        jobs = self.run(self._task.batch_defer_async(*({"number": each} for each in numbers)))
        return list(zip(numbers, jobs, strict=True))

    def result(self, handle: Any) -> object:
        number, job = handle

        def final_status() -> str | None:
            status = self.run(self._app.job_manager.get_job_status_async(job)).value
            return None if status in ("todo", "doing") else str(status)

        status = wait_for(final_status, f"job {job}", _STATUS_POLL_INTERVAL)
        return number if status == "succeeded" else status


ADAPTER = Procrastinate
