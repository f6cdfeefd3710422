"""The writes that the cluster has acknowledged, as a client in the guest reports them.

The client prints to a serial port that ends in a file outside the guest, which a power cut spares.
"""

import json
import time
from pathlib import Path
from typing import Any

_TIMEOUT = 600
_POLL_INTERVAL = 0.05

Sale = dict[str, Any]


class Ledger:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._excused = 0

    def sales(self) -> list[Sale]:
        return [each for each in self._read() if "error" not in each]

    def errors(self) -> list[str]:
        return [each["error"] for each in self._read() if "error" in each][self._excused :]

    def excuse_write_in_flight(self) -> int:
        """Allow one unknown outcome after a kill of the client's node. Return 1 if it occurred."""
        count = sum(each.startswith("OutcomeUnknownError(") for each in self.errors()[:1])
        self._excused += count
        return count

    def wait_for_sales(self, price: int, count: int = 10) -> None:
        """Wait until the code with this price has acknowledged `count` further writes."""
        known, deadline = len(self.sales()), time.monotonic() + _TIMEOUT
        while sum(sale["price"] == price for sale in self.sales()[known:]) < count:
            assert time.monotonic() < deadline, f"no sales at price {price}: {self._read()[-3:]}"
            time.sleep(_POLL_INTERVAL)

    def _read(self) -> list[dict[str, Any]]:
        lines = self._file.read_text().splitlines()
        return [json.loads(line) for line in lines if line.endswith("}")]


def check_state(node: str, stored: list[Sale], acknowledged: list[Sale]) -> None:
    """Assert that a node has each acknowledged sale unchanged, and no order twice."""
    lost = [sale for sale in acknowledged if sale not in stored]
    assert not lost, f"{node} has lost or changed {len(lost)} acknowledged writes: {lost[:3]}"
    orders = [sale["order"] for sale in stored]
    assert len(set(orders)) == len(orders), f"{node} has applied a write twice"
