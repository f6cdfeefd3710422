"""Measure the latency of individual store operations: `make bench-stores`.

The operations match hashicorp/raft's store benchmarks, except that indexes start at 1, because 0 is
not a valid index here. Each operation runs repeatedly on one thread. A durable write costs at least
one fsync, so the disk's fsync latency is also printed.
"""

import argparse
import itertools
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeAlias

from benchmarks.bench_apply import measure_fsync
from raft.stores import InmemStore
from raft.types import Log
from raftsqlite import SQLiteStore

Store: TypeAlias = InmemStore | SQLiteStore
Operation = Callable[[], object]

_BATCH = 16  # operations between clock readings


def _entry(index: int) -> Log:
    return Log(index, 1, data=b"data").sealed()


def _store_nine_entries(store: Store) -> None:
    store.store_logs([_entry(index) for index in range(1, 10)])


def first_index(store: Store) -> Operation:
    """Benchmark `first_index` on a log of nine entries."""
    _store_nine_entries(store)
    return store.first_index


def last_index(store: Store) -> Operation:
    """Benchmark `last_index` on a log of nine entries."""
    _store_nine_entries(store)
    return store.last_index


def get_log(store: Store) -> Operation:
    """Benchmark reading the middle entry of a log of nine entries."""
    _store_nine_entries(store)
    return lambda: store.get_log(5)


def store_log(store: Store) -> Operation:
    """Benchmark appending one entry per call."""
    indexes = itertools.count(1)
    return lambda: store.store_log(_entry(next(indexes)))


def store_logs(store: Store) -> Operation:
    """Benchmark appending three entries per call."""
    firsts = itertools.count(1, 3)

    def operate() -> None:
        first = next(firsts)
        store.store_logs([_entry(index) for index in range(first, first + 3)])

    return operate


def delete_range(store: Store) -> Operation:
    """Benchmark deleting ranges of ten indexes, each of which contains three entries.

    After every 1,000 deletions the log is refilled, which counts as one operation.
    """
    blocks: Iterator[int] = iter(())

    def operate() -> None:
        nonlocal blocks
        block = next(blocks, None)
        if block is None:
            blocks = iter(range(1000))
            starts = (10 * number for number in range(1000))
            store.store_logs([_entry(first + n) for first in starts for n in (5, 6, 7)])
        else:
            store.delete_range(10 * block, 10 * block + 9)

    return operate


def set_value(store: Store) -> Operation:
    """Benchmark `set` with a new value each call, because an unchanged value is not written."""
    numbers = itertools.count()
    return lambda: store.set(b"a", b"%d" % next(numbers))


def get_value(store: Store) -> Operation:
    """Benchmark `get` with a one-byte key and value."""
    store.set(b"a", b"b")
    return lambda: store.get(b"a")


def set_uint64(store: Store) -> Operation:
    """Benchmark `set_uint64`, with a different value on every call."""
    numbers = itertools.count()
    return lambda: store.set_uint64(b"a", next(numbers))


def get_uint64(store: Store) -> Operation:
    """Benchmark `get_uint64` on an existing key."""
    store.set_uint64(b"a", 7)
    return lambda: store.get_uint64(b"a")


OPERATIONS: tuple[Callable[[Store], Operation], ...] = (
    first_index,
    last_index,
    get_log,
    store_log,
    store_logs,
    delete_range,
    set_value,
    get_value,
    set_uint64,
    get_uint64,
)


def measure(operate: Operation, seconds: float) -> float:
    """Repeat an operation for `seconds`, and return its mean duration in microseconds."""
    operate()
    count = 0
    began = time.perf_counter()
    while (spent := time.perf_counter() - began) < seconds:
        for _ in range(_BATCH):
            operate()
        count += _BATCH
    return spent / count * 1e6


def run(folder: Path, seconds: float) -> None:
    """Measure every operation on both stores, and print the results as a table."""
    print(f"fsync of 4 KiB: p50 {measure_fsync(folder) * 1e3:.0f} us")
    print(f"{'us/operation':<16}{'InmemStore':>12}{'SQLiteStore':>14}")
    for prepare in OPERATIONS:
        memory = measure(prepare(InmemStore()), seconds)
        with SQLiteStore(folder / f"{prepare.__name__}.db") as store:
            durable = measure(prepare(store), seconds)
        print(f"{prepare.__name__:<16}{memory:>12.2f}{durable:>14.2f}")
    print(f"fsync of 4 KiB: p50 {measure_fsync(folder) * 1e3:.0f} us")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.5, help="length of each run")
    parser.add_argument("--folder", type=Path, help="data directory (default: a temporary one)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
        run(Path(folder), arguments.seconds)


if __name__ == "__main__":
    main()
