"""Run the benchmark of tasks, or load its saved figures, and print the summary."""

import json
import sys

from benchmarks.harness.command import exit_on_signals
from benchmarks.tasks.options import parse_options
from benchmarks.tasks.rounds import run_rounds
from benchmarks.tasks.summary import summarize


def main() -> int:
    """Return the exit status, which is 1 if a system has failed."""
    options = parse_options()
    if options.load:
        try:
            rounds, is_complete = json.loads(options.load.read_text())["rounds"], True
        except ValueError, KeyError, TypeError:
            sys.exit(f"--load: {options.load} was not written by --json")
    else:
        exit_on_signals()
        rounds, is_complete = run_rounds(options)
    print("\n".join(summarize(rounds)))
    return 0 if is_complete else 1


if __name__ == "__main__":
    sys.exit(main())
