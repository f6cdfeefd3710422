"""Auctions with deadlines. Only a command decides that a lot has ended.

Serve the class with `raft serve auctions:Auctions`, and run `python auctions.py` on each host.

`close` arrives a little late, so let your `bid` command refuse a lot that is closed, or that has
`end <= self.now`. A leader whose clock is fast closes lots early.
"""

import logging
import time
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from raft import RaftClient, RaftError
from raft.state import StateMachine, command, query

logger = logging.getLogger(__name__)


@dataclass
class Auctions(StateMachine):
    """The lots. Queries and watches must ask `closed`, and not the clock, whether one has ended."""

    ends: dict[str, datetime] = field(default_factory=dict)  # of the open lots
    closed: list[str] = field(default_factory=list)

    @command
    def offer(self, lot: str, duration: timedelta) -> None:
        """Open a lot."""
        self.ends[lot] = self.now + duration

    @command
    def close(self) -> None:
        """Close the lots whose time has passed. This is harmless if it runs early or twice."""
        for lot in [lot for lot, end in self.ends.items() if end <= self.now]:
            del self.ends[lot]
            self.closed.append(lot)

    @query
    def first_end(self) -> datetime | None:
        """Return the time at which the next lot ends."""
        return min(self.ends.values(), default=None)


def close_lots(cluster: RaftClient) -> None:
    """Send `close` whenever a lot seems to have ended. Never returns."""
    auctions = Auctions.connect(cluster)
    while True:
        time.sleep(0.5)
        try:
            end = auctions.first_end()
            if end and end.timestamp() <= time.time():
                auctions.close()
        except RaftError:
            logger.exception("cannot close the auctions")


if __name__ == "__main__":
    close_lots(RaftClient())
