"""Decides whether a SQL command that has paused fails on all servers, or completes on all.

Versions of SQLite count steps differently, so a server that exceeds the budget only pauses, and
reports that. So does one that finds an operator's request. If any server has completed the command,
its result may be acknowledged, and the others must resume. Otherwise the command is aborted. The
leader waits for an absent server that may have completed it, unless an operator overrides that.

A server that was absent, or replays the log, may complete the command before it gets the abort.
It stops at that entry, and the leader sends it a snapshot.
"""

from collections.abc import Callable, Iterator

from raft.consensus.disk_loss.own_vote import intended_voters
from raft.consensus.replication.peers import Peers
from raft.encoding.sql_control import PAUSING_RULES, Action, SQLControl, SQLReport
from raft.engine.services import Services
from raft.messages import ServerReport
from raft.runtime import Throttle
from raft.status.findings import Finding, Kind
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.types import NO_INDEX, Peer, ServerID

_GRACE_TIMEOUTS = 5  # election timeouts for which a server that would count alike is awaited


class SQLAborts:
    """Appends the entries that pause, abort and resume commands in one term. Main thread only."""

    def __init__(
        self,
        core: Services,
        control: SQLControl,
        peers: Peers,
        append: Callable[[Action, int], int],
    ) -> None:
        self._core, self._control, self._peers, self._append = core, control, peers, append
        self._start_index = core.raft_log.last_index() + 1
        self._decided = self._requested = self._awaited = NO_INDEX
        self._grace, self._grace_ends_at = _GRACE_TIMEOUTS * core.config.election_timeout, 0.0
        self._snapshot_throttle = Throttle(core.runtime, self._grace)
        self.finding: Finding | None = None
        control.find_absent = self._find_absent

    def on_tick(self, rules: int) -> None:
        """Append the entry that is due under the `rules` at the end of the log."""
        core, own, said = self._core, self._core.sql_report(), self._latest_reports()
        reports = {p.id: said[p.id].sql for p in core.peers() if p.id in said}
        reports[core.local_id], self.finding = own, None
        # A stored log may end in a stuck command under earlier rules, which keeps a leader with a
        # release from raising them. Those rules detect no missed abort, so all voters take part.
        is_legacy = rules < PAUSING_RULES
        voters = self._able_voters(reports) if is_legacy else []
        may_pause = not is_legacy or bool(voters)
        self._send_snapshots(reports)
        requested = self._control.abort_request
        if may_pause and self._requested != requested > own.applied:
            self._requested = requested
            self._append(Action.PAUSE, requested)
        completed = max(max(each.applied, each.stuck - 1) for each in reports.values())
        # A request that came too late needs a decision too, or it would pause every replay.
        paused = [self._requested, *(each.stuck for each in reports.values())]
        if any(self._decided < each <= completed for each in paused):
            self._decide(Action.RESUME, completed)
        if own.stuck > self._decided:
            if not is_legacy:
                self._abort_if_safe(own)
            elif {each.stuck for each in voters} == {own.stuck}:
                self._decide(Action.ABORT, own.stuck)

    def _able_voters(self, reports: dict[ServerID, SQLReport]) -> list[SQLReport]:
        """Return the reports of all voters, or none unless each responds and can pause."""
        able = {i for i, each in reports.items() if each.rules >= PAUSING_RULES}
        voters = set(intended_voters(self._core.membership.latest))
        are_all_able = voters <= able & self._peers.counting_servers()
        return [reports[i] for i in voters] if are_all_able else []

    def _latest_reports(self) -> dict[ServerID, ServerReport]:
        state = self._core.state
        return {state.leader_header.id: state.leader_report} | self._core.peer_reports()

    def _find_absent(self, index: int) -> list[ServerID]:
        """Implement `SQLControl.find_absent`. Any thread may call this."""
        return [peer.id for peer, _ in self._unpaused_peers(index) if peer.failures]

    def _unpaused_peers(self, index: int) -> Iterator[tuple[Peer, SQLReport]]:
        """Yield the peers that may be running the command at `index`, or may have completed it."""
        said = self._latest_reports()
        for peer in self._core.peers():
            if peer.failures and max(peer.match_index or NO_INDEX, self._start_index) < index:
                continue  # only this leader could have sent it the command
            if (latest := said.get(peer.id)) is None:
                yield peer, SQLReport()
            elif self._runs_new_commands(latest.release):
                report = latest.sql
                if report.stuck != index and not report.needs and report.rules >= PAUSING_RULES:
                    yield peer, report

    def _runs_new_commands(self, report: ReleaseReport) -> bool:
        """Return False for a server that stands by, or that waits for this leader's effects."""
        label = self._core.features.release.label
        is_guest = report.state == ReleaseState.GUEST and label not in ("", report.name)
        return report.can_apply() and not is_guest

    def _abort_if_safe(self, own: SQLReport) -> None:
        index, now = own.stuck, self._core.runtime.monotonic()
        if self._awaited != index:
            self._awaited, self._grace_ends_at = index, now + self._grace
        is_late = now > self._grace_ends_at
        peers = self._unpaused_peers(index)
        awaited = [peer.id for peer, report in peers if self._must_wait(own, peer, report, is_late)]
        if not awaited:
            self._decide(Action.ABORT, index)
        elif is_late:
            self.finding = Finding(
                Kind.STUCK,
                f"Entry {index} has paused, and waits for {', '.join(awaited)}, which may have"
                " completed and acknowledged it.",
                steps=[
                    f"Start any that is down. Otherwise `raft abort {index} --yes` rolls it back,"
                    " even if it was acknowledged."
                ],
                servers=awaited,
            )

    def _must_wait(self, own: SQLReport, peer: Peer, report: SQLReport, is_late: bool) -> bool:
        """Return True if the abort must wait for a peer that has not paused the command."""
        index, control = own.stuck, self._control
        if peer.failures and control.forced_abort == index:
            return False
        if not peer.failures and self._requested == index:
            return not (is_late and (peer.match_index or NO_INDEX) < index)
        counts_alike = control.is_over_budget and report.sqlite_version == own.sqlite_version
        is_in_log = own.max_steps == 0 or own.max_steps >= control.budget_in_use() > 0
        return not (counts_alike and is_in_log and (peer.failures or is_late))

    def _decide(self, action: Action, index: int) -> None:
        self._decided = index
        self._append(action, index)
        if action is Action.ABORT:
            self._core.logger.warning("aborting a SQL command index=%d", index)

    def _send_snapshots(self, reports: dict[ServerID, SQLReport]) -> None:
        for server_id, each in reports.items():
            is_missing = not self._peers.send_snapshot(server_id, each.needs)
            can_take = each.needs <= self._core.state.applied_index
            if is_missing and can_take and self._snapshot_throttle.allow():
                self._core.snapshotter.take_now()
