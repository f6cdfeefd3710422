"""Appends the effects of a `SQLiteFSM`'s commands. `engine/releases/effects.py` has the design.

While a guest waits for them, each entry follows as soon as the last one is committed. Otherwise the
leader collects many. It logs them even then, for a host that returns with other code, for a
recovery, and for `raft backup --before`.
"""

from collections.abc import Callable

from raft.consensus.inbox_messages import Apply, LeaderCallback
from raft.consensus.replication.peers import Peers
from raft.consensus.transfer import LeadershipTransfers
from raft.engine.releases.effects import Effects
from raft.engine.releases.labels import SEALED
from raft.engine.services import Services
from raft.messages import ProgramInfo
from raft.runtime import Throttle
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.types import NO_INDEX, LogType, ServerID

_EFFECTS_PER_ENTRY = 1024  # while nobody waits
_PATCH_LEVELS = 1000  # in SQLITE_VERSION_NUMBER


class EffectLog:
    """Serves the guests during one term. Main thread only."""

    def __init__(
        self,
        core: Services,
        effects: Effects,
        peers: Peers,
        transfers: LeadershipTransfers,
        dispatch: Callable[[Apply], int],
        is_busy: Callable[[], bool],
    ) -> None:
        self._core, self._effects, self._peers, self._transfers = core, effects, peers, transfers
        self._dispatch, self._is_busy = dispatch, is_busy
        self._release, self._term = core.features.release, core.hard_state.term
        self._guests: dict[ServerID, None] = {}
        self._covered_index = NO_INDEX  # by the entries of this term
        self._uncommitted_index = NO_INDEX  # of the latest entry, until it is committed
        self._notices = Throttle(core.runtime, core.config.election_timeout)
        self._handovers = Throttle(core.runtime, core.config.election_timeout)
        effects.on_applied = self._wake

    def welcomes(self, sender: ServerID, program: ProgramInfo | None) -> bool:
        """Return True if a member with other code can be a guest. Else make it stand by."""
        if _sqlite_of(program) == _sqlite_of(self._core.report.program):
            self._guests[sender] = None
            self.append_if_due()
            return True
        if not self._is_busy() and self._notices.allow():
            self._append(NO_INDEX)  # it covers nothing, but shows this leader's SQLite
        return False

    def on_read(self, sender: ServerID, program: ProgramInfo | None) -> None:
        """Notice a new guest before the next tick, because its reader waits."""
        name = "" if program is None else program.release
        if name and sender not in self._guests and self._release.label not in ("", SEALED, name):
            self.welcomes(sender, program)

    def on_tick(self) -> None:
        """Find the guests, and append the entry or start the transfer that is due."""
        if not self._release.is_used:
            return
        reports = {i: each.release for i, each in self._peers.reachable_reports().items()}
        self._guests = {i: None for i, each in reports.items() if self._is_guest(each)}
        self.append_if_due()
        if self._effects.is_awaited and not self._is_busy():
            self._hand_over(reports)

    def on_commit(self, index: int) -> None:
        """Tell the guests at once if their effects are committed."""
        if NO_INDEX < self._uncommitted_index <= index:
            self._uncommitted_index = NO_INDEX
            for guest in self._guests:
                self._peers.announce_commit(guest, index)
            self.append_if_due()

    def _is_guest(self, report: ReleaseReport) -> bool:
        label = self._release.label
        has_other_code = bool(report.state and label not in ("", SEALED, report.name))
        return report.state == ReleaseState.GUEST or (has_other_code and report.can_apply())

    def _wake(self) -> None:
        """Ask the main thread for an entry, if one is due. Runs on the FSM thread."""
        if self._core.state.term == self._term and self._is_due():
            self._core.inbox.post(LeaderCallback(self._term, self.append_if_due))

    def _is_due(self) -> bool:
        effects, release = self._effects, self._release
        if effects.applied_index <= max(effects.logged_index, self._covered_index):
            return False
        is_last_chance = release.label == SEALED or release.is_stopping
        is_full = effects.unlogged_count() >= (1 if is_last_chance else _EFFECTS_PER_ENTRY)
        return not self._uncommitted_index and (bool(self._guests) or is_full)

    def append_if_due(self) -> None:
        """Append the effects that no entry covers yet, if they are awaited or many."""
        if self._is_due() and self._core.fsm.restores.is_ready() and not self._is_busy():
            self._append(self._effects.applied_index)

    def _append(self, upto: int) -> None:
        after = max(self._effects.logged_index, self._covered_index)
        entry = Apply(LogType.BARRIER, *self._effects.encode(after, upto))
        self._covered_index, self._uncommitted_index = max(after, upto), self._dispatch(entry)

    def _hand_over(self, reports: dict[ServerID, ReleaseReport]) -> None:
        """Make way for a voter that has applied the commands for which this guest waits."""
        for peer in self._core.peers():
            report = reports.get(peer.id, ReleaseReport())
            is_host = report.state == ReleaseState.ACTIVE and report.name == self._release.label
            is_ahead = report.progress > self._core.state.applied_index
            can_lead = self._core.membership.latest.has_vote(peer.id) and not peer.failures
            if can_lead and (is_host or (is_ahead and report.can_apply())):
                if self._handovers.allow():
                    self._transfers.transfer_to(peer, "can apply the last commands")
                return


def _sqlite_of(program: ProgramInfo | None) -> int:
    return 0 if program is None else program.sqlite_version // _PATCH_LEVELS
