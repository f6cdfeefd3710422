"""The running hash of the commands' outcomes, by which the leader notices a server that differs."""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from typing import Any

from raft.encoding.results import Raised
from raft.encoding.sql_control import Outcomes
from raft.encoding.values import digest_value
from raft.types import Log

# A peer's report is up to two seconds old. One that is older than this many commands is skipped.
_HISTORY_LENGTH = 1 << 15
_SET_TAG = b"\xd9\x01\x02"  # CBOR's tag of a set, whose order differs between processes

Link = tuple[int, int, int]  # the fields of `Outcomes`, which would be slower to build


class RunningHash:
    """The hash as of each recent command. Only the state machine's thread changes it."""

    def __init__(self) -> None:
        self.load(None)

    def load(self, stored: str | None) -> None:
        """Forget the history, and continue from a result of `encode`."""
        index, appended_at, checksum = map(int, (stored or "0 0 0").split())
        self._history: deque[Link] = deque([(index, appended_at, checksum)], _HISTORY_LENGTH)

    @staticmethod
    def encode(link: Link) -> str:
        """Return the text that the state stores."""
        return f"{link[0]} {link[1]} {link[2]}"

    def follow(self, links: list[Link], log: Log, result: Any, packed: bytes, rows: int) -> None:
        """Add a command that has changed `rows` rows to `links`, the uncommitted commands."""
        if isinstance(result, Raised):
            # The text may name a Python object, and differs between versions of SQLite.
            packed, rows = type(result.error).__name__.encode(), 0
        elif _SET_TAG in packed and not isinstance(result, BaseException):
            packed = digest_value(result)
        previous = (links or self._history)[-1][2]
        links.append((log.index, log.appended_at, zlib.crc32(packed, previous + rows + 1)))

    def extend(self, links: Sequence[Link]) -> None:
        """Publish the hashes of committed commands."""
        self._history.extend(links)

    def latest(self) -> Outcomes:
        """Return the current hash. For any thread."""
        return Outcomes(*self._history[-1])

    def checksum_at(self, other: Outcomes) -> int | None:
        """Return the hash as of the entry of `other`, or None if it is unknown. For any thread."""
        history = list(self._history)
        at = bisect_left(history, other[:2])
        return history[at][2] if at < len(history) and history[at][:2] == other[:2] else None
