"""Measure the request throughput of web server processes that share their host's node.

    python -m benchmarks.bench_clients --beside redis,postgres,etcd

Three local nodes serve `raft.shared` with default settings. Four processes with 16 threads each
send requests to the leader, and then to each of the other systems. Further runs increase the number
of connections and of concurrent requests. Reads use keys that do not exist.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from benchmarks.neighbours import SERVERS, TIMEOUT, VALUE, Operations, connect, serving
from raft.client import RaftClient
from raft.shared import Shared
from tests.e2e.processes.hosts import ROOT, leader_of, start_hosts

DEFAULT_LOAD = "4 x 16 threads"
LOADS = {  # name -> (processes, clients per process, threads per client)
    DEFAULT_LOAD: (4, 1, 16),
    "200 connections": (4, 50, 1),
    "300 connections": (4, 75, 1),
    "1,000 connections": (4, 250, 1),
    "64 open requests": (1, 1, 64),
    "500 open requests": (1, 1, 500),
    "1,000 open requests": (1, 1, 1000),
}
OPERATIONS = ("count", "set", "read", "local read")


def shared_operations(client: RaftClient) -> Operations:
    """Return the `raft.shared` operations to benchmark, by name."""
    shared = Shared(client, timeout=TIMEOUT)
    values, copies = shared.dict("d"), shared.dict("d", is_consistent=False)
    counter = shared.counter("c")
    return {
        "count": lambda _: counter.add(),
        "set": lambda key: values.set(key, VALUE),
        "read": values.get,
        "local read": copies.get,
    }


def run_worker(address: str, clients: int, threads: int, operation: str, seconds: float) -> None:
    """Run one load-generating subprocess, and print its request count, latencies and errors.

    The process prints "ready" once every thread has completed a warm-up request, and starts
    measuring when it reads a line from stdin.
    """
    latencies: list[float] = []
    errors: list[str] = []
    ready = threading.Barrier(clients * threads + 1)

    def work(make: Callable[[], Operations], key: str) -> None:
        mine = []
        try:
            ask = make()[operation]
            ask(key)
            ready.wait()
            ready.wait()
            end = time.monotonic() + seconds
            while (began := time.monotonic()) < end:
                ask(key)
                mine.append(time.monotonic() - began)
        except Exception as error:  # noqa: BLE001 - errors are counted and reported
            errors.append(repr(error))
            ready.abort()
        latencies.extend(mine)

    for number in range(clients):
        client = RaftClient(address) if address.startswith("unix:") else None
        for each in range(threads):
            key = f"{operation}-{number}-{each}"
            make = partial(shared_operations, client) if client else partial(connect, address)
            threading.Thread(target=work, args=[make, key]).start()
    try:
        ready.wait()
        print("ready", flush=True)
        sys.stdin.readline()
        ready.wait()
    except threading.BrokenBarrierError:
        print("failed", flush=True)
    for thread in threading.enumerate():
        if thread is not threading.main_thread() and not thread.daemon:
            thread.join()
    p50, p99 = statistics.quantiles(latencies, n=100)[49::49] if len(latencies) > 1 else (0.0, 0.0)
    print(len(latencies), p50, p99, len(errors), *errors[:1], flush=True)


def measure(address: str, load: str, operation: str, seconds: float) -> str:
    """Run one workload, and return a line with its throughput, latency and error count."""
    processes, clients, threads = LOADS[load]
    program = [sys.executable, "-m", "benchmarks.bench_clients", "--seconds", str(seconds)]
    program += ["--be", address, str(clients), str(threads), operation]
    workers = [
        subprocess.Popen(
            program, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for _ in range(processes)
    ]
    pipes = [(worker.stdin, worker.stdout) for worker in workers]
    results = []
    for _, output in pipes:
        assert output is not None
        output.readline()
    for order, _ in pipes:
        assert order is not None
        with suppress(BrokenPipeError):  # the worker failed, and its output has the error
            order.write("go\n")
            order.close()
    for worker, (_, output) in zip(workers, pipes, strict=True):
        assert output is not None
        results.append(output.read().split(maxsplit=4))
        worker.wait()
    rate = sum(int(each[0]) for each in results) / seconds
    p50, p99 = (1000 * max(float(each[at]) for each in results) for at in (1, 2))
    errors = sum(int(each[3]) for each in results)
    first_error = next((each[4].strip() for each in results if len(each) > 4), "")
    return f"{rate:7.0f} req/s, {p50:6.1f} ms, 99 %: {p99:6.1f} ms, {errors} errors {first_error}"


def main() -> None:
    """Run the benchmark, or act as a load-generating subprocess if `--be` is given."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--beside", default="", help="systems to compare: redis,postgres,etcd")
    parser.add_argument("--be", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.be:
        address, clients, threads, operation = options.be
        run_worker(address, int(clients), int(threads), operation, options.seconds)
        return
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-"))
    hosts = start_hosts(folder)

    def show(name: str, address: str, load: str, operation: str) -> None:
        line = measure(address, load, operation, options.seconds)
        print(f"{name:14} {load:20} {operation:10} {line}", flush=True)

    try:
        Shared(hosts[0].address, timeout=TIMEOUT).counter("c").add()
        address = (leader_of(hosts) or hosts[0]).address
        wanted = [name for name in SERVERS if name.partition(",")[0] in options.beside.split(",")]
        for number in range(options.rounds):
            for operation in OPERATIONS:
                show("ours, 3 nodes", address, DEFAULT_LOAD, operation)
            for name in wanted:
                with serving(name, folder / f"{name.partition(',')[0]}-{number}") as other:
                    for operation in OPERATIONS:
                        if operation in connect(other):
                            show(name, other, DEFAULT_LOAD, operation)
            for load in list(LOADS)[1:]:
                show("ours, 3 nodes", address, load, "count")
    finally:
        for host in hosts:
            host.kill()
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
