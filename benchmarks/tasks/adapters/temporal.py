"""Temporal. A task is a standalone activity, and a function with steps is a workflow."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from temporalio import activity, worker, workflow
from temporalio.client import Client
from temporalio.runtime import Runtime, TelemetryConfig

from benchmarks.harness.processes import TIMEOUT
from benchmarks.tasks.adapters.base import AsyncAdapter, count_execution, empty_step
from benchmarks.tasks.settings import STEPS

_LIMITS = {"start_to_close_timeout": timedelta(seconds=TIMEOUT)}


@activity.defn(name="task")
async def _task(number: int) -> int:
    return count_execution(number)


@activity.defn(name="step")
async def _step() -> int:
    return empty_step()


@workflow.defn(name="steps")
class FunctionWithSteps:
    """A workflow whose steps are activities, or local activities."""

    @workflow.run
    async def run(self, number: int, is_local: bool) -> int:
        execute = workflow.execute_local_activity if is_local else workflow.execute_activity
        for _ in range(STEPS - 1):
            await execute("step", **_LIMITS)
        return int(await execute("task", number, **_LIMITS))


class Temporal(AsyncAdapter):
    """The adapter of both `temporal` and `temporal-local`."""

    def work(self, report_ready: Callable[[], None]) -> None:
        async def serve() -> None:
            async with worker.Worker(
                self._client,
                task_queue="bench",
                workflows=[FunctionWithSteps],
                activities=[_task, _step],
                workflow_runner=worker.UnsandboxedWorkflowRunner(),
                workflow_task_poller_behavior=worker.PollerBehaviorAutoscaling(),
                activity_task_poller_behavior=worker.PollerBehaviorAutoscaling(),
            ):
                report_ready()
                await asyncio.Event().wait()

        self.connect()
        self.run(serve())

    def connect(self) -> None:
        runtime = Runtime(
            telemetry=TelemetryConfig(),
            worker_heartbeat_interval=None,
            disable_environment_info=True,
        )
        self._client = self.run(Client.connect(self.settings.addresses[0], runtime=runtime))

    async def start(self, workload: str, number: int) -> Any:
        options = {"id": str(number), "task_queue": "bench"}
        if workload == "steps":
            is_local = self.settings.system == "temporal-local"
            return await self._client.start_workflow("steps", args=[number, is_local], **options)
        return await self._client.start_activity("task", number, **options, **_LIMITS)

    def result(self, handle: Any) -> object:
        return self.run(handle.result())


ADAPTER = Temporal
