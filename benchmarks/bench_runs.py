"""Measure durable functions: runs per second, and the log entries and CPU time of each run.

    make bench ARGS=--runs

Three nodes and three workers run on this machine, with default settings. One thread calls `start()`
through a follower. Each case is timed from the first `start()` until the last run has finished.

The rate depends on whether the workers run during the calls. Running workers take each run as it
arrives, which needs extra rounds of replication. Paused workers resume with a backlog, so the
command that reports one run also takes the next.

The state machine is then measured alone, without a cluster, with and without sleeping runs.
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
from functools import partial
from typing import Any, NamedTuple

from benchmarks.systems import describe_python
from raft.client import RaftClient
from raft.encoding.values import dump_value
from raft.shared import Shared, step
from raft.shared.fsm.commands import RUNS_PREFIX, V1_PREFIX
from raft.shared.fsm.machine import SharedFSM
from raft.types import Log, LogType
from tests.e2e.processes.crew import Crew, check, until
from tests.e2e.processes.hosts import leader_of

RUNS = {0: 500, 4: 125}  # runs per round, by their number of steps
AWAITED_RUNS = 50  # in the case that waits for each result
SECOND = 10**9
shared = Shared()


def task(steps: int) -> None:
    """Run `steps` trivial steps."""
    for _ in range(steps):
        step(int)


shared.durable(task)


def _total_cpu_seconds(crew: Crew) -> float:
    """Return the total CPU time of all nodes, all workers and this process, in seconds."""
    ticks = 0
    for process in [each.process for each in crew.hosts] + [
        each.process for each in crew.processes
    ]:
        with open(f"/proc/{process.pid}/stat") as stat:
            ticks += sum(map(int, stat.read().rpartition(")")[2].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK") + time.process_time()


class Cost(NamedTuple):
    """The cost of one run, averaged over a round."""

    writes: float  # log entries
    cpu: float  # seconds, summed over the nodes, the workers and the caller
    seconds: float


def measure_cluster(crew: Crew, rounds: int) -> list[str]:
    """Print the median rate and cost of each case. The cases alternate within each round."""
    leader = until(partial(leader_of, crew.hosts))
    parts = crew.shared(next(host for host in crew.hosts if host is not leader))
    client = RaftClient(leader.address)
    function = parts.durable(task)
    held = function.start(0)
    crew.add_workers(__spec__.name)
    held.result(30)

    def measure(count: int, work: Callable[[int], None]) -> Cost:
        before = int(client.stats()["commit_index"]), _total_cpu_seconds(crew), time.monotonic()
        work(count)
        after = int(client.stats()["commit_index"]), _total_cpu_seconds(crew), time.monotonic()
        return Cost(*((b - a) / count for a, b in zip(before, after, strict=True)))

    def signal_workers(number: signal.Signals) -> None:
        for worker in crew.processes:
            worker.process.send_signal(number)

    def start_all(count: int, *, steps: int, pause_workers: bool) -> None:
        if pause_workers:
            signal_workers(signal.SIGSTOP)
        last = [function.start(steps) for _ in range(count)][-1]
        if pause_workers:
            signal_workers(signal.SIGCONT)
        last.result(60)
        until(lambda: not parts.runs(state="running"))

    def await_each(count: int) -> None:
        for _ in range(count):
            function.start(0).result(60)

    cases: dict[str, tuple[int, Callable[[int], None]]] = {
        f"{steps} steps, workers {'paused' if paused else 'running'} during start()": (
            count,
            partial(start_all, steps=steps, pause_workers=paused),
        )
        for paused in (False, True)
        for steps, count in RUNS.items()
    }
    cases["0 steps, the caller waits for each result"] = AWAITED_RUNS, await_each
    costs = [[measure(*case) for case in cases.values()] for _ in range(rounds)]
    for name, samples in zip(cases, zip(*costs, strict=True), strict=True):
        median = Cost(*map(statistics.median, zip(*samples, strict=True)))
        rates = sorted(1 / sample.seconds for sample in samples)
        print(
            f"{name}: {1 / median.seconds:.0f} runs a second ({rates[0]:.0f} to {rates[-1]:.0f}),"
            f" {median.writes:.2f} writes and {1000 * median.cpu:.1f} ms of CPU per run",
            flush=True,
        )
    return []


class Machine:
    """A standalone state machine, preloaded with `sleepers` sleeping runs of three steps each."""

    def __init__(self, sleepers: int) -> None:
        self.table, self.index = SharedFSM(), 0
        self.table.use(3)
        self.apply_command("work", -1, "here", {"task": 0}, 10**6 * SECOND, 0, [])
        for _ in range(sleepers):
            self.run(3, "waiting", "sleep")

    def apply(self, data: bytes) -> Any:
        """Apply a command, with a timestamp one microsecond after that of the previous command."""
        self.index += 1
        stamp = 1_700_000_000 * SECOND + 1000 * self.index
        return self.table.apply(Log(self.index, 1, LogType.COMMAND, data, b"", stamp))

    def apply_command(self, *command: Any) -> Any:
        """Encode and apply a durable-function command."""
        return self.apply(RUNS_PREFIX + dump_value(command))

    def run(self, steps: int = 0, state: str = "done", alarm: str = "") -> None:
        """Apply the commands of one run: start it, record its steps, and report `state`."""
        number = self.apply_command(
            "start", "task", "", b"", dump_value([[17, 900], {}]), 0, 0, 0, 0
        )
        self.apply_command("next", -1, None)
        token = self.table.keyspace.version
        for position in range(steps):
            self.apply_command("note", number, token, position, "charge", b"\x82\x00\x65pi_17")
        self.apply_command("report", number, token, state, 86400 * SECOND, 0, "", alarm, b"", "")

    def write(self) -> None:
        """Set a key."""
        self.apply(V1_PREFIX + dump_value(["set", "dict/d", {"a": b"\1"}, None, None]))


def measure_with_sleeping_runs(sleepers: int) -> None:
    """Print how much `sleepers` sleeping runs increase the CPU time of a run and of a write."""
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
        print(f"{name} with {sleepers:,} sleeping runs: {micros:.0f} us, {ratio:.2f} times as long")


def main(rounds: int = 5) -> int:
    """Run the cluster and state machine benchmarks, and return the exit status."""
    print(describe_python())
    status = check("bench-runs", partial(measure_cluster, rounds=rounds))
    tracemalloc.start()
    kept = Machine(2000)
    print(f"a sleeping run of three steps: {tracemalloc.get_traced_memory()[0] // 2000} bytes")
    tracemalloc.stop()
    del kept
    for sleepers in (10_000, 100_000):
        measure_with_sleeping_runs(sleepers)
    return status


if __name__ == "__main__":
    sys.exit(main())
