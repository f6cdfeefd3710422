"""The workloads: start tasks, measure them, and check every result."""

import os
import random
import statistics
import time
from collections.abc import Sequence
from typing import Any

from benchmarks.harness import procfs
from benchmarks.harness.figures import Figures
from benchmarks.harness.processes import BenchmarkError, wait_for
from benchmarks.tasks.adapters.base import Adapter, Handles, executions
from benchmarks.tasks.settings import BATCH_SIZE, CALLERS

# This library keeps a limited number of finished runs, and every result must still be readable.
_MAX_BURST = 9_000
_MIN_SAMPLES = 10
_WARM_UP_SAMPLES = 3


class Producer:
    """Measures one system, whose servers and workers are running."""

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter
        self._seconds = adapter.settings.seconds
        self._roles = adapter.settings.pids | {"producer": [os.getpid()]}
        self._next_number = 0

    def measure(self) -> dict[str, Figures]:
        """Return the figures of each workload that the system supports."""
        self._adapter.connect()
        figures = {}
        for workload in self._adapter.settings.workloads:
            self._adapter.prepare(workload)
            if workload == "latency":
                figures[workload] = self._latency()
            elif workload == "wakeups":
                figures[workload] = self._wakeups(self._adapter)
            else:
                figures[workload] = self._throughput(workload)
        return figures

    def _throughput(self, workload: str) -> Figures:
        """Warm up with growing bursts, each of which estimates the size of the next."""
        count = minimum = BATCH_SIZE if workload == "start_many" else CALLERS
        for share in (0.1, 0.25, 1.0):
            rate = self._burst(workload, count)["rate"]
            count = min(max(minimum, round(rate * share * self._seconds)), _MAX_BURST)
        return self._burst(workload, count)

    def _burst(self, workload: str, count: int) -> Figures:
        numbers = self._take_numbers(count)
        machine_before, before = procfs.machine_cpu_seconds(), procfs.cpu_seconds(self._roles)
        began = time.perf_counter()
        handles = self._start(workload, numbers)
        wait_for(
            lambda: executions().find(b"\0", numbers.start, numbers.stop) < 0, "all tasks", 0.005
        )
        # A task is counted before its result is stored, so the clock also waits for the last ones.
        for number in numbers[-CALLERS:]:
            check_results([number], [self._adapter.result(handles[number])])
        seconds = time.perf_counter() - began
        after, machine_after = procfs.cpu_seconds(self._roles), procfs.machine_cpu_seconds()

        earlier = numbers[:-CALLERS]
        check_results(earlier, self._adapter.results([handles[number] for number in earlier]))
        used = {role: after[role] - before[role] for role in after}
        return {
            "count": count,
            "rate": count / seconds,
            "cpu_ms": 1000 * sum(used.values()) / count,
            **{f"{role}_cpu_ms": 1000 * each / count for role, each in used.items()},
            "other_cores": max(0.0, machine_after - machine_before - sum(used.values())) / seconds,
            "repeated": count - executions()[numbers.start : numbers.stop].count(1),
        }

    def _start(self, workload: str, numbers: range) -> Handles:
        if workload != "start_many":
            return self._adapter.start_concurrently(workload, numbers)
        handles: Handles = {}
        for offset in range(0, len(numbers), BATCH_SIZE):
            batch = numbers[offset : offset + BATCH_SIZE]
            handles.update(zip(batch, self._adapter.start_many(batch), strict=True))
        return handles

    def _latency(self) -> Figures:
        pauses = random.Random(0)
        samples: list[float] = []
        deadline = time.monotonic() + self._seconds
        while len(samples) < _WARM_UP_SAMPLES + _MIN_SAMPLES or time.monotonic() < deadline:
            # A fixed pause could fall into step with a system's polling.
            time.sleep(pauses.uniform(0.03, 0.07))
            (number,) = self._take_numbers(1)
            began = time.perf_counter()
            result = self._adapter.start_and_wait(number)
            samples.append(1000 * (time.perf_counter() - began))
            check_results([number], [result])
        del samples[:_WARM_UP_SAMPLES]
        return {
            "count": len(samples),
            "median_ms": statistics.median(samples),
            "p90_ms": statistics.quantiles(samples, n=10, method="inclusive")[-1],
        }

    def _wakeups(self, ours: Any) -> Figures:
        """Count thread wake-ups for sequential writes, each of which is a round of replication."""
        values = ours.shared.dict("bench")
        for _ in range(_WARM_UP_SAMPLES):
            values.set("key", 0)
        pids = [pid for each in self._roles.values() for pid in each]
        before = procfs.voluntary_switches(pids)
        count, began = 0, time.perf_counter()
        while (seconds := time.perf_counter() - began) < self._seconds or count < _MIN_SAMPLES:
            count += 1
            values.set("key", count)
        after = procfs.voluntary_switches(pids)
        check_results([count], [values.get("key")])
        wakeups = sum(switches - before.get(thread, 0) for thread, switches in after.items())
        return {"count": count, "rate": count / seconds, "wakeups": wakeups / count}

    def _take_numbers(self, count: int) -> range:
        self._next_number += count
        return range(self._next_number - count, self._next_number)


def check_results(numbers: Sequence[int], results: Sequence[object]) -> None:
    """Raise `BenchmarkError` unless each task has returned its own number."""
    for number, result in zip(numbers, results, strict=True):
        if result != number:
            raise BenchmarkError(f"wrong result: expected {number}, got {result!r}")
