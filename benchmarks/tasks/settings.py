"""The settings and timeouts that the benchmark shares with its workers and producers."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

T = TypeVar("T")

TIMEOUT = 90.0  # seconds
STEPS = 5
CALLERS = 16
BATCH_SIZE = 100  # tasks in one call of `start_many`
MAX_TASKS = 1 << 22  # in one turn

# These files are in the folder of a turn, which is the working directory of all its processes.
EXECUTIONS_FILE = "executions"
FIGURES_FILE = "figures.json"

Figures = dict[str, float]
Round = dict[str, dict[str, Figures]]  # by system, and then by workload


class BenchmarkError(Exception):
    """A system did not start, did not finish in time, or returned a wrong result."""


@dataclass
class Settings:
    """The description of one turn. Workers and the producer get it as a JSON argument."""

    system: str
    workloads: list[str]
    seconds: float
    workers: int
    threads: int
    checkout: str = ""  # empty for a peer
    addresses: list[str] = field(default_factory=list)  # of the servers
    pids: dict[str, list[int]] = field(default_factory=dict)  # by role


def wait_for(find: Callable[[], T | None], what: str, interval: float = 0.05) -> T:
    """Poll `find` and return its first true result. Raise `BenchmarkError` after `TIMEOUT`."""
    deadline = time.monotonic() + TIMEOUT
    while not (found := find()):
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out after {TIMEOUT:g} s while waiting for {what}")
        time.sleep(interval)
    return found
