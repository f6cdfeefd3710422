"""A state machine like the tutorial's, whose results depend on the release that applies them."""

from __future__ import annotations

import json
import os

from raft import Log, SnapshotReader
from raft.shared import SharedMachine

ADD_MEGABYTE = b"add a megabyte"


class Seats:
    """The holder of each seat. Its snapshot is one JSON document."""

    def __init__(self) -> None:
        self.holds: dict[str, str] = {}

    def apply(self, log: Log) -> str:
        """Reserve a seat if it is free, and return its holder."""
        if log.data == ADD_MEGABYTE:
            self.holds |= {f"{log.index}.{number}": "x" * 985 for number in range(1000)}
            return ""
        seat, user = json.loads(log.data)
        return self.holds.setdefault(seat, f"{user} in {os.environ['RAFT_RELEASE']}")

    def query(self, question: bytes) -> str:
        """Return the holder of one seat."""
        return self.holds.get(question.decode(), "")

    def snapshot(self) -> bytes:
        """Return the whole state."""
        return json.dumps(self.holds).encode()

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the state with a snapshot."""
        self.holds = json.load(reader)


def machine() -> SharedMachine:
    """Return the seats together with the shared locks."""
    return SharedMachine(Seats())
