"""The server for the WAN measurements: the benchmark server with adjustable disk latency.

It accepts these additional commands:

    last      return the index of the last log entry
    fill      write `count` commands of size `bytes`, many at a time
    disk      add a delay of `seconds` to each write to the store
"""

import time
from collections.abc import Sequence
from typing import Any

from benchmarks.member import TIMEOUT, Handlers, main
from raft import Log, Raft
from raftsqlite import SQLiteStore


class SlowStore(SQLiteStore):
    """A store whose writes take longer, as on a slow disk."""

    delay = 0.0

    def set(self, key: bytes, value: bytes) -> None:
        """Store a value, late."""
        time.sleep(self.delay)
        super().set(key, value)

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store entries, late."""
        time.sleep(self.delay)
        super().store_logs(logs)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        """Replace the end of the log, late."""
        time.sleep(self.delay)
        super().replace_suffix(first, logs)


def orders(node: Raft) -> Handlers:
    """Return what a node does for `tests.faults.wan` alone."""

    def fill(order: dict[str, Any]) -> None:
        command = bytes(order["bytes"])
        for future in [node.apply(command, TIMEOUT) for _ in range(order["count"])]:
            future.result(TIMEOUT)

    def slow_down(order: dict[str, Any]) -> None:
        SlowStore.delay = order["seconds"]

    return {"last": lambda _: node.last_index(), "fill": fill, "disk": slow_down}


if __name__ == "__main__":
    main(SlowStore, orders)
