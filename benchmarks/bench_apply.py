"""Compare the write throughput of a durable three-node cluster with hashicorp/raft.

Each round starts a new loopback cluster for each system in turn. Ratios are computed within a
round, because absolute numbers are unreliable on a shared machine. The output shows the median and
range over all rounds, and the disk's fsync latency.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.systems import (
    REFERENCE,
    MissingError,
    System,
    describe_python,
    prepare,
    select,
    slow_disk,
)
from examples.ports import free_address

_STOP_TIMEOUT = 20.0


class Load(NamedTuple):
    """A workload, such as `8` (callers), `o1024` (outstanding), `verify_leader:64` or `lease:64`.

    `follower/call:64` submits through a follower. `busy/8` adds a CPU-bound thread to the
    leader's process.
    """

    mode: str
    concurrency: int
    operation: str = "apply"
    place: str = ""

    @classmethod
    def parse(cls, text: str) -> Load:
        """Parse a workload specification from the command line."""
        place, _, rest = text.rpartition("/")
        operation, _, count = rest.rpartition(":")
        if count.startswith("o"):
            return cls("outstanding", int(count[1:]), place=place)
        return cls("callers", int(count), operation or "apply", place)

    def __str__(self) -> str:
        kind = "outstanding" if self.mode == "outstanding" else f"callers, {self.operation}"
        places = {"": "", "busy": ", beside a thread that computes"}
        return f"{self.concurrency:,} {kind}{places.get(self.place, f', at a {self.place}')}"


class Result(NamedTuple):
    """The measurements of one workload in one round.

    Latency percentiles are in milliseconds. CPU time and context switches are per operation.
    """

    rate: float
    p50: float
    p99: float
    p999: float
    leader_cpu: float  # microseconds
    cpu: float  # microseconds, summed over all nodes
    switches: float  # voluntary context switches in the leader's process


class Node:
    """A handle to a benchmark subprocess that is controlled with JSON requests on its stdin."""

    def __init__(self, *command: str) -> None:
        # Allow bytecode caching, as in production. Recompiling would double the startup time.
        environment = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
        self.child = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def ask(self, **order: Any) -> Any:
        """Send a JSON request to the subprocess, and block until it responds."""
        assert self.child.stdin is not None
        assert self.child.stdout is not None
        self.child.stdin.write(json.dumps(order) + "\n")
        self.child.stdin.flush()
        line = self.child.stdout.readline()
        if not line:
            raise RuntimeError(f"a benchmark process exited unexpectedly: {self.child.args!r}")
        return json.loads(line)

    def stop(self) -> None:
        """Ask the subprocess to exit, and kill it if it does not exit in time."""
        try:
            self.child.communicate(timeout=_STOP_TIMEOUT)  # closes its standard input
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.communicate()


def measure(
    system: System, loads: Sequence[Load], seconds: float, size: int, folder: Path, count: int = 3
) -> dict[Load, Result]:
    """Start a cluster of `count` nodes, run each workload that it supports, and stop it."""
    loads = [load for load in loads if system.supports(load.operation, load.place)]
    addresses = {f"n{i}": free_address() for i in range(count)}
    command = (*system.command, "--addresses", json.dumps(addresses))
    if any(load.operation == "lease" for load in loads):
        command = (*command, "--lease-reads")
    nodes = {i: Node(*command, "--node", i, "--folder", str(folder / i)) for i in addresses}
    places = {}
    results = {}
    try:
        leader = nodes[min(nodes)].ask(do="leader")
        places[""] = places["busy"] = nodes[leader]
        places["follower"] = nodes[min(nodes.keys() - {leader}, default=leader)]
        nodes[leader].ask(do="callers", count=8, seconds=1.0, bytes=size)  # warm up
        for load in loads:
            if load.place == "busy":
                term = nodes[leader].ask(do="term")
                nodes[leader].ask(do="compute")
            before = {i: node.ask(do="usage") for i, node in nodes.items()}
            answer = places[load.place].ask(
                do=load.mode,
                count=load.concurrency,
                operation=load.operation,
                seconds=seconds,
                bytes=size,
            )
            after = {i: node.ask(do="usage") for i, node in nodes.items()}
            if load.place == "busy":
                nodes[leader].ask(do="rest")
                if nodes[leader].ask(do="term") != term:
                    print(f"{load}: there was an election")
            number = answer["rate"] * seconds
            cpu = {i: (after[i]["cpu"] - before[i]["cpu"]) / number * 1e6 for i in nodes}
            switches = (after[leader]["switches"] - before[leader]["switches"]) / number
            results[load] = Result(
                answer["rate"],
                answer["p50"],
                answer["p99"],
                answer["p999"],
                cpu[leader],
                sum(cpu.values()),
                switches,
            )
    finally:
        for node in nodes.values():
            node.stop()
        shutil.rmtree(folder)
    return results


def measure_fsync(folder: Path, count: int = 200) -> float:
    """Return the median time, in ms, to overwrite 4 KiB of an existing file and fdatasync it."""
    waits = []
    with (folder / "fsync").open("wb") as file:
        file.write(bytes(4096))
        os.fsync(file.fileno())
        for _ in range(count):
            began = time.monotonic()
            os.pwrite(file.fileno(), b"x" * 4096, 0)
            os.fdatasync(file.fileno())
            waits.append(time.monotonic() - began)
    return statistics.median(waits) * 1e3


Rounds = dict[str, list[dict[Load, Result]]]  # system name -> results of each round


def print_tables(rounds: Rounds, loads: Sequence[Load]) -> None:
    """Print one table per workload, with a row for each system that supports it."""
    for load in loads:
        supported = {name: results for name, results in rounds.items() if load in results[0]}
        if not supported:
            continue
        reference = supported.get(REFERENCE) or next(iter(supported.values()))
        print(f"\n{load}")
        header = f"{'':40} {'ops/s':>9} {'ratio':>6} {'(spread)':>13} {'p50 ms':>8} {'p99':>8}"
        print(f"{header} {'p99.9':>8} {'CPU us/op':>10} {'leader':>8} {'switches':>8}")
        for name, results in supported.items():
            median = Result(*map(statistics.median, zip(*(r[load] for r in results), strict=True)))
            ratios = sorted(
                r[load].rate / base[load].rate for r, base in zip(results, reference, strict=True)
            )
            print(
                f"{name:40} {median.rate:>9,.0f} {statistics.median(ratios):>6.2f}"
                f" {f'({ratios[0]:.2f}-{ratios[-1]:.2f})':>13} {median.p50:>8.2f}"
                f" {median.p99:>8.2f} {median.p999:>8.2f} {median.cpu:>10.0f}"
                f" {median.leader_cpu:>8.0f} {median.switches:>8.1f}"
            )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(prog="make bench NAME=apply", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5, help="duration of each workload")
    parser.add_argument(
        "--loads", default="1,8,64,256,o1024", help=f"separated by commas. {Load.__doc__}"
    )
    parser.add_argument("--nodes", type=int, default=3, help="number of nodes per cluster")
    parser.add_argument("--bytes", type=int, default=100, help="size of a command")
    parser.add_argument(
        "--sync-delay", type=float, default=0.0, help="extra latency per disk sync, in ms"
    )
    parser.add_argument(
        "--switch-interval", type=float, help="sys.setswitchinterval for our nodes, in seconds"
    )
    parser.add_argument(
        "--systems", help="names or parts of names, separated by commas; all by default"
    )
    parser.add_argument("--folder", type=Path, help="data directory (default: a temporary one)")
    parser.add_argument("--json", type=Path, help="also write all results to this file")
    parser.add_argument(
        "--checkout", type=Path, help="another version of this library, to measure in each round"
    )
    options = parser.parse_args()
    loads = [Load.parse(text) for text in options.loads.split(",")]
    if any(load.place not in ("", "follower", "busy") for load in loads):
        parser.error("a load's prefix is follower/ or busy/; the web benchmark measures clients")
    folder = Path(tempfile.mkdtemp(prefix="raft-bench-", dir=options.folder))
    try:
        print(describe_python())
        systems = []
        slower = slow_disk(options.sync_delay, folder)
        for name in select(options.systems or ""):
            try:
                command = (*slower, *prepare(name, folder).command)
            except MissingError as error:
                print(f"skipped: {name}: {error}")
                continue
            if options.switch_interval and name.startswith("ours"):
                command = (*command, "--switch-interval", str(options.switch_interval))
            systems.append(System(name, command))
            if options.checkout and name.startswith("ours"):
                there = "env", "-C", str(options.checkout), "PYTHONPATH=."
                systems.append(System(f"{name}, {options.checkout.name}", (*there, *command)))
        systems = [
            s for s in systems if any(s.supports(load.operation, load.place) for load in loads)
        ]
        rounds: Rounds = {system.name: [] for system in systems}
        fsyncs = [measure_fsync(folder)]
        for number in range(options.rounds):
            for system in systems if number % 2 else reversed(systems):
                part = folder / "cluster"
                rounds[system.name].append(
                    measure(system, loads, options.seconds, options.bytes, part, options.nodes)
                )
            fsyncs.append(measure_fsync(folder))
            print(f"round {number + 1} of {options.rounds} done", flush=True)
        spread = f"{min(fsyncs):.3f} to {max(fsyncs):.3f} ms"
        if options.sync_delay:
            spread += f", and {options.sync_delay:g} ms more in the servers"
        print(f"write and fdatasync of 4 KiB: p50 {spread}; commands of {options.bytes} bytes")
        print_tables(rounds, loads)
        if options.json is not None:
            write_json(options.json, rounds)
    finally:
        shutil.rmtree(folder)


def write_json(path: Path, rounds: Rounds) -> None:
    """Write the results of every round to a JSON file."""
    plain = {
        name: [{str(load): result._asdict() for load, result in r.items()} for r in results]
        for name, results in rounds.items()
    }
    path.write_text(json.dumps(plain, indent=1))


if __name__ == "__main__":
    main()
