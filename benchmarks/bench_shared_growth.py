"""Measure how the cost of `raft.shared` commands scales with the amount of stored data.

    python -m benchmarks.bench_shared_growth

Each row shows the CPU time in milliseconds (best of three) at size N and at ten times that size.
The cost must not grow with the size, unless the command touches all of the data.
"""

import io
import time
from collections.abc import Callable
from typing import Any

from raft.encoding.values import dump_value
from raft.interfaces import take_fsm_snapshot
from raft.shared.fsm.commands import V1_PREFIX
from raft.shared.fsm.machine import SharedFSM
from raft.types import Log, LogType

REPETITIONS = 20  # repetitions over which a fast command's cost is averaged


class Machine:
    """Drives the shared state machine directly with synthetic log entries."""

    def __init__(self) -> None:
        self.table, self.index, self.now = SharedFSM(), 0, 1_700_000_000 * 10**9

    def apply(self, *command: Any, client: int = 0, after: float = 0.0) -> Any:
        """Advance the log clock by `after` seconds, and apply a command from `client`."""
        self.index, self.now = self.index + 1, self.now + round(after * 1e9) + 1000
        session, data = b"once/n1/%d-aa/1/1" % client, V1_PREFIX + dump_value(list(command))
        return self.table.apply(Log(self.index, 1, LogType.COMMAND, data, session, self.now))

    def query(self, *question: Any) -> Any:
        """Run a read-only query against the state machine."""
        return self.table.query(V1_PREFIX + dump_value(list(question)))

    def fill(self, count: int, ttl: float | None = None) -> None:
        """Store `count` keys in a shared dict."""
        for first in range(0, count, 1000):
            some = {f"k{n:07}": b"x" for n in range(first, min(count, first + 1000))}
            self.apply("set", "dict/d", some, ttl, None)

    def cost(self, *command: Any, **more: Any) -> float:
        """Return the mean CPU time of a repeatable command, in milliseconds."""
        return mean_cpu_ms(lambda _: self.apply(*command, **more), REPETITIONS)


def mean_cpu_ms(work: Callable[[int], object], times: int = 1) -> float:
    """Call `work` repeatedly, and return the mean CPU time per call in milliseconds."""
    began = time.process_time()
    for number in range(times):
        work(number)
    return 1000 * (time.process_time() - began) / times


def set_key(machine: Machine, count: int) -> float:
    """Set one key in a dict of N keys."""
    machine.fill(count)
    return machine.cost("set", "dict/d", {"k0000001": b"1"}, 60.0, None)


def list_prefix(machine: Machine, count: int) -> float:
    """List ten keys by prefix in a dict of N keys."""
    machine.fill(count)
    machine.query("list", "dict/d", "k000003", "", 10)
    return mean_cpu_ms(lambda _: machine.query("list", "dict/d", "k000003", "", 10), REPETITIONS)


def fill_queue(machine: Machine, count: int) -> None:
    """Put `count` items in a queue, and lease a tenth of them."""
    for _ in range(count):
        machine.apply("put", "queue/q", b"\x01")
    for number in range(count // 10):
        machine.apply("take", "queue/q", b"o%d" % number, 600.0, 0, client=number)


def take_item(machine: Machine, count: int) -> float:
    """Take an item from a queue of N items."""
    fill_queue(machine, count)
    machine.apply("take", "queue/q", b"x", 600.0, 0)
    return machine.cost("take", "queue/q", b"y", 600.0, 0)


def requeue_item(machine: Machine, count: int) -> float:
    """Return a leased item to a queue of N items."""
    fill_queue(machine, count)
    return mean_cpu_ms(lambda n: machine.apply("leave", b"o%d" % n, "queue/q"), REPETITIONS)


def close_session(machine: Machine, count: int) -> float:
    """Close a client's session while N clients hold locks."""
    for number in range(count):
        machine.apply("take", f"lock/{number}", b"o%d" % number, 600.0, 1, client=number)
    return mean_cpu_ms(lambda n: machine.apply("leave", b"n1/%d-aa" % n), REPETITIONS)


def set_key_with_watchers(machine: Machine, count: int) -> float:
    """Set a key while N watchers wait on other keys."""
    machine.fill(10)
    version = machine.table.keyspace.version
    asked = [machine.query("watch", "dict/d", f"w{n}", version) for n in range(count)]
    cost = machine.cost("set", "dict/d", {"other": b"1"}, None, None)
    for future in asked:
        future.respond(None)
    return cost


def overflow_cache(machine: Machine, count: int) -> float:
    """Overflow a cache of N keys, which evicts 1,000 of them."""
    machine.fill(count)
    return mean_cpu_ms(
        lambda _: machine.apply("set", "dict/d", {"n": b"1"}, None, None, count, 1000)
    )


def clear(machine: Machine, count: int) -> float:
    """Delete all N keys of a dict: the cost is expected to grow with N."""
    machine.fill(count)
    return mean_cpu_ms(lambda _: machine.apply("delete", "dict/d", None, None))


def expire(machine: Machine, count: int) -> float:
    """Expire N keys at the same time: the cost is expected to grow with N."""
    machine.fill(count, 5.0)
    return mean_cpu_ms(lambda _: machine.apply("delete", "", [], None, after=10.0))


def begin_snapshot(machine: Machine, count: int) -> float:
    """Begin a snapshot of N keys: this blocks commands, and is expected to grow with N."""
    machine.fill(count)
    return mean_cpu_ms(lambda _: machine.table.snapshot())


def longest_snapshot_stall(machine: Machine, count: int) -> float:
    """Write a snapshot of N 1 MB values: returns the longest gap between sink writes."""
    for number in range(count):
        machine.apply("set", "dict/d", {str(number): bytes(1_000_000)}, None, None)
    sink = _TimingSink()
    take_fsm_snapshot(machine.table).persist(sink)  # type: ignore[arg-type]  # a partial sink
    return 1000 * sink.longest


class _TimingSink(io.BytesIO):
    def __init__(self) -> None:
        self.longest, self._last = 0.0, time.perf_counter()

    def write(self, data: Any) -> int:
        now = time.perf_counter()
        self.longest, self._last = max(self.longest, now - self._last), now
        return len(data)


def renew(machine: Machine, count: int) -> float:
    """Renew a key N times: returns the number of stored expiry records, not milliseconds."""
    machine.apply("set", "dict/d", {"first": b"1"}, 60.0, None)
    for _ in range(count):
        machine.apply("set", "dict/d", {"k": b"1"}, 3600.0, None)
    return float(len(machine.table.keyspace.expiry_heap))


MEASUREMENTS: tuple[tuple[Callable[[Machine, int], float], int], ...] = (
    (set_key, 10_000),
    (list_prefix, 10_000),
    (take_item, 5_000),
    (requeue_item, 5_000),
    (close_session, 1_000),
    (set_key_with_watchers, 100),
    (overflow_cache, 10_000),
    (renew, 10_000),
    (longest_snapshot_stall, 20),
    (clear, 10_000),
    (expire, 10_000),
    (begin_snapshot, 10_000),
)


def main() -> None:
    """Print one row for each measurement."""
    for measure, few in MEASUREMENTS:
        one, ten = (min(measure(Machine(), count) for _ in range(3)) for count in (few, 10 * few))
        text = (measure.__doc__ or "").partition(":")[0].rstrip(".")
        print(f"{few:>6,} {one:10.3f}   {10 * few:>7,} {ten:10.3f}   {text}", flush=True)


if __name__ == "__main__":
    main()
