"""The command line of the benchmark."""

import argparse
import math

from benchmarks.harness.command import parse_with_common_options, subset_of
from benchmarks.web.settings import LOADS, OURS, SYSTEMS, Load

_MAX_DELAY_MS = 1000  # the limit of slow_disk.c


def parse_options() -> argparse.Namespace:
    """Return the options, or exit with a message if one is invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.web",
        description="Compare a web worker's reads and writes with etcd, Postgres and Redis.",
    )
    add = parser.add_argument
    add("--systems", type=subset_of(SYSTEMS), help=f"default: {','.join(SYSTEMS)}")
    loads = "each is OPERATION:PROCESSESxTHREADS (default: %(default)s)"
    add("--loads", type=_parse_loads, default=",".join(LOADS), help=loads)
    for option, default, unit, meaning in (
        ("--rounds", 5, "N", "how often each system is measured"),
        ("--seconds", 1.5, "SECONDS", "the duration of one measurement"),
        ("--pause", 0.0, "SECONDS", "the mean of a random pause before each call"),
        ("--sync-delay", 0.0, "MS", "added to each disk sync of every server"),
        ("--net-delay", 0.0, "MS", "added to a round trip between nodes; runs this library alone"),
        ("--distant-follower", 0.0, "MS", "like --net-delay, but only for one follower's links"),
    ):
        meaning += " (default: %(default)s)"
        add(option, type=type(default), default=default, metavar=unit, help=meaning)
    add("--together", action="store_true", help="start the systems once, for many short rounds")
    add("--threads", action="store_true", help="show the usage of each thread of this library")
    add("--machines", action="store_true", help="compare a dataclass with a hand-written machine")
    options = parse_with_common_options(parser)

    for name in ("rounds", "seconds"):
        if not 0 < getattr(options, name) < math.inf:
            parser.error(f"--{name} must be a positive number")
    if not 0 <= options.pause < math.inf:
        parser.error("--pause must be zero or a positive number")
    for name in ("sync_delay", "net_delay", "distant_follower"):
        if not 0 <= getattr(options, name) < _MAX_DELAY_MS:
            parser.error(f"--{name.replace('_', '-')} must be from 0 to under {_MAX_DELAY_MS} ms")
    if options.net_delay and options.distant_follower:
        parser.error("use either --net-delay or --distant-follower")
    if options.machines:
        if options.systems or options.checkout:
            parser.error("--machines cannot be combined with --systems or --checkout")
        options.systems = [OURS]
    is_delayed = options.net_delay or options.distant_follower
    options.systems = options.systems or ([OURS] if is_delayed else list(SYSTEMS))
    if is_delayed and options.systems != [OURS]:
        parser.error("only this library's links can be delayed: leave the peers out of --systems")
    if options.checkout and OURS not in options.systems:
        parser.error(f"--checkout needs {OURS} in --systems")
    return options


def _parse_loads(text: str) -> list[str]:
    loads = list(dict.fromkeys(text.split(",")))
    try:
        for load in loads:
            Load.parse(load)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return loads
