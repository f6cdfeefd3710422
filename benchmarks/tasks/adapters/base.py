"""The interface between the benchmark and a system, and the bodies of the tasks and steps."""

import mmap
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

from benchmarks.tasks.settings import CALLERS, EXECUTIONS_FILE, Settings

Handles = dict[int, Any]  # what the system returned for each started task, by the task's number


@cache
def executions() -> mmap.mmap:
    """Return one counter for each task, in memory that the workers and the producer share.

    The producer thus sees that all tasks have executed without loading the system with queries.
    """
    with open(EXECUTIONS_FILE, "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def count_execution(number: int) -> int:
    """Count an execution and return the task's number. This is a task, or a last step."""
    executions()[number] += 1
    return number


def empty_step() -> int:
    """Do nothing. This is every step but the last."""
    return 0


class Adapter(ABC):
    """A system as its workers and producer use it. The producer's callers are threads."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings

    @abstractmethod
    def work(self, report_ready: Callable[[], None]) -> None:
        """Execute tasks until the process is killed."""

    def connect(self) -> None:  # noqa: B027 - an optional hook
        """Connect the producer."""

    def prepare(self, workload: str) -> None:  # noqa: B027 - an optional hook
        """Apply the settings that depend on the workload."""

    @abstractmethod
    def start(self, workload: str, number: int) -> Any:
        """Start a task, or a function with steps, and return a handle for `result`."""

    @abstractmethod
    def result(self, handle: Any) -> object:
        """Wait for the result of a task."""

    def results(self, handles: Sequence[Any]) -> list[object]:
        return [self.result(handle) for handle in handles]

    def start_many(self, numbers: range) -> Sequence[Any]:
        """Start several tasks with one call. Only this library has that workload."""
        raise NotImplementedError

    def start_concurrently(self, workload: str, numbers: range) -> Handles:
        """Start the tasks from `CALLERS` callers, with one call for each task."""
        handles: Handles = {}
        remaining = iter(numbers)

        def call() -> None:
            for number in remaining:
                handles[number] = self.start(workload, number)

        with ThreadPoolExecutor(CALLERS) as pool:
            for caller in [pool.submit(call) for _ in range(CALLERS)]:
                caller.result()
        return handles

    def start_and_wait(self, number: int) -> object:
        return self.result(self.start("tasks", number))
