"""Run simulated clusters that crash and recover, and print one line for each seed.

python -m raft.testing.simulation --count 20
python -m raft.testing.simulation --seed 17 --nodes 5 --verbose

Exit status: 0 if all seeds passed, 1 if any seed failed.
"""

import argparse
import logging
import sys
from collections.abc import Sequence

from raft.logs import write_directly
from raft.testing.simulation.random_faults import run_seed
from raft.testing.simulation.runtime import SimulationError


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds selected on the command line, and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m raft.testing.simulation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="number of consecutive seeds to run")
    parser.add_argument("--nodes", type=int, default=3, help="number of voters")
    parser.add_argument("--seconds", type=float, default=10.0, help="virtual seconds of faults")
    parser.add_argument("--verbose", action="store_true", help="print the full log of each run")
    options = parser.parse_args(arguments)
    if options.count < 1 or options.nodes < 1:
        parser.error("--count and --nodes must be at least 1")

    level = logging.DEBUG if options.verbose else logging.CRITICAL + 1
    logging.basicConfig(level=level, format="%(message)s", stream=sys.stdout)
    write_directly(options.verbose)  # log synchronously, so no record is dropped or reordered
    failed = 0
    for seed in range(options.seed, options.seed + options.count):
        try:
            result = run_seed(seed, options.nodes, options.seconds)
        except SimulationError as error:
            failed += 1
            replay = f"--seed {seed} --nodes {options.nodes} --seconds {options.seconds:g}"
            print(f"FAILED seed={seed}\n{error}\nreplay it with: {parser.prog} {replay}")
        else:
            fields = " ".join(f"{name}={value}" for name, value in result._asdict().items())
            print(f"seed={seed} {fields}", flush=True)
    print(f"passed={options.count - failed} failed={failed}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
