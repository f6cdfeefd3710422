"""Count the leader's messages in simulated clusters of three voters and many non-voters.

benchmarks/README.md defines the figures.
"""

import argparse
import logging

from benchmarks.fleet.simulated import VOTERS, Fleet
from raft.cli.cluster_output import align

_RATE = 1000.0  # requests a second
_IDLE_SECONDS, _BUSY_SECONDS = 6.0, 1.0
_ROWS = (
    "servers",
    "messages per write, at 1,000 a second",
    "messages per linearizable read",
    "idle messages a second, for each non-voter",
    "pause of a switch, at 10 MB and 1 Gbit/s",
)


def measure(size: int) -> list[str]:
    """Return the table's column for a cluster of `size` servers."""

    def count_messages(fleet: Fleet) -> list[str]:
        voters_idle = fleet.measure(_IDLE_SECONDS).messages
        fleet.grow(size)
        idle, nonvoters = fleet.measure(_IDLE_SECONDS).messages, len(fleet.nonvoters)
        loads = [fleet.measure(_BUSY_SECONDS, method, _RATE) for method in ("call", "query")]
        per_request = [f"{(each.messages - idle) / each.requests:.1f}" for each in loads]
        return [*per_request, f"{(idle - voters_idle) / nonvoters:.1f}" if nonvoters else "-"]

    def switch(fleet: Fleet) -> str:
        fleet.grow(size)
        return f"{fleet.switch_pause('new'):.2f} s"

    return [str(size), *Fleet().run(count_messages), Fleet(release="old").run(switch)]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet", description=__doc__)
    parser.add_argument("--servers", type=int, nargs="+", default=[3, 50, 100], metavar="N")
    sizes = parser.parse_args().servers
    if min(sizes) < len(VOTERS):
        parser.error(f"--servers counts the {len(VOTERS)} voters too")
    logging.disable(logging.CRITICAL)
    print("\n".join(align(list(zip(_ROWS, *map(measure, sizes), strict=True)))))


if __name__ == "__main__":
    main()
