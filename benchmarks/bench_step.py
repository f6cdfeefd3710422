"""Measure the CPU time of a step of a durable function, in turns with release 0.3.0.

    python -m benchmarks.bench_step

Each version runs in a process of its own, with a single node and a worker. So the time is that of
the worker and the node together, without the sockets and followers that would dilute a difference.
The two processes take short turns, and the result is the median ratio of adjacent turns.

The exit status is 1 if a case exceeds its ratio in `LIMITS`.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from raft.folder import open_node
from raft.shared import Shared, SharedMachine, sleep, step
from raft.transport import InmemTransport

ROOT = Path(__file__).resolve().parents[1]
STEPS = 20  # of each run
RUNS = {"numbers": 3, "order": 3, "replays": 1, "rows": 1}  # in one turn
ORDER = {"id": 17, "customer": "ada@example.com", "lines": [{"sku": "tea", "cents": 900}] * 3}
CASES = {
    "numbers": "a step with two numbers as arguments",
    "order": "a step with a nested dict as argument",
    "replays": "a step and a sleep, with the replays that follow",
    "rows": "a step with 10,000 rows as argument and a sleep, with the reading and the replays",
}
LIMITS = {"numbers": 1.1, "order": 1.1, "replays": 1.1, "rows": 1.1}  # of the ratios


def charge(*_: Any) -> str:
    """Do nothing, so that only the library's own time is measured."""
    return "payment 17"


def read(page: int) -> list[dict[str, Any]]:
    """Return 1,000 rows, which fit into the result of one step."""
    return [{"id": page * 1000 + n, "email": f"u{n}@example.org"} for n in range(1000)]


def task(case: str, order: dict[str, Any]) -> None:
    """Run the steps of one case."""
    argument: object = order if case == "order" else 17
    if case == "rows":
        argument = [row for page in range(10) for row in step(read, page)]
    for number in range(STEPS):
        step(charge, argument, number)
        if case in ("replays", "rows"):
            sleep(0)


def serve(folder: str) -> None:
    """For each case named on standard input, print the CPU seconds per step."""
    transport = InmemTransport("n1:0")
    with open_node(folder, SharedMachine(), "n1", {"n1": "n1:0"}, transport=transport) as node:
        shared = Shared(node, timeout=60)
        function = shared.durable(task)
        with shared.work(threads=1):
            for line in sys.stdin:
                case, began = line.strip(), time.process_time()
                for _ in range(RUNS[case]):
                    function.start(case, ORDER).result(60)
                print((time.process_time() - began) / (RUNS[case] * STEPS), flush=True)


def _start(stack: ExitStack, sources: Path, folder: Path) -> subprocess.Popen[str]:
    # With -P, Python does not import `raft` from the working directory.
    command = [sys.executable, "-P", "-m", __spec__.name, "--serve", str(folder)]
    variables = os.environ | {"PYTHONPATH": f"{sources}:{ROOT}"}
    pipe = subprocess.PIPE
    return stack.enter_context(
        subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=variables)
    )


def _measure(process: subprocess.Popen[str], case: str) -> float:
    assert process.stdin is not None
    assert process.stdout is not None
    print(case, file=process.stdin, flush=True)
    return float(process.stdout.readline())


def compare(rounds: int, cases: list[str]) -> dict[str, float]:
    """Print and return the ratio of this checkout's CPU time to the release's, for each case."""
    ratios = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raft-bench-")))
        with tarfile.open(ROOT / "tests" / "released" / "0.3.0" / "sources.tar.xz") as archive:
            archive.extractall(folder, filter="data")
            release = folder / archive.getnames()[0]
        old, new = _start(stack, release, folder / "old"), _start(stack, ROOT, folder / "new")
        for case in cases:
            times: dict[object, list[float]] = {old: [], new: []}
            for number in range(rounds + 1):
                for process in (old, new) if number % 2 else (new, old):
                    times[process].append(_measure(process, case))
            before, after = times[old][1:], times[new][1:]  # the first round warms up
            samples = [b / a for a, b in zip(before, after, strict=True)]
            low, ratios[case], high = statistics.quantiles(samples)
            print(
                f"{CASES[case]}: {1e6 * statistics.median(after):.0f} us, against"
                f" {1e6 * statistics.median(before):.0f} us with 0.3.0;"
                f" ratio {ratios[case]:.3f} (quartiles {low:.2f} and {high:.2f})",
                flush=True,
            )
    return ratios


def main() -> int:
    """Run the benchmark as the command line says, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=100, help="turns of each version and case")
    parser.add_argument(
        "--cases", nargs="+", choices=CASES, default=list(CASES), help="all by default"
    )
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.serve)
        return 0
    if options.rounds < 2:
        parser.error("--rounds must be at least 2")
    ratios = compare(options.rounds, options.cases)
    return int(any(ratio > LIMITS[case] for case, ratio in ratios.items()))


if __name__ == "__main__":
    sys.exit(main())
