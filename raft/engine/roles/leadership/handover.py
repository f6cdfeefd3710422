"""Reasons for a leader to hand leadership over without being asked.

- `SetClock`: its wall clock has jumped, for example because NTP set it after a boot.
- `FullDisk`: its disk is almost full, or its state machine lags.
- `LostSnapshot`: it can neither read nor take the snapshot that a follower needs.
- `Preference`: a healthy voter has a higher `Config.priority`.

`transfer.py` carries the handover out.
"""

from __future__ import annotations

from functools import partial

from raft.engine.core import Core
from raft.engine.inbox_messages import ForLeader, SnapshotWanted
from raft.engine.roles.leadership.peers import Peers
from raft.engine.roles.leadership.timers import Due
from raft.engine.roles.leadership.transfer import Transfers
from raft.engine.roles.leadership.user_restore import UserRestores
from raft.errors import DiskFullError
from raft.types import Peer, ServerID, ServerSuffrage

# The wall clock error, in nanoseconds, that triggers a leadership transfer. A smaller error does
# not justify the interruption.
_MOST_WRONG = 5 * 10**9
_CLOCK_RETRY_TIMEOUTS = 10.0  # election timeouts between transfers after a clock jump

# The number of election timeouts that an unhealthy leader waits before a leadership transfer, both
# after its election and between attempts.
_HEALTH_RETRY_TIMEOUTS = 10.0

_SNAPSHOT_RETRY_TIMEOUTS = 10.0  # election timeouts between attempts to replace a lost snapshot

# Election timeouts for which a higher-priority voter must stay healthy before it gets leadership.
_WHILE = 10.0
_LONGEST = 3600.0  # The maximum backoff between transfers to a higher-priority voter, in seconds.
# The transfer backoff is reset once this multiple of it has passed since the last transfer.
_FORGIVEN = 10.0


class SetClock:
    """Ends the leader's term if the wall clock has jumped. Main thread only.

    Within a term, entry timestamps follow a monotonic clock (see `timers.py`), so that a clock jump
    cannot expire TTLs early. If the timestamps end up far from the wall clock, only a new term can
    realign them.
    """

    def __init__(self, core: Core, due: Due, transfers: Transfers) -> None:
        self._core = core
        self._due = due
        self._transfers = transfers
        self._next_at = 0.0

    def on_tick(self, now: float, *, is_busy: bool) -> str:
        """Start a leadership transfer if the wall clock has jumped, unless `is_busy` is set.

        `is_busy` means that a transfer or user restore is in progress. Return a reason to step down
        if there is no other voter to take over, and "" otherwise.
        """
        core, wrong = self._core, abs(self._core.runtime.wall_time_ns() - self._due.real_now())
        if wrong < _MOST_WRONG or now < self._next_at or is_busy:
            return ""
        if not core.membership.latest.has_other_voter(core.local_id):
            return "its wall clock jumped"
        self._next_at = now + core.config.election_timeout * _CLOCK_RETRY_TIMEOUTS
        self._transfers.hand_over("local wall clock jumped")
        return ""


class FullDisk:
    """Transfers leadership if the leader's disk is full or its FSM lags. Main thread only.

    A transfer starts only if another voter is healthy. While the disk is full, the leader also
    rejects client entries before they are written or sent, so they are certain to have no effect.

    The store reserves space for essential writes: votes, no-ops, membership changes and compaction.
    A write that still fails is handled like any other disk failure.
    """

    def __init__(self, core: Core, transfers: Transfers) -> None:
        self._core = core
        self._transfers = transfers
        self._may_hand_over_at = self._later()

    def _later(self) -> float:
        """Return the earliest time for the next transfer attempt, counted from now."""
        return (
            self._core.runtime.monotonic()
            + self._core.config.election_timeout * _HEALTH_RETRY_TIMEOUTS
        )

    def refusal(self) -> DiskFullError | None:
        """Return the error for client entries while the disk is full, or None if it has space."""
        if not self._core.disk.is_full:
            return None
        return DiskFullError(
            f"the disk of {self._core.local_id} is almost full: free some space there"
        )

    def on_tick(self, now: float, *, is_busy: bool) -> None:
        """Recheck free disk space, and transfer leadership if this node is unhealthy.

        No transfer starts while `is_busy` is set, which means that a transfer or user restore is in
        progress. A newly elected leader also waits, so that leadership does not keep rotating among
        servers that are each slow at times.
        """
        core, is_late = self._core, self._core.is_late()
        core.compaction.make_room(core.leadership)
        if core.disk.is_full:
            core.disk.look_for_room()
        if not (core.disk.is_full or is_late) or now < self._may_hand_over_at or is_busy:
            return
        if self._transfers.is_any_well():
            self._may_hand_over_at = self._later()
            reason = "own disk is full" if core.disk.is_full else "own state machine lags"
            self._transfers.hand_over(reason)


