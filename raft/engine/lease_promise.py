"""What a server promises its leader, so that it can answer reads without asking (departure 23).

With `Config.lease_reads` the answer to a heartbeat says for how long this server votes for nobody
else and does not campaign. The leader counts on that (`engine/roles/leadership/read_lease.py`). So a promise
is kept whatever happens meanwhile: a newer term, a forgotten leader, other settings, a restart.
Only the leader itself can end it: by a candidacy of its own, or by handing leadership over.

A server that starts has forgotten what it promised. So it waits as long as it may have promised at
most. The stable store holds that number before the first promise is made, and a smaller one only
when all longer promises are over.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.engine.context import World
from raft.engine.state import NodeState, read_value
from raft.interfaces import StableStore
from raft.types import ServerID

PROMISE_KEY = b"Promise"

_LONGEST = 10.0  # seconds; after a start nobody may be elected for so long


class Promise:
    """The promise of one server. Main thread only, but for `offer`. `NodeState` holds its end."""

    def __init__(self, world: World, stable: StableStore, state: NodeState) -> None:
        self._runtime, self._config = world.runtime, world.config
        self._stable = stable
        self._state = state
        # Milliseconds. Invariant: no promise that is not over was longer than `_noted`.
        self._noted = 0  # durable
        self._length = 0  # of new ones
        self._longer_until = 0.0  # until then a promise of more than `_length` may last

    def load(self) -> None:
        """Keep what may have been promised before the start; the constructing thread."""
        self._noted = read_value(self._stable, PROMISE_KEY, int, 0)
        self._longer_until = self._runtime.elapsed() + self._noted / 1000
        self._state.promised = ("", self._longer_until)

    def plan(self) -> Callable[[], None] | None:
        """Adapt to the settings; return what has to be written for that, None for nothing."""
        longest = min(self._config.heartbeat_timeout, _LONGEST)
        wanted = int(longest * 1000) if self._config.lease_reads else 0
        if wanted == self._length == self._noted:
            return None
        if wanted <= self._noted:
            before, self._length = self._length, wanted
            now = self._runtime.elapsed()  # after that: `offer` reads them in the other order
            if wanted < before:
                self._longer_until = max(self._longer_until, now + before / 1000)
            if wanted == self._noted or now < self._longer_until:
                return None

        def note() -> None:
            self._stable.set(PROMISE_KEY, b"%d" % wanted)
            self._noted = self._length = wanted

        return note

    def offer(self) -> tuple[int, float]:
        """Return for how many milliseconds to promise something, and when that ends; any thread.

        It counts once `NodeState.contact` has taken it.
        """
        if not self._length:
            return 0, 0.0
        now = self._runtime.elapsed()
        length = self._length
        return length, now + length / 1000

    def binds_against(self, candidate: ServerID) -> bool:
        """Tell whether a promise forbids to vote for a server, which may be this one.

        The thread that answers heartbeats makes promises while a leader is known. So the main
        thread asks this only after it has seen or made sure that none is known.
        """
        leader, until = self._state.promised
        return candidate != leader and self._runtime.elapsed() < until
