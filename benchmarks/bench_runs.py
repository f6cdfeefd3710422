"""Measure what sleeping runs of durable functions cost the state machine, without a cluster.

    make bench ARGS=--runs

`make bench-tasks` measures runs in a cluster.
"""

import gc
import statistics
import time
import tracemalloc
from typing import Any

from benchmarks.systems import describe_python
from raft.encoding.values import dump_value
from raft.shared.fsm.commands import RUNS_PREFIX, V1_PREFIX
from raft.shared.fsm.machine import SharedFSM
from raft.types import Log, LogType

SECOND = 10**9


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


def main() -> None:
    """Print the memory of a sleeping run, and the effect of many on other commands."""
    print(describe_python())
    tracemalloc.start()
    kept = Machine(2000)
    print(f"a sleeping run of three steps: {tracemalloc.get_traced_memory()[0] // 2000} bytes")
    tracemalloc.stop()
    del kept
    for sleepers in (10_000, 100_000):
        measure_with_sleeping_runs(sleepers)


if __name__ == "__main__":
    main()
