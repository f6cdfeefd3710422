"""Counts how long no leader has heard from a member, so that dead servers can be removed.

A leader counts only the time in which it runs and calls the member. Its heartbeats pass the counts
to the voters, and the next leader goes on from them. They are not stored, so a restart of all
voters begins them again.
"""

import json
import math
from collections.abc import Iterable

from raft.consensus.context import NodeContext
from raft.types import ServerID

# Older counts are not taken over, because their members may have answered since.
_MAX_AGE_TIMEOUTS = 60
# A leader repeats its counts sooner than this. A Go leader may send none instead.
_REPEAT_TIMEOUTS = 3


class Silences:
    """Only the main thread calls `begin_term` and `count`. Any thread may call the rest."""

    def __init__(self, context: NodeContext) -> None:
        self._now, self._config = context.runtime.monotonic, context.config
        self._seconds: dict[ServerID, float] = {}
        self._counted_at = -math.inf
        self._learned = b"", -math.inf  # from a leader, and when
        self.ended_at = -math.inf  # when a silent member last answered

    def learn(self, encoded: bytes) -> None:
        """Keep the counts of the present leader, in case this server becomes the next."""
        now = self._now()
        if encoded or now > self._learned[1] + _REPEAT_TIMEOUTS * self._timeout():
            self._learned = encoded, now

    def begin_term(self) -> None:
        """Go on from the latest counts, of the last leader or of this server's last term."""
        (encoded, learned_at), now = self._learned, self._now()
        if learned_at > self._counted_at:
            self._seconds = _decode(encoded)
        if now - max(learned_at, self._counted_at) > _MAX_AGE_TIMEOUTS * self._timeout():
            self._seconds = {}
        self._counted_at = now

    def count(self, silent: Iterable[ServerID]) -> None:
        """Add the time since the last call to the `silent` members, and reset all others."""
        now = self._now()
        # A longer gap between two calls was a pause of this process.
        step, self._counted_at = min(now - self._counted_at, self._timeout()), now
        before, self._seconds = self._seconds, {each: self.seconds(each) + step for each in silent}
        if before.keys() - self._seconds.keys():
            self.ended_at = now

    def silent_members(self) -> int:
        return len(self._seconds)

    def seconds(self, server_id: ServerID) -> float:
        return self._seconds.get(server_id, 0.0)

    def encode(self) -> bytes:
        """Return the counts for a heartbeat. They replace all earlier ones, even if empty."""
        counts = {i: round(each, 1) for i, each in self._seconds.items() if each > self._timeout()}
        return json.dumps(counts).encode()

    def _timeout(self) -> float:
        return self._config.heartbeat_timeout


def _decode(encoded: bytes) -> dict[ServerID, float]:
    try:
        return {i: float(each) for i, each in json.loads(encoded).items() if 0 < each < 1e12}
    except ValueError, TypeError, AttributeError, RecursionError:
        return {}
