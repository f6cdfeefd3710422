"""DBOS on Postgres. Tasks are workflows without steps, and all workflows go through one queue."""

import os
import signal
import time
from collections.abc import Callable
from typing import Any

from dbos import DBOS, DBOSClient

from benchmarks.tasks.adapters.base import Adapter, count_execution, empty_step
from benchmarks.tasks.settings import CALLERS, STEPS

# In seconds. DBOS polls once a second by default, which would dominate every figure.
_QUEUE_POLL_INTERVAL = 0.1
_QUEUE_POLL_INTERVAL_FOR_LATENCY = 0.01
_RESULT_POLL_INTERVAL = 0.002


class Dbos(Adapter):
    """The producer uses `DBOSClient`, so it executes no workflows itself."""

    @property
    def _url(self) -> str:
        return f"postgresql+psycopg://bench@/postgres?host={self.settings.addresses[0]}"

    def work(self, report_ready: Callable[[], None]) -> None:
        DBOS(
            config={
                "name": "bench",
                "system_database_url": self._url,
                "application_version": "1",
                "executor_id": str(os.getpid()),
                "max_executor_threads": self.settings.threads,
                "enable_otlp": False,
                "log_level": "WARNING",
            }
        )
        early_step, last_step = DBOS.step()(empty_step), DBOS.step()(count_execution)

        def task(number: int) -> int:
            return count_execution(number)

        def function_with_steps(number: int) -> Any:
            for _ in range(STEPS - 1):
                early_step()
            return last_step(number)

        DBOS.workflow(name="tasks")(task)
        DBOS.workflow(name="steps")(function_with_steps)
        DBOS.launch()
        DBOS.register_queue("bench", polling_interval_sec=_QUEUE_POLL_INTERVAL)
        report_ready()
        signal.pause()

    def connect(self) -> None:
        self._client = DBOSClient(
            system_database_url=self._url,
            system_database_pool_size=CALLERS,
            application_name="bench",
        )

    def prepare(self, workload: str) -> None:
        seconds = _QUEUE_POLL_INTERVAL
        if workload == "latency":
            seconds = _QUEUE_POLL_INTERVAL_FOR_LATENCY
        self._client.register_queue(
            "bench", polling_interval_sec=seconds, on_conflict="always_update"
        )
        # The workers read the setting when they poll, and DBOS does not report that they have.
        time.sleep(3 * _QUEUE_POLL_INTERVAL)

    def start(self, workload: str, number: int) -> Any:
        return self._client.enqueue({"queue_name": "bench", "workflow_name": workload}, number)

    def result(self, handle: Any) -> object:
        return handle.get_result(polling_interval_sec=_RESULT_POLL_INTERVAL)


ADAPTER = Dbos
