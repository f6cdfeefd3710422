"""The dataclass of torture with `--snapshots`, and the bugs that can be planted under it."""

import logging
import re
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from raft import FSMSnapshot
from raft.state import StateMachine, command, query

SNAPSHOT_SECONDS = 0.6


@dataclass
class SlowRegisters(StateMachine):
    """Registers whose snapshot occupies the FSM thread like that of a large state."""

    values: dict[str, str] = field(default_factory=dict)  # as in `member.Registers`
    counter: int = 0  # for `watchers`

    @command
    def set_counter(self, value: int) -> None:
        self.counter = value

    @command
    def increment(self) -> int:
        self.counter += 1
        return self.counter

    @query
    def count(self) -> int:
        return self.counter

    @command
    def write(self, key: str, value: str) -> bool:
        self.values[key] = f"{self.values.get(key, '')} {value}"
        return True

    @command
    def cas(self, key: str, value: str, expected: str | None) -> bool:
        return self.get(key) == expected and self.write(key, value)

    @query
    def get(self, key: str) -> str | None:
        return self.values.get(key, "").rpartition(" ")[2] or None

    @query
    def has_had(self, key: str, value: str) -> bool:
        return value in self.values.get(key, "").split()

    def snapshot(self) -> FSMSnapshot:
        begun = time.monotonic_ns()
        time.sleep(SNAPSHOT_SECONDS)
        logging.getLogger(__name__).info("slow snapshot from=%d to=%d", begun, time.monotonic_ns())
        return super().snapshot()


def snapshot_spans(log: str) -> list[range]:
    """Return the `time.monotonic_ns` span of each snapshot in a server's log."""
    found = re.findall(r"slow snapshot from=(\d+) to=(\d+)", log)
    return [range(int(begun), int(ended)) for begun, ended in found]


def _ignore_floor() -> None:
    """Let a node answer queries from a state older than the one that a peer has shown."""
    patch("raft.engine.fsm.results.QueryQueue.raise_floor", lambda *_: None).start()


def _skip_peer_barrier() -> None:
    """Let a peer answer from whatever state it has."""

    def pass_at_once(_: object, callback: Callable[[Any], None]) -> None:
        barrier: Future[int] = Future()
        barrier.set_result(0)
        callback(barrier)

    target = "raft.engine.forwarding.peer_answers.PeerAnswers._after_read_barrier"
    patch(target, pass_at_once).start()


def _skip_watch_reset() -> None:
    """Let a waiting poll see a restore that is not committed."""
    patch("raft.engine.fsm.watches.Watches.reset", lambda _: None).start()


BUGS = {
    "no-watch-reset": _skip_watch_reset,
    "no-floor": _ignore_floor,
    "no-peer-barrier": _skip_peer_barrier,
}
