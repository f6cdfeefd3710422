"""Measure the leader's processor time with many real non-voters, beside hashicorp/raft.

benchmarks/README.md defines the figures.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.bench_apply import Node
from benchmarks.harness.command import exit_on_signals
from benchmarks.systems import REFERENCE, MissingError, System, prepare
from examples.ports import free_address
from raft.cli.cluster_output import align

_VOTERS = 3
_COMMAND_BYTES = 100
_SETTLING_SECONDS = 1.0
_MAX_DELAY = 1.1  # the factor by which a load may outlast its schedule without a warning
_ROWS = {
    "write": "ms per write",
    "read": "ms per read",
    "idle": "idle ms a second",
}


def _start(stack: ExitStack, system: System, size: int, folder: Path) -> Node:
    """Start a cluster of `size` servers, and return its leader."""

    def start_node(name: str, addresses: dict[str, str], *more: str) -> Node:
        own = "--node", name, "--folder", str(folder / name), "--addresses", json.dumps(addresses)
        node = Node(*system.command, *own, *more)
        stack.callback(node.stop)
        return node

    voters = {f"n{number}": free_address() for number in range(_VOTERS)}
    nodes = {name: start_node(name, voters) for name in voters}
    leader = nodes[nodes[min(nodes)].ask(do="leader")]
    for number in range(_VOTERS, size):
        name, address = f"web-{number}", free_address()
        start_node(name, {name: address}, "--joins").ask(do="count")  # returns once it listens
        if refusal := leader.ask(do="follow", id=name, address=address):
            raise RuntimeError(f"failed to add {name}: {refusal}")
    stack.callback(leader.child.kill)  # first, or it would log the end of each other server
    return leader


def measure(system: System, options: argparse.Namespace, folder: Path) -> dict[str, float]:
    """Return the leader's milliseconds of processor time, for each of `_ROWS`."""
    figures, count = {}, round(options.rate * options.seconds)
    with ExitStack() as stack:
        leader = _start(stack, system, options.servers, folder)
        for row in _ROWS:
            time.sleep(_SETTLING_SECONDS)
            before, began = leader.ask(do="usage")["cpu"], time.monotonic()
            if row == "idle":
                time.sleep(units := options.seconds)
            else:
                load = {"count": count, "seconds": options.seconds, "bytes": _COMMAND_BYTES}
                units = leader.ask(do="paced", operation=row, **load)
                if (seconds := time.monotonic() - began) > _MAX_DELAY * options.seconds:
                    print(f"{system.name} has reached only {units / seconds:.0f} {row}s a second")
            figures[row] = 1e3 * (leader.ask(do="usage")["cpu"] - before) / units
    return figures


def _describe(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser("python -m benchmarks.fleet.processor", description=__doc__)
    add, default = parser.add_argument, "default: %(default)s"
    add("--servers", type=int, default=30, help=f"including three voters; {default}")
    add("--rate", type=float, default=500, help=f"requests a second; {default}")
    add("--seconds", type=float, default=4, help=f"of each load; {default}")
    add("--rounds", type=int, default=3, help=default)
    options = parser.parse_args()
    if options.servers < _VOTERS or options.rounds < 1 or options.rate * options.seconds < 1:
        parser.error("expected at least three servers, one round and one request")
    exit_on_signals()
    with tempfile.TemporaryDirectory(prefix="fleet-") as name:
        try:
            systems = [prepare(each, Path(name)) for each in ("ours", REFERENCE)]
        except MissingError as error:
            sys.exit(str(error))
        rounds = [
            [measure(each, options, Path(name, f"{number}-{each.name}")) for each in systems]
            for number in range(options.rounds)
        ]
    table = [(f"the leader of {options.servers} servers", "this library", REFERENCE, "ratio")]
    for row, title in _ROWS.items():
        ours, theirs = ([each[place][row] for each in rounds] for place in (0, 1))
        ratios = [own / other for own, other in zip(ours, theirs, strict=True)]
        table.append((title, _describe(ours), _describe(theirs), _describe(ratios)))
    print("\n".join(align(table)))


if __name__ == "__main__":
    main()
