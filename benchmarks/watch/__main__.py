"""Measure this library, a control cluster and etcd in turns, and print the ratios."""

import argparse
import math
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness.command import exit_on_signals
from benchmarks.harness.figures import Figure, Round, Row, median_and_range, system_names
from benchmarks.harness.installation import Installation
from benchmarks.harness.processes import THIS_CHECKOUT, checkout_folder
from benchmarks.watch.cluster import WRITER_THREADS, Cluster, running
from benchmarks.web.settings import HOSTS, OURS, SYSTEMS, Settings

_CONTROL = "control"
# These are multiples of --seconds.
_TIMED_WRITES = 50
_READ_TIME = 0.2
_WRITE_TIME = 0.7
_IDLE_TIME = 12  # idle questions run every four seconds, and idle threads wake every ten


def parse_options() -> argparse.Namespace:
    """Return the options, or exit with a message if one is invalid."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.watch", description=__doc__)
    add = parser.add_argument
    add("--peers", type=Path, metavar="DIR", help="from setup.sh (default: PATH and this Python)")
    control = "the checkout that the control cluster runs (default: this one)"
    add("--control", type=checkout_folder, default=str(THIS_CHECKOUT), metavar="DIR", help=control)
    for option, default, meaning in (
        ("--rounds", 3, "how often delays, reads and writes are measured"),
        ("--seconds", 1.0, "scales the duration of each measurement"),
        ("--watchers", 1000, "threads that each watch or poll a key of their own"),
        ("--churn", 100_000, "watches that come and go at the end"),
    ):
        add(option, type=type(default), default=default, help=f"{meaning} (default: {default})")
    options = parser.parse_args()
    for name, bound in ("rounds", 0), ("seconds", 0), ("watchers", HOSTS - 1), ("churn", 0):
        if not bound < getattr(options, name) < math.inf:
            parser.error(f"--{name} must be a number above {bound}")
    return options


def measure_round(clusters: list[tuple[str, Cluster]], seconds: float) -> Round:
    """Measure each cluster in turn, while the others are idle."""
    results: Round = {}
    for name, cluster in clusters:
        results[name] = {"delay": cluster.delay(math.ceil(_TIMED_WRITES * seconds))}
        if name != "etcd":
            results[name]["reads"] = cluster.reads(_READ_TIME * seconds)
            results[name]["writes"] = cluster.writes(_WRITE_TIME * seconds)
        cluster.check_leader()
    return results


def _row(title: str, workload: str, key: str, baseline: str = "") -> Row:
    return Row(title, Figure(workload, key), Figure(workload, baseline) if baseline else None)


def _rows() -> Iterator[Row]:
    yield _row("a write on a follower, ms", "delay", "write")
    yield _row("from its start to a watcher on the other, ms", "delay", "watcher")
    yield _row("  watcher / write (target: at most 1.5)", "delay", "watcher", "write")
    yield _row("a query on a follower, µs", "reads", "query")
    yield _row("get(), µs", "reads", "get")
    yield _row("  query / get (at least 100)", "reads", "query", "get")
    for threads in WRITER_THREADS:
        alone = f"alone {threads}"
        yield _row(f"writes/s without watchers, {threads} at a time", "writes", alone)
        for keys in "unwatched", "watched":
            title = f"  with / without, {keys} keys (at least 0.8)"
            yield _row(title, "writes", f"{keys} {threads}", alone)
    yield _row("% of a core, without readers", "idle", "nobody")
    yield _row("% of a core, with idle watchers", "idle", "watching")
    yield _row("% of a core, with polling each second", "idle", "polling")
    yield _row("  polls/s achieved", "idle", "polls")
    yield _row("  watching / polling (at most 0.1)", "idle", "watching", "polling")
    yield _row("  the same, less the use without readers", "idle", "net watching", "net polling")


def summarize(rounds: list[Round]) -> Iterator[str]:
    """Yield the lines of a table, with the median and range of the rounds."""
    names = system_names(rounds)
    table = [["", *names]]
    for row in _rows():
        cells = [_cell(row.values(rounds, name)) for name in names]
        table.append([row.title, *cells])
    for title, *cells in table:
        yield (title.ljust(50) + "".join(cell.ljust(26) for cell in cells)).rstrip()


def _cell(values: list[float]) -> str:
    if len(values) == 1:
        return f"{values[0]:,.3f}"
    return median_and_range(values, len(values)) if values else ""


def main() -> None:
    """Run the benchmark."""
    options, began = parse_options(), time.monotonic()
    exit_on_signals()
    installation = Installation(options.peers and options.peers.resolve())
    ours = {OURS: str(THIS_CHECKOUT), _CONTROL: options.control}
    plan = {name: Settings(OURS, path, machine="dataclass") for name, path in ours.items()}
    plan |= {name: Settings(name) for name in installation.report({"etcd": SYSTEMS["etcd"]})}
    with ExitStack() as stack:
        clusters = {
            name: stack.enter_context(running(settings, installation, options.watchers))
            for name, settings in plan.items()
        }
        order, rounds = list(clusters.items()), []
        for number in range(options.rounds):
            rounds.append(measure_round(order, options.seconds))
            order.reverse()  # so that a drift in the machine's speed favors no system
            print(f"round {number + 1} ended after {time.monotonic() - began:.0f} s", flush=True)
        for name in ours:
            rounds[-1][name]["idle"] = clusters[name].idle(_IDLE_TIME * options.seconds)
        print(*summarize(rounds), sep="\n", flush=True)
    # These processes are new, because memory that the readers have freed would hide a leak.
    with running(Settings(OURS, ours[OURS]), installation, watchers=0) as cluster:
        for line in cluster.churn(options.churn):
            print(line, flush=True)
    print(f"took {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
