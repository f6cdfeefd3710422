"""Measure throughput and memory use as the log grows, and latency while it is compacted.

    python -m benchmarks.bench_growth --entries 5000000

A durable three-node cluster runs without snapshots until its log reaches the given number of
entries, and its throughput is measured along the way. The leader then takes a snapshot and compacts
its log, while 8 callers in another process keep writing.
"""

import argparse
import shutil
import statistics
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from benchmarks.bench_apply import Node
from benchmarks.bench_recovery import Cluster
from benchmarks.bench_soak import Sample
from benchmarks.member import SOCKET
from benchmarks.systems import prepare

LOADS: tuple[dict[str, Any], ...] = (
    {"do": "callers", "count": 8, "bytes": 100},
    {"do": "callers", "count": 64, "bytes": 100},
    {"do": "outstanding", "count": 1024, "bytes": 100},
)
_LOAD_SECONDS = 1.5  # duration of each workload
_REPETITIONS = 5  # repetitions of each workload
_SAMPLE_SECONDS = 10.0  # seconds per latency sample around log compaction
_COMPACTION_TIMEOUT = 600.0  # maximum seconds to wait for compaction


def print_throughput(cluster: Cluster) -> None:
    """Print each workload's median throughput, and the leader's memory use and database size."""
    name = cluster.leader()
    node = cluster.nodes[name]
    entries = node.ask(do="applied")
    rates = []
    for load in LOADS:
        found = [node.ask(**load, seconds=_LOAD_SECONDS)["rate"] for _ in range(_REPETITIONS)]
        rates.append(statistics.median(found))
    resident = Sample.from_pid(node.child.pid).resident
    file = (cluster.folder / name / "raft.db").stat().st_size / 1e6
    print(
        f"{entries:>10,} entries: "
        + "  ".join(f"{rate:>8,.0f}" for rate in rates)
        + f"  {resident:6.0f} MB resident, {file:6.0f} MB file",
        flush=True,
    )


def measure_compaction(cluster: Cluster) -> None:
    """Compact the leader's log, and print the write latency before, during and after."""
    leader = cluster.leader()
    client = Node(
        sys.executable, "-m", "benchmarks.client", f"unix://{cluster.folder / leader / SOCKET}"
    )
    load = {
        "do": "callers",
        "count": 8,
        "seconds": _SAMPLE_SECONDS,
        "bytes": 100,
        "operation": "call",
    }
    try:
        print("8 callers, ms:        p50      p99    p99.9  longest")
        for what in ("before", "during", "afterwards"):
            cutting = threading.Thread(target=cluster.nodes[leader].ask, kwargs={"do": "snapshot"})
            if what == "during":
                cutting.start()
            began = time.monotonic()
            while time.monotonic() - began < _COMPACTION_TIMEOUT:
                found = client.ask(**load)
                numbers = "".join(f"{found[n]:9.1f}" for n in ("p50", "p99", "p999", "longest"))
                print(f"  {what:13} {numbers}", flush=True)
                if not cutting.is_alive():
                    break
    finally:
        client.stop()


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=5_000_000)
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-"))
    command = (*prepare("ours", folder).command, "--keep-log")
    cluster = Cluster(folder / "cluster", *3 * (command,))
    try:
        print("commands per second:  8 callers, 64 callers, 1,024 outstanding")
        size = 10_000
        while size < options.entries:
            cluster.fill(size)
            print_throughput(cluster)
            size *= 10
        cluster.fill(options.entries)
        print_throughput(cluster)
        measure_compaction(cluster)
    finally:
        cluster.stop()
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
