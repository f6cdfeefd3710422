"""`LeaderHooks`: the leader's additions for one term, and the calls that `raft.consensus` makes.

A hook may delay or refuse a request, append entries with `Leader.dispatch`, or ask for a transfer,
a snapshot or a new term. It runs on the main thread, unless it says otherwise.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Any

from raft.consensus.inbox_messages import Apply, BatchApplied, SnapshotNeeded
from raft.consensus.leader import Leader
from raft.consensus.next_term import vote_for_next_term
from raft.consensus.role import Handler
from raft.engine.append_gate import NOTHING_COMMITTED, AppendGate
from raft.engine.autopilot import successors
from raft.engine.autopilot.catch_up import CatchUpSnapshots
from raft.engine.autopilot.handover import (
    CaretakerHandover,
    ClockJumpHandover,
    HealthHandover,
    LostSnapshotRecovery,
    PriorityHandover,
)
from raft.engine.command_path import CommandPath
from raft.engine.determinism.result_comparison import ResultComparison
from raft.engine.forwarding.announcements import CommitAnnouncer
from raft.engine.forwarding.forwarded_commands import complete_forwarded_commands
from raft.engine.fsm.frozen_clock import FrozenClock
from raft.engine.fsm.timers import LeaderTimers
from raft.engine.releases.deployments import Deployments
from raft.engine.releases.effect_log import EffectLog
from raft.engine.releases.labels import RESTORE_FAILED, relabel
from raft.engine.services import Services
from raft.engine.versions.upgrades import Upgrades
from raft.errors import NotAppliedError, RaftError, RestoreInProgressError
from raft.messages import ReadIndexRequest, ServerReport, SnapshotReader
from raft.types import NO_INDEX, ServerID, SnapshotMeta

_RESTORE_ADVICE = "see its log. It tries again within 30 s, or when you restart it"

type Entries = Sequence[tuple[int, Apply]]  # requests with their indexes


class LeaderHooks:
    """The value of `Leader.hooks`. Consensus calls only its methods, and uses no attribute."""

    def __init__(self, core: Services, leader: Leader) -> None:
        self._core, self._leader = core, leader
        term, dispatch = leader.term, leader.dispatch_one
        peers, transfers, restores = leader.peers, leader.transfers, leader.restores
        self.timers = LeaderTimers(core, term, dispatch)
        self.upgrades = Upgrades(core, leader.start_index, peers, self.timers, dispatch)
        # The gate and the deployments consult each other, so the gate is looked up late.
        self.effect_log: EffectLog | None = None
        if (effects := core.features.effects) is not None:
            self.effect_log = EffectLog(
                core, effects, peers, transfers, dispatch, lambda: self.rejection() is not None
            )
        core.features.release.led_term = term
        core.startup_replay.on_elected()
        self.deployments = Deployments(
            core,
            peers,
            transfers,
            dispatch,
            is_busy=lambda: self.gate.blocks_release_entries(),
            fail_held=lambda error: self.gate.fail_held(error),
            effect_log=self.effect_log,
        )
        self.caretaker = CaretakerHandover(core, peers, transfers)
        self.priority_handover = PriorityHandover(core)
        self.health_handover = HealthHandover(core, peers, transfers)
        self.catch_up = CatchUpSnapshots(core, term, peers)
        self.frozen_clock = FrozenClock(core, self.timers, self.upgrades, dispatch)
        self.results = ResultComparison(core, dispatch)
        self.lost_snapshot = LostSnapshotRecovery(core, term, peers, transfers, restores)
        self.clock_jump_handover = ClockJumpHandover(
            core, self.timers, transfers, partial(vote_for_next_term, leader)
        )
        self.gate: AppendGate = AppendGate(
            transfers,
            restores,
            self.caretaker,
            self.health_handover,
            self.deployments,
            self.upgrades,
            core.inbox,
        )
        self.commands = CommandPath(core, leader, self.gate, self.frozen_clock)
        self.announcer = CommitAnnouncer(core, leader)
        self.write_obstacle = NOTHING_COMMITTED  # why commands cannot commit, or ""; any thread
        # A leader stands by for a moment when it hands over, which its followers must not take for
        # an outage. So they get its report as of its election.
        own = core.report
        self._report = ServerReport(own.program, release=own.release, sql=own.sql)

    # ---- entering and leaving ----

    def handlers(self) -> dict[type[Any], Handler]:
        """Return the handlers of the additions' inbox messages."""
        return {
            BatchApplied: lambda _: None,  # `after_message` serves the line
            SnapshotNeeded: self.lost_snapshot.on_snapshot_needed,
        }

    def first_entries(self) -> Sequence[Apply]:
        """Return the entries to append together with the term's no-op."""
        return self.upgrades.first_entries()

    def on_started(self) -> None:
        if self.upgrades.sql is not None:
            self.upgrades.sql.begin()

    def abandon(self, refusal: RaftError) -> None:
        self.results.log_finding()
        self.commands.abandon(refusal)

    def may_lead_without_fsm(self) -> bool:
        """Return True if this leader is a caretaker, which was elected in spite of the failure.

        A leader that has opened another release becomes one, until its successor has the opening
        entry and takes over.
        """
        if self._core.fsm.standby() and self._leader.transfers.target():
            self.caretaker.is_active = True
        return self.caretaker.is_active

    # ---- commands ----

    def rejection(self) -> NotAppliedError | None:
        return self.gate.rejection()

    def admit(self, batch: list[Apply]) -> None:
        forwards = self.commands.forwards
        if forwards.deadline() < math.inf:  # a round begins anyway, so waiting gains nothing
            self.commands.append_forwarded(forwards.take())
        self.commands.admit_local(batch)

    def timestamp(self) -> int:
        return self.timers.now()

    def waiting_peers(self, applies: list[Apply]) -> Iterable[ServerID]:
        """Return the peers that must get new entries at once, even if they have no vote."""
        return chain((each.origin for each in applies), self.announcer.watching_until)

    def on_dispatched(self, last_index: int, began: float) -> None:
        self.commands.admission.record_dispatch(last_index, began)

    def before_commit(self, upto: int, committed: Entries) -> tuple[Entries, list[ServerID]]:
        """Return the requests of local callers, and the members that have sent the others."""
        self.commands.admission.record_commit(upto)
        return complete_forwarded_commands(self._core, committed)

    def after_commit(self, upto: int, committed: Entries, members: list[ServerID]) -> None:
        """Tell the `members` of the commit. If there are any, wake the FSM only after that."""
        held = self.commands.forwards.on_commit()
        is_carried = bool(held) and self.commands.append_forwarded(held)
        self.announcer.announce(committed, members, is_carried=is_carried)
        if members:
            self._core.fsm.wake()
        if self.effect_log is not None:
            self.effect_log.on_commit(upto)

    def after_message(self) -> None:
        if self.write_obstacle:  # a new obstacle can wait for the next tick, but not its end
            self._update_write_obstacle()
        self.commands.release_waiting()

    def _update_write_obstacle(self) -> None:
        has_committed = self._core.state.commit_index >= self._leader.start_index
        self.write_obstacle = self.gate.describe_obstacle(has_committed=has_committed)

    # ---- reads ----

    def prepare_read(self) -> int:
        """Return the index of an entry that new reads must wait for, or 0 if there is none.

        That entry records a time that a test has set with freezegun.
        """
        return NO_INDEX if self.gate.blocks_version_entries() else self.frozen_clock.sync()

    def read_floor(self) -> float:
        """Return a further index that must be committed before any read is served."""
        return self.upgrades.read_floor()

    def on_read(self, request: ReadIndexRequest) -> None:
        self.announcer.on_read(request)
        if self.effect_log is not None:
            self.effect_log.on_read(request.header.id, request.program)

    # ---- ticks ----

    def deadline(self) -> float:
        """Return when an addition next needs a tick. Runs after every message."""
        sql = self.upgrades.sql
        return min(
            self.commands.forwards.deadline(),
            self.commands.admission.deadline,
            self.deployments.deadline(),
            self.timers.deadline(),
            self.results.deadline,
            math.inf if sql is None or self.gate.blocks_version_entries() else sql.deadline(),
        )

    def on_tick(self, now: float) -> str:
        """Do the additions' periodic work. Return a reason to step down, or ""."""
        self.commands.append_forwarded(self.commands.forwards.take_if_due())
        self._append_due_entries(now)
        # A handover would cancel a restore.
        may_hand_over = not (
            self._leader.transfers.target() or self._leader.restores.is_in_progress()
        )
        if may_hand_over and (preferred := self.priority_handover.select_target(now)):
            self._leader.transfers.transfer_to(preferred, "has a higher priority")
        is_busy = self.gate.rejection() is not None
        if (sql := self.upgrades.sql) is not None and not is_busy:
            sql.decide_on_commands()
        if not self.gate.blocks_version_entries():
            self.upgrades.on_tick()
            self.frozen_clock.on_tick()
            if sql is not None:
                self._leader.reads.serve_confirmed()
        if not is_busy:
            self.catch_up.on_tick()
        self.health_handover.on_tick(now, is_busy=is_busy)
        if not (reason := self.caretaker.on_tick(now)):
            self.clock_jump_handover.on_tick(now, is_busy=is_busy)
        self._update_write_obstacle()
        return reason

    def _append_due_entries(self, now: float) -> None:
        # This server may have joined after the cluster left releases. A peer that has stopped at
        # one of their entries still needs a snapshot from `Deployments`.
        if any(each.release.needs for each in self._leader.peers.reports().values()):
            self._core.features.release.is_used = True
        self.deployments.on_tick()
        self.timers.on_tick(is_refused=self.gate.blocks_timers())
        self.results.on_tick(now, is_refused=self.gate.blocks_timers())

    # ---- peers, transfers and membership changes ----

    def make_report(self, silences: bytes) -> ServerReport:
        """Return the report for a follower. Runs on one of that peer's threads."""
        status, backed_up_at = self._core.status.for_followers(), self._core.last_backup.time()
        return self._report._replace(status=status, backed_up_at=backed_up_at, silences=silences)

    def on_report(self, before: ServerReport, report: ServerReport) -> None:
        """Read a follower's report, which has replaced `before`. Runs on one of its threads."""
        self._core.last_backup.merge(report.backed_up_at)
        if report.wants_snapshot and not before.wants_snapshot:
            self.catch_up.wake()

    def check_successor(self, server_id: ServerID) -> None:
        """Raise `LeadershipTransferError` if a user has named a target that could not serve."""
        successors.check_backlog(self._core, self._leader.peers, server_id)

    def best_successors(self) -> set[ServerID]:
        return successors.best_successors(self._core, self._leader.peers)

    def before_transfer(self) -> None:
        self.commands.append_waiting()

    def prepare_to_leave(self) -> bool:
        """Return True while the leader's own removal must wait, as it passes its state on."""
        return self.deployments.prepare_to_leave()

    def reason_to_keep_vote(self) -> str:
        return self.deployments.reason_to_keep_vote()

    def reason_not_to_promote(self, peer: ServerReport) -> tuple[str, str] | None:
        """Return why a server that has the log cannot serve, and its error if that is known."""
        if lacking := self.upgrades.missing_on_peer(peer.program):
            return f"applies nothing, because its program lacks {lacking}", ""
        has_failed = peer.release.restore == RESTORE_FAILED
        return ("cannot restore the state", _RESTORE_ADVICE) if has_failed else None

    def is_restoring(self, peer: ServerReport) -> bool:
        """Return True if a peer has yet to restore a snapshot that it has acknowledged."""
        return bool(peer.release.restore)

    # ---- user restores ----

    def admit_restore(self) -> str:
        """Return the open release, for which the snapshot is stored. Raise if none may begin."""
        if refusal := self.gate.write_rejection():
            raise refusal
        if (label := self.deployments.label_for_restore()) is None:
            raise RestoreInProgressError("the cluster is switching releases. Try again")
        return label

    def relabel(
        self, meta: SnapshotMeta, reader: SnapshotReader, label: str
    ) -> tuple[SnapshotMeta, SnapshotReader]:
        """Return the snapshot with `label` in place of its own. Runs on the restore's thread."""
        return relabel(meta, reader, label)

    def describe_label_change(self, label: str) -> str:
        return "" if self.deployments.label_for_restore() == label else "the release has changed"

    def plan_restore(self, source_id: str) -> tuple[Callable[[], str], Callable[[], None]]:
        """Return a check of the loaded snapshot, and a function that appends its next entries."""
        return self.upgrades.plan_restore(source_id)
