"""The follower's side of lease reads: the promise not to elect another leader for a while.

With `Config.lease_reads`, each heartbeat response states for how long this server will neither vote
for another server nor campaign. The leader relies on these promises to serve reads without
contacting its peers (`consensus/read_lease.py`). A promise must therefore survive a
newer term, the loss of the known leader, a change of settings and a restart. Only the leader can
end a promise early, by campaigning itself or by transferring leadership.

A restarted server does not remember its promises, so it waits for the longest duration that it may
have promised. That duration is written to the stable store before the first promise is made, and is
lowered only after all longer promises have expired.
"""

from collections.abc import Callable

from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState, read_value
from raft.interfaces import StableStore
from raft.types import ServerID

PROMISE_KEY = b"Promise"

# The longest time for which a follower promises not to elect another leader, in seconds. A
# restarted server may have to wait this long before it votes.
_MAX_PROMISE_SECONDS = 10.0


class LeasePromise:
    """Maintains `NodeState.lease_promise`. Main thread only, except for `offer`."""

    def __init__(self, context: NodeContext, stable: StableStore, state: NodeState) -> None:
        self._runtime, self._config = context.runtime, context.config
        self._stable = stable
        self._state = state
        # Invariant: no promise that is still in force was made for longer than `_stored_ms`.
        self._stored_ms = 0  # the duration recorded in the stable store
        self._duration_ms = 0  # how long each new heartbeat response rules out another leader
        # Until this time, a promise that was made for longer than `_duration_ms` may be in force.
        self._old_promises_expire_at = 0.0

    def load(self) -> None:
        """Refuse to vote for the stored duration, because a promise may have preceded the stop."""
        self._stored_ms = read_value(self._stable, PROMISE_KEY, int, 0)
        self._old_promises_expire_at = self._runtime.elapsed() + self._stored_ms / 1000
        self._state.lease_promise = ("", self._old_promises_expire_at)

    def update_duration(self) -> Callable[[], None] | None:
        """Adjust the duration to the settings. Return the write that completes that, if any."""
        wanted = 0
        if self._config.lease_reads:
            wanted = int(min(self._config.heartbeat_timeout, _MAX_PROMISE_SECONDS) * 1000)
        if wanted == self._duration_ms == self._stored_ms:
            return None
        if wanted <= self._stored_ms:
            before, self._duration_ms = self._duration_ms, wanted
            # Read the clock after setting `_duration_ms`. `offer` reads them in the opposite order,
            # so every promise of the old duration starts before `now`.
            now = self._runtime.elapsed()
            if wanted < before:
                self._old_promises_expire_at = max(
                    self._old_promises_expire_at, now + before / 1000
                )
            if wanted == self._stored_ms or now < self._old_promises_expire_at:
                return None

        def persist() -> None:
            self._stable.set(PROMISE_KEY, b"%d" % wanted)
            self._stored_ms = self._duration_ms = wanted

        return persist

    def offer(self) -> tuple[int, float]:
        """Prepare a promise not to elect another leader, for a heartbeat response. Thread-safe.

        Return its duration in milliseconds and its expiry time. The promise takes effect only once
        `NodeState.try_record_heartbeat` has accepted it.
        """
        if not self._duration_ms:
            return 0, 0.0
        now = self._runtime.elapsed()
        length = self._duration_ms
        return length, now + length / 1000

    def forbids_vote_for(self, candidate: ServerID) -> bool:
        """Return True if this server has promised a leader not to elect `candidate` yet.

        The candidate may be this server itself.

        The thread that handles heartbeats can make new promises as long as a leader is known. The
        main thread must therefore call this only after ensuring that no leader is known.
        """
        leader, until = self._state.lease_promise
        return candidate != leader and self._runtime.elapsed() < until