class LostSnapshot:
    """Recovers when the leader cannot read the snapshot that a follower needs. Main thread only.

    The follower cannot catch up without a snapshot, and the quorum may depend on it. The leader's
    FSM still has the full state, so the leader takes a new snapshot. If that fails, it transfers
    leadership to an up-to-date voter.
    """

    def __init__(
        self, core: Core, term: int, peers: Peers, transfers: Transfers, restores: UserRestores
    ) -> None:
        self._core = core
        self._term = term
        self._peers = peers
        self._transfers = transfers
        self._restores = restores
        self._next_at = float("-inf")

    def wanted(self, message: SnapshotWanted) -> None:
        """Take a replacement snapshot, at a limited rate because the state may be large."""
        core = self._core
        now = core.runtime.monotonic()
        if message.term != self._term or now < self._next_at:
            return
        self._next_at = now + core.config.election_timeout * _SNAPSHOT_RETRY_TIMEOUTS
        core.logger.error("cannot read the snapshot that a peer needs, taking a new one")
        core.snapshotter.take_now(self._taken)

    def _taken(self, error: BaseException | None) -> None:
        self._core.inbox.post(ForLeader(self._term, partial(self._go_on, error)))

    def _go_on(self, error: BaseException | None) -> None:
        """Resume replication with the new snapshot, or transfer leadership if taking it failed."""
        if error is None:
            self._peers.probe_again()
            return
        self._core.logger.error("failed to take a replacement snapshot error=%s", error)
        if self._restores.refusal() is None:  # a user restore takes precedence over a transfer
            self._transfers.hand_over("cannot read or take a snapshot for a peer")


class Preference:
    """Selects a higher-priority voter for a leadership transfer (thesis 3.10). Main thread only.

    Each server reports its priority in its responses. A voter is selected once it has been healthy
    for a waiting period. That period doubles if leadership soon returns from the voter, so that a
    server that fails repeatedly does not keep disrupting the cluster.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._chosen: ServerID = ""
        self._since = 0.0  # when `_chosen` became the best healthy candidate

    def look(self, now: float) -> Peer | None:
        """Return the higher-priority peer that should take over leadership now, or None."""
        core = self._core
        well = [peer for peer in core.peers() if self._is_well(peer)]
        best = max(well, key=lambda peer: peer.priority, default=None)
        if best is None or best.priority <= core.config.priority:
            self._chosen = ""
            return None
        if best.id != self._chosen:
            self._chosen, self._since = best.id, now
        shortest = _WHILE * core.config.election_timeout
        handed_at, pause = core.elections.handed_over.get(best.id, (now, shortest))
        if now - handed_at > _FORGIVEN * pause:
            pause = shortest
        if now - self._since < pause:
            return None
        self._since = now
        core.elections.handed_over[best.id] = (now, min(2.0 * pause, _LONGEST))
        return best

    def _is_well(self, peer: Peer) -> bool:
        """Return True if the peer is a trusted voter that is reachable and nearly caught up."""
        config = self._core.config
        is_heard = not peer.failures and (peer.last_contact or 0.0) < config.heartbeat_timeout
        is_close = (peer.lag or 0) <= 2 * config.max_append_entries
        counts = peer.counts is True and peer.suffrage is ServerSuffrage.VOTER
        return is_heard and is_close and counts
