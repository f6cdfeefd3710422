"""The options and the signal handling that the benchmarks' commands have in common."""

import argparse
import importlib.util
import signal
import sys
from collections.abc import Callable, Collection
from pathlib import Path

from benchmarks.harness.processes import THIS_CHECKOUT


def parse_with_common_options(
    parser: argparse.ArgumentParser, *, can_plot: bool = True
) -> argparse.Namespace:
    """Add the common options and parse the arguments. Exit with a message if one is invalid."""
    add = parser.add_argument
    add("--peers", type=Path, metavar="DIR", help="from setup.sh (default: PATH and this Python)")
    also = "another checkout of this library to measure in each round; may be repeated"
    add("--checkout", type=Path, action="append", default=[], metavar="DIR", help=also)
    add("--json", type=Path, metavar="FILE", help="write all figures to FILE after each round")
    add("--load", type=Path, metavar="FILE", help="read a file of --json instead of measuring")
    parser.set_defaults(plot=None)
    if can_plot:
        add("--plot", type=Path, metavar="FILE.svg", help="plot the figures with matplotlib")
    options = parser.parse_args()

    for checkout in options.checkout:
        if not (checkout / "raft" / "__init__.py").is_file():
            parser.error(f"--checkout: {checkout} is not a checkout of this library")
    if options.peers and not (options.peers / "venv").is_dir():
        parser.error(f"--peers: first run `sh benchmarks/setup.sh {options.peers}`")
    if options.load and not options.load.is_file():
        parser.error(f"--load: {options.load} is not a file")
    for output in (options.json, options.plot):
        if output and not output.parent.is_dir():
            parser.error(f"cannot write {output}, because its folder does not exist")
    if options.plot and importlib.util.find_spec("matplotlib") is None:
        parser.error("--plot needs matplotlib: pip install matplotlib")
    if not options.load and not sys.platform.startswith("linux"):
        parser.error("this benchmark needs Linux, because it reads /proc")
    return options


def name_checkouts(system: str, others: Collection[Path]) -> dict[str, str]:
    """Return the paths of this checkout and the others, by their names in the report."""
    checkouts = {system: str(THIS_CHECKOUT)}
    for path in others:
        name = f"{system} {path.resolve().name}"
        checkouts[f"{system} {path}" if name in checkouts else name] = str(path.resolve())
    return checkouts


def subset_of(known: Collection[str]) -> Callable[[str], list[str]]:
    """Return an argument type for a comma-separated list of known names."""

    def parse(text: str) -> list[str]:
        names = list(dict.fromkeys(text.split(",")))
        for name in names:
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return names

    return parse


def exit_on_signals() -> None:
    """Unwind on SIGTERM and SIGHUP. The children have their own sessions, and would survive."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))
