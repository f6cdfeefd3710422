"""This library with its default settings."""

import os
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import raft
from benchmarks.harness.processes import TIMEOUT, BenchmarkError, wait_for
from benchmarks.tasks.adapters.base import Adapter, count_execution, empty_step
from benchmarks.tasks.settings import CALLERS, STEPS, Settings
from raft.client import RaftClient
from raft.shared import Shared, step


def function_with_steps(number: int) -> int:
    """Run `STEPS` steps, and return the result of the last."""
    for _ in range(STEPS - 1):
        step(empty_step)
    return step(count_execution, number)


class Ours(Adapter):
    """The producer connects to a follower if there is one, because most hosts are followers."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        if not Path(raft.__file__).is_relative_to(settings.checkout):
            raise BenchmarkError(f"imported {raft.__file__}, which is not in {settings.checkout}")
        self.shared = Shared(timeout=TIMEOUT)  # reads RAFT_SOCKET at its first use
        self._task: Any = self.shared.durable(count_execution)
        self._with_steps = self.shared.durable(function_with_steps)

    def work(self, report_ready: Callable[[], None]) -> None:
        self.shared.work(self.settings.threads)
        report_ready()
        signal.pause()

    def connect(self) -> None:
        self._leader = wait_for(self._find_leader, "a leader")
        followers = [address for address in self.settings.addresses if address != self._leader]
        os.environ["RAFT_SOCKET"] = followers[-1] if followers else self._leader

    def prepare(self, workload: str) -> None:
        if self._find_leader() != self._leader:
            raise BenchmarkError("the leader has changed; measure on a quieter machine")

    def start(self, workload: str, number: int) -> Any:
        return (self._with_steps if workload == "steps" else self._task).start(number)

    def start_many(self, numbers: range) -> Sequence[Any]:
        return list(self._task.start_many([(number,) for number in numbers]))

    def result(self, handle: Any) -> object:
        return handle.result(TIMEOUT)

    def results(self, handles: Sequence[Any]) -> list[object]:
        with ThreadPoolExecutor(CALLERS) as pool:
            return list(pool.map(self.result, handles))

    def _find_leader(self) -> str | None:
        for address in self.settings.addresses:
            try:
                with RaftClient(address) as client:
                    if client.stats()["state"].lower() == "leader":
                        return address
            except raft.RaftError, OSError:
                continue  # the node is still starting
        return None


ADAPTER = Ours
