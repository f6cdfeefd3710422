"""What durable functions cost: writes and processor time, also beside many sleeping runs.

    make bench ARGS=--runs

Three hosts on this machine, with default settings and a worker each. Tasks are started while the
workers are paused, so that each report brings the next task; an idle worker needs one more write.
The state machine is then measured alone, with and without sleeping runs in turns.
"""

from __future__ import annotations

import gc
import os
import signal
import statistics
import sys
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

from raft.client import RaftClient
from raft.shared import Shared, step
from raft.shared.table import MARK, RUNS_MARK, Table
from raft.types import Log, LogType
from raft.values import dump_value
from tests.processes.crew import Crew, check, until

TASKS = 1000
SECOND = 10**9
shared = Shared()


def task(steps: int) -> None:
    """Do so many steps."""
    for _ in range(steps):
        step(int)


shared.durable(task)


def _seconds(crew: Crew) -> float:
    """Return the processor time of all nodes and workers, and of this process."""
    ticks = 0
    for process in [each.process for each in crew.hosts] + [
        each.process for each in crew.processes
    ]:
        with open(f"/proc/{process.pid}/stat") as stat:
            ticks += sum(map(int, stat.read().rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK") + time.process_time()


def on_hosts(crew: Crew) -> list[str]:
    """Print what a task and a step cost the whole cluster."""
    parts, client = crew.shared(), RaftClient(crew.hosts[0].address)
    function = parts.durable(task)
    held = function.start(0)
    crew.add_workers(__spec__.name)
    held.result(30)

    def measure(name: str, count: int, work: Callable[[], object]) -> None:
        before = int(client.stats()["commit_index"]), _seconds(crew), time.monotonic()
        work()
        after = int(client.stats()["commit_index"]), _seconds(crew), time.monotonic()
        writes, busy, took = ((b - a) / count for a, b in zip(before, after, strict=True))
        print(f"{name}: {writes:.2f} writes, {1000 * busy:.2f} ms of CPU, {1 / took:.0f} a second")

    def backlog(steps: int) -> None:
        for worker in crew.processes:
            worker.process.send_signal(signal.SIGSTOP)
        last = [function.start(steps) for _ in range(TASKS)][-1]
        for worker in crew.processes:
            worker.process.send_signal(signal.SIGCONT)
        last.result(60)
        until(lambda: not parts.runs(state="running"))

    measure("a task", TASKS, lambda: backlog(0))
    measure("a function of four steps", TASKS, lambda: backlog(4))
    measure(
        "a task for idle workers, until its result",
        200,
        lambda: [function.start(0).result() for _ in range(200)],
    )
    return []


class Machine:
    """A state machine with sleeping runs of three steps each."""

    def __init__(self, sleepers: int) -> None:
        self.table, self.index = Table(), 0
        self.table.use(3)
        self.do("work", -1, "here", {"task": 0}, 10**6 * SECOND, 0, [])
        for _ in range(sleepers):
            self.run(3, "waiting", "sleep")

    def apply(self, data: bytes) -> Any:
        """Apply a command, a microsecond after the one before."""
        self.index += 1
        stamp = 1_700_000_000 * SECOND + 1000 * self.index
        return self.table.apply(Log(self.index, 1, LogType.COMMAND, data, b"", stamp))

    def do(self, *command: Any) -> Any:
        """Apply a command about runs."""
        return self.apply(RUNS_MARK + dump_value(command))

    def run(self, steps: int = 0, state: str = "done", alarm: str = "") -> None:
        """Take a run from its start to its end, or its sleep."""
        number = self.do("start", "task", "", b"", dump_value([[17, 900], {}]), 0, 0, 0, 0)
        self.do("next", -1, None)
        token = self.table.items.version
        for position in range(steps):
            self.do("note", number, token, position, "charge", b"\x82\x00\x65pi_17")
        self.do("report", number, token, state, 86400 * SECOND, 0, "", alarm, b"", "")

    def write(self) -> None:
        """Set a key."""
        self.apply(MARK + dump_value(["set", "dict/d", {"a": b"\1"}, None, None]))


def beside_sleepers(sleepers: int) -> None:
    """Print what the state machine takes for a task and for a write, as a ratio, too."""
    empty, full = Machine(0), Machine(sleepers)
    gc.collect()
    for name, work in (("a task", Machine.run), ("a write", Machine.write)):
        times: list[list[float]] = [[], []]
        for _ in range(21):
            for machine, some in zip((empty, full), times, strict=True):
                began = time.process_time()
                for _ in range(200):
                    work(machine)
                some.append((time.process_time() - began) / 200)
        ratio = statistics.median(b / a for a, b in zip(*times, strict=True))
        micros = 1e6 * statistics.median(times[1])
        print(
            f"{name} beside {sleepers:,} sleeping runs: {micros:.0f} us, {ratio:.2f} times as long"
        )


def main() -> int:
    """Print all figures."""
    status = check("bench-runs", on_hosts)
    tracemalloc.start()
    kept = Machine(2000)
    print(f"a sleeping run of three steps: {tracemalloc.get_traced_memory()[0] // 2000} bytes")
    tracemalloc.stop()
    del kept
    for sleepers in (10_000, 100_000):
        beside_sleepers(sleepers)
    return status


if __name__ == "__main__":
    sys.exit(main())
