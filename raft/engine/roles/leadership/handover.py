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

_MOST_WRONG = 5 * 10**9  # nanoseconds; for less it is not worth an interruption
_CLOCK_RETRY_TIMEOUTS = 10.0  # election timeouts between two tries

# Election timeouts of leading before it hands over, and between two tries.
_HEALTH_RETRY_TIMEOUTS = 10.0

_SNAPSHOT_RETRY_TIMEOUTS = 10.0  # election timeouts between two attempts

_WHILE = 10.0  # election timeouts
_LONGEST = 3600.0  # seconds
_FORGIVEN = 10.0  # so many whiles after a transfer the first one counts again


class SetClock:
    """Compares the times of one leadership's entries with the clock. Main thread only.

    The times of a leadership's entries go on evenly (`timers.py`), since what ends by the log's
    time would else end early. So a leader keeps the time that it had at first. Where that is far
    from what its clock shows, another leadership begins.
    """

    def __init__(self, core: Core, due: Due, transfers: Transfers) -> None:
        self._core = core
        self._due = due
        self._transfers = transfers
        self._next_at = 0.0

    def on_tick(self, now: float, *, is_busy: bool) -> str:
        """Hand leadership over if the clock was set; return why to step down if nobody can take it.

        Not while the leader is busy with a transfer or a user restore.
        """
        core, wrong = self._core, abs(self._core.runtime.wall_time_ns() - self._due.real_now())
        if wrong < _MOST_WRONG or now < self._next_at or is_busy:
            return ""
        if not core.membership.latest.has_other_voter(core.local_id):
            return "its clock was set"
        self._next_at = now + core.config.election_timeout * _CLOCK_RETRY_TIMEOUTS
        self._transfers.hand_over("own clock was set")
        return ""


class FullDisk:
    """What one leadership makes of a full disk, or of a state machine that is late. Main thread.

    It hands leadership over if another voter is well. With a full disk it also refuses client
    entries.

    What must go on has space kept back by the store: votes, no-ops, memberships, compaction. So an
    entry is refused before it is written or sent anywhere, and certainly has no effect. It ends
    when the store has room again. What fails to be written all the same is departure 8, failing
    disks.
    """

    def __init__(self, core: Core, transfers: Transfers) -> None:
        self._core = core
        self._transfers = transfers
        self._may_hand_over_at = self._later()

    def _later(self) -> float:
        """Return when leadership may be handed over next."""
        return (
            self._core.runtime.monotonic()
            + self._core.config.election_timeout * _HEALTH_RETRY_TIMEOUTS
        )

    def refusal(self) -> DiskFullError | None:
        """Return what client entries are refused with, None while there is room."""
        if not self._core.disk.is_full:
            return None
        return DiskFullError(
            f"the disk of {self._core.local_id} is almost full: free some space there"
        )

    def on_tick(self, now: float, *, is_busy: bool) -> None:
        """See whether a full disk has room again, and let somebody lead who is better off.

        Not while the leader is busy with a transfer or a user restore. A leader that has just been
        elected waits: where all are slow in turns, leadership would only go round.
        """
        core, is_late = self._core, self._core.is_late()
        core.compaction.make_room(core.leadership)
        if core.disk.is_full:
            core.disk.look_for_room()
        if not (core.disk.is_full or is_late) or now < self._may_hand_over_at or is_busy:
            return
        if self._transfers.is_any_well():
            self._may_hand_over_at = self._later()
            reason = "own disk is full" if core.disk.is_full else "own state machine is late"
            self._transfers.hand_over(reason)


class LostSnapshot:
    """What one leadership does about it. Main thread only.

    A follower that needs one stays out until there is one, and with it perhaps the majority. The
    leader's state machine still has everything, so it takes another one; a leader that cannot hands
    over to a voter that has the whole log.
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
        """Take a snapshot, unless that was tried just now: the state may be large."""
        core = self._core
        now = core.runtime.monotonic()
        if message.term != self._term or now < self._next_at:
            return
        self._next_at = now + core.config.election_timeout * _SNAPSHOT_RETRY_TIMEOUTS
        core.logger.error("no snapshot that a peer needs can be read, taking another one")
        core.snapshotter.take_now(self._taken)

    def _taken(self, error: BaseException | None) -> None:
        self._core.inbox.post(ForLeader(self._term, partial(self._go_on, error)))

    def _go_on(self, error: BaseException | None) -> None:
        """Send it at once; or have a server lead that needs none."""
        if error is None:
            self._peers.probe_again()
            return
        self._core.logger.error("snapshot failed, too error=%s", error)
        if self._restores.refusal() is None:  # a user restore goes first
            self._transfers.hand_over("no snapshot can be sent or taken here")


class Preference:
    """Looks for a better leader while this server leads. Main thread only.

    Every server tells its priority with its answers. A leader hands over (thesis 3.10) to a server
    with a higher one, once that has been well for a while. If leadership comes back from there
    soon, the next while is twice as long: a server that fails again and again does not take the
    cluster along.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._chosen: ServerID = ""
        self._since = 0.0  # since when it is the one, and well

    def look(self, now: float) -> Peer | None:
        """Return the server that is to lead from now on, if there is one."""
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
        """Tell whether a server could take over within a moment."""
        config = self._core.config
        is_heard = not peer.failures and (peer.last_contact or 0.0) < config.heartbeat_timeout
        is_close = (peer.lag or 0) <= 2 * config.max_append_entries
        counts = peer.counts is True and peer.suffrage is ServerSuffrage.VOTER
        return is_heard and is_close and counts
