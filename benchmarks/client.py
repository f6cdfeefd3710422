"""A load generator that calls a node through `RaftClient`, for `benchmarks.bench_growth`.

It accepts the same JSON requests as `benchmarks.member`.
"""

import sys
from functools import partial

from benchmarks.member import TIMEOUT, serve_requests
from raft.client import RaftClient


def main() -> None:
    """Connect to the socket given on the command line, and handle requests until stdin closes."""
    with RaftClient(sys.argv[1]) as client:
        serve_requests(
            lambda: client.leader_with_id()[1],
            {
                "call": lambda command: client.call(command, TIMEOUT),
                "query": lambda question: client.query(question, TIMEOUT),
            },
            lambda command: partial(client.call, command, TIMEOUT),
        )


if __name__ == "__main__":
    main()
