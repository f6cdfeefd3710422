"""The follower's side of lease reads: the promise not to elect another leader for a while.

With `Config.lease_reads`, each heartbeat response states for how long this server will neither vote
for another server nor campaign. The leader relies on these promises to serve reads without
contacting its peers (`engine/roles/leadership/read_lease.py`). A promise must therefore survive a
newer term, the loss of the known leader, a change of settings and a restart. Only the leader can
end it, by campaigning itself or by transferring leadership.

A restarted server does not remember its promises, so it waits for the longest duration that it may
have promised. That duration is written to the stable store before the first promise is made, and is
lowered only after all longer promises have expired.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.engine.context import World
from raft.engine.state import NodeState, read_value
from raft.interfaces import StableStore
from raft.types import ServerID

PROMISE_KEY = b"Promise"

_LONGEST = 10.0  # maximum promise in seconds, which bounds the election delay after a restart


class Promise:
    """Makes and enforces this server's lease promises. `NodeState.promised` holds the expiry.

    Main thread only, except for `offer`.
    """

    def __init__(self, world: World, stable: StableStore, state: NodeState) -> None:
        self._runtime, self._config = world.runtime, world.config
        self._stable = stable
        self._state = state
        # Durations are in milliseconds. Invariant: no unexpired promise was longer than `_noted`.
        self._noted = 0  # the duration recorded in the stable store
        self._length = 0  # the duration of new promises
        self._longer_until = 0.0  # until this time, a promise longer than `_length` may be in force

    def load(self) -> None:
        """At startup, assume that a promise of the stored duration was made just before."""
        self._noted = read_value(self._stable, PROMISE_KEY, int, 0)
        self._longer_until = self._runtime.elapsed() + self._noted / 1000
        self._state.promised = ("", self._longer_until)

    def plan(self) -> Callable[[], None] | None:
        """Adjust the promise duration to the current settings.

        Return the write that the caller must run to complete the change, or None if none is needed.
        """
        longest = min(self._config.heartbeat_timeout, _LONGEST)
        wanted = int(longest * 1000) if self._config.lease_reads else 0
        if wanted == self._length == self._noted:
            return None
        if wanted <= self._noted:
            before, self._length = self._length, wanted
            # Read the clock after setting `_length`. `offer` reads them in the opposite order, so
            # every promise of the old duration starts before `now`.
            now = self._runtime.elapsed()
            if wanted < before:
                self._longer_until = max(self._longer_until, now + before / 1000)
            if wanted == self._noted or now < self._longer_until:
                return None

        def note() -> None:
            self._stable.set(PROMISE_KEY, b"%d" % wanted)
            self._noted = self._length = wanted

        return note

    def offer(self) -> tuple[int, float]:
        """Return the duration in milliseconds and the expiry time of a new promise. Thread-safe.

        The promise takes effect only once `NodeState.contact` has accepted it.
        """
        if not self._length:
            return 0, 0.0
        now = self._runtime.elapsed()
        length = self._length
        return length, now + length / 1000

    def binds_against(self, candidate: ServerID) -> bool:
        """Return True if a promise forbids voting for `candidate`, which may be this server.

        The thread that handles heartbeats can make new promises as long as a leader is known. The
        main thread must therefore call this only after ensuring that no leader is known.
        """
        leader, until = self._state.promised
        return candidate != leader and self._runtime.elapsed() < until
