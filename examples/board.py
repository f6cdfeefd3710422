"""Feature flags and a counter: the state machine of `flask_app`, `django_app` and `grpc_app`."""

import json
from pathlib import Path
from typing import Any

from raft import Log, SnapshotReader

PAGE = Path(__file__).with_name("board.html").read_text()
"""The HTML template of the Flask and Django examples, in syntax that both engines support."""


class Board:
    """A state machine that holds the feature flags and the counter shown to all visitors."""

    def __init__(self) -> None:
        self.state: dict[str, Any] = {"count": 0, "flags": {}}

    def apply(self, log: Log) -> Any:
        """Apply a command: `{"flag": name, "is_on": true}`, or `{"count": 1}`."""
        command = json.loads(log.data)
        if "flag" in command:
            self.state["flags"][str(command["flag"])] = bool(command["is_on"])
            return None
        self.state["count"] += int(command["count"])
        return self.state["count"]

    def query(self, _: bytes) -> Any:
        """Return the entire state, regardless of the query."""
        return self.state

    def snapshot(self) -> bytes:
        """Return the state serialized as JSON."""
        return json.dumps(self.state).encode()

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the state with the contents of a snapshot."""
        self.state = json.loads(reader.read())
