"""Measure the processor time and memory of a dataclass's snapshot, digest and restore.

The state is that of `make bench NAME=deployments ARGS=--state=dataclass`. The sizes take turns,
each in a new process. Memory is the growth of that process's peak, with a restore over the live
state.
"""

import argparse
import io
import resource
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from benchmarks.deployments.seats import DataclassSeats
from raft.testing.determinism import snapshot_bytes


def _peak_megabytes() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def _seconds(function: Callable[[], object]) -> float:
    began = time.process_time()
    function()
    return time.process_time() - began


def measure(megabytes: int) -> dict[str, float]:
    """Return the figures of one size."""
    base, seats = _peak_megabytes(), DataclassSeats()
    for _ in range(megabytes):
        seats.add_megabyte()
    figures = {"snapshot s": _seconds(seats.snapshot), "digest s": _seconds(seats.digest)}
    data = snapshot_bytes(seats)
    figures["restore s"] = _seconds(lambda: seats.restore(io.BytesIO(data)))
    return figures | {"snapshot MB": len(data) / 1e6, "peak MB": _peak_megabytes() - base}


def main() -> None:
    """Print the medians for 100,000 and a million records, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, choices=range(1, 10), default=3)
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        runs = list(pool.map(measure, (10, 100) * parser.parse_args().rounds))
    for name in runs[0]:
        small, large = (statistics.median(run[name] for run in runs[i::2]) for i in (0, 1))
        print(f"{name:12} {small:8.2f} {large:8.2f}   ratio {large / small:.1f}")


if __name__ == "__main__":
    main()
