"""Compare the write throughput of this checkout with another one, to within a few percent.

`make bench` measures two versions many seconds apart, and a shared machine can change its speed by
half in that time. Here a cluster of each version stays up, and the two take short turns. Both
are restarted for each round, because one start can be faster than another.
"""

import argparse
import json
import math
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.bench_apply import Load, Node
from benchmarks.systems import describe_python, prepare
from examples.ports import free_address

_SYSTEMS = ("ours", "ours, fast set-up")
_LOADS = tuple(map(Load.parse, ("1", "8", "64", "256", "o1024")))
_COMMAND_BYTES = 100


@contextmanager
def running_cluster(command: Sequence[str], checkout: Path) -> Iterator[Node]:
    """Run three nodes with the code in `checkout`, and yield the leader after a warm-up."""
    addresses = {f"n{i}": free_address() for i in range(3)}
    start = "env", "-C", str(checkout), "PYTHONPATH=.", *command, "--addresses"
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raft-bench-"))
        nodes = {}
        for i in addresses:
            nodes[i] = Node(*start, json.dumps(addresses), "--node", i, "--folder", f"{folder}/{i}")
            stack.callback(nodes[i].stop)
        leader = nodes[nodes["n0"].ask(do="leader")]
        measure_rate(leader, Load.parse("8"), 0.5)
        yield leader


def measure_rate(leader: Node, load: Load, seconds: float) -> float:
    """Return the commands per second that `leader` completes under `load`."""
    answer = leader.ask(do=load.mode, count=load.concurrency, seconds=seconds, bytes=_COMMAND_BYTES)
    return float(answer["rate"])


def describe_ratios(ratios: Sequence[float]) -> str:
    """Format the median, and its 95 % confidence interval by the sign test."""
    ordered = sorted(ratios)
    outside = max(0, math.floor(len(ordered) / 2 - 0.98 * math.sqrt(len(ordered))) - 1)
    low, high = ordered[outside], ordered[-1 - outside]
    return f"{statistics.median(ordered):.2f} ({low:.2f} to {high:.2f})"


def main() -> None:
    """Print the ratio of this checkout's rate to the other's, for each set-up and load."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, help="the folder of another version of this library")
    parser.add_argument("--rounds", type=int, default=10, help="how often the clusters start")
    parser.add_argument("--turns", type=int, default=6, help="turns of each load in a round")
    parser.add_argument("--seconds", type=float, default=0.25, help="duration of a turn")
    options = parser.parse_args()
    if not (options.checkout / "benchmarks" / "member.py").is_file():
        parser.error(f"{options.checkout} is not a checkout of this library")
    if min(options.rounds, options.turns, options.seconds) <= 0:
        parser.error("--rounds, --turns and --seconds must be positive")
    checkouts = Path(__file__).parent.parent, options.checkout
    print(describe_python())
    print("| |", " | ".join(map(str, _LOADS)), "|")
    for name in _SYSTEMS:
        command = prepare(name, Path()).command
        ratios: dict[Load, list[float]] = defaultdict(list)
        for _ in range(options.rounds):
            with ExitStack() as stack:
                leaders = [stack.enter_context(running_cluster(command, at)) for at in checkouts]
                for load in _LOADS:
                    for turn in range(options.turns):
                        order = (0, 1) if turn % 2 else (1, 0)
                        rates = {i: measure_rate(leaders[i], load, options.seconds) for i in order}
                        ratios[load].append(rates[0] / rates[1])
        print(f"| {name} |", " | ".join(map(describe_ratios, ratios.values())), "|", flush=True)


if __name__ == "__main__":
    main()
