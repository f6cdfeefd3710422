"""Compares the servers' results and states on the leader. `result_checks.py` has the protocol."""

import math
from collections.abc import Callable
from contextlib import suppress
from itertools import combinations

from raft.codec import dumps
from raft.consensus.inbox_messages import Apply
from raft.engine.determinism.digest_comparison import (
    REPAIR_ADVICE,
    Reports,
    compare_digests,
    find_idle,
    find_incomparable,
    read_reports,
    report_comparison,
)
from raft.engine.determinism.marks import STATES_DIFFER, differ
from raft.engine.determinism.outvoting import find_minority, find_outvoted
from raft.engine.determinism.result_checks import CHECK, COMPARISON, STOP, VERDICT, ResultReport
from raft.engine.determinism.state_hash import (
    BUSY,
    MAX_STATE_BYTES,
    PENDING,
    UNAVAILABLE,
    are_comparable,
    without_order,
)
from raft.engine.releases.code_name import covers_code
from raft.engine.services import Services
from raft.engine.versions.tracker import advertised_versions
from raft.errors import RaftError
from raft.metrics import count
from raft.observer import ReplicaDivergedObservation
from raft.status.findings import Finding, Kind
from raft.status.machine_status import status_of
from raft.status.release_state import ReleaseState
from raft.types import NO_INDEX, LogType, ServerID

_INTERVAL = 0.25  # minimum seconds between looks at the reports
_POLL_INTERVAL, _POLL_SECONDS = 0.05, 1.0  # a barrier's answers are awaited more eagerly
# The seconds between two checks. New results that differ are checked after the shortest pause. It
# doubles only for a check that repeats: to review a finding, or because a server gave no hash.
_MIN_PAUSE, _MAX_PAUSE = 1.0, 60.0
# Results may differ all the time, and without harm. So a pause is also at least this multiple of
# the time that hashing the state took, and the multiple doubles with each check.
_MIN_COST_FACTOR, _MAX_COST_FACTOR = 10, 100
_LAG_TIMEOUT, _DIGEST_TIMEOUT = 5.0, 600.0  # seconds that a check waits for its answers
_COMPARISON_LAG_TIMEOUT = 30.0  # longer, because a comparison is not repeated soon
_MIGRATION_DELAY = 5.0  # seconds in which the slower hosts of a switch restore the state
_STOP_SHARE = 0.5  # of `shutdown_timeout`: the longest that a stop waits for the states' hashes
_STOP_GAP = 5.0  # a server that has not asked for this many seconds has begun another stop
# A stop always compares a state whose snapshot is this small, however slow its host is. A larger
# one must be hashed, saved and restored this quickly.
_SMALL_BYTES, _CHEAP_SECONDS = 1 << 20, 0.1


class ResultComparison:
    """Keeps `Services.result_finding` up to date during one term. Main thread only."""

    def __init__(self, core: Services, dispatch: Callable[[Apply], int]) -> None:
        self._core, self._checks, self._dispatch = core, core.fsm.checks, dispatch
        self.deadline = math.inf  # when `on_tick` is due, apart from the leader's usual ticks
        self._check = NO_INDEX  # the barrier whose answers are awaited
        self._verdict = NO_INDEX
        self._looked_at = self._appended_at = self._next_check_at = self._next_review_at = -math.inf
        self._pause, self._cost_factor = _MIN_PAUSE, _MIN_COST_FACTOR
        self._is_review = False  # the check is about a finding, and not about new results
        self._is_recount_due = False  # a server that was missing may now complete a majority
        # Each peer's latest report that showed no difference.
        self._agreeing: Reports = core.membership.member_table()
        self._situation: object = None
        self._elected_at = core.runtime.monotonic()
        self._comparison = core.raft_log.last_index()  # none up to this entry still needs a verdict
        self._timed_comparison = NO_INDEX  # no caller reports its outcome
        self._stop_asked_at: dict[ServerID, float] = core.membership.member_table()
        self._stops_wait_until = -math.inf
        self._stop_check = NO_INDEX  # the barrier that compares the states for the latest stop
        self._minority: list[ServerID] | None = None  # its outcome, once that is known
        self._published_entry = self._logged_entry = NO_INDEX  # of a finding
        self._log_at = math.inf
        core.result_finding = None

    def delays_stop(self, server_id: ServerID) -> bool:
        """Return True while a server that asks to stop must stay for a comparison of the states.

        A deployment gives all servers the state of one, and its first stop is the last moment at
        which a majority can contradict that one. Later, a difference can only be reported.
        """
        now = self._core.runtime.monotonic()
        is_new = now > self._stop_asked_at.get(server_id, -math.inf) + _STOP_GAP
        self._stop_asked_at[server_id] = now
        if -math.inf < self._stops_wait_until <= now:
            self._stops_wait_until = -math.inf
            self._core.logger.warning(
                "the servers' states were not compared in time for a stop, so run `raft compare`"
                " before you go on deploying"
            )
        if is_new and now >= self._stops_wait_until and self._has_witnesses(server_id):
            if self._is_cheap():
                self._stops_wait_until = now + _STOP_SHARE * self._core.config.shutdown_timeout
                self._stop_check, self.deadline = NO_INDEX, now
            elif self._core.features.sql is None:
                self._warn_of_size()
        return now < self._stops_wait_until

    def _has_witnesses(self, stopping: ServerID) -> bool:
        """Return True if a majority could contradict a server, or a deployment has left no such."""
        core, alike = self._core, self._servers_with_own_code()
        states = {each.state for each in core.peer_releases().values()}
        needed = 2 if ReleaseState.STANDBY in states else core.membership.latest.quorum() + 1
        return stopping in alike and len(alike) >= needed

    def _is_cheap(self) -> bool:
        core, size = self._core, 0
        with suppress(RaftError, OSError):
            size = sum(each.size for each in core.snapshots.list()[:1])
        # A start restores no state on disk, so it may never have been timed.
        is_on_disk = core.fsm.persistent is not None or core.config.no_snapshot_restore_on_start
        if is_on_disk and size > MAX_STATE_BYTES:
            return False
        return size <= _SMALL_BYTES or max(core.fsm.timings.seconds.values()) < _CHEAP_SECONDS

    def _warn_of_size(self) -> None:
        self._core.logger.warning(
            "the state is too large to compare at a stop, so a deployment can spread a difference"
            " that no result has shown. Run `raft compare` before you deploy, which needs a"
            " `digest` method that does not raise"
        )

    def _warn_unless_confirmed(self, states: dict[ServerID, int]) -> None:
        """Report a comparison that has neither found the states equal, nor a minority."""
        if UNAVAILABLE in states.values():
            self._warn_of_size()
        elif len(set(map(without_order, states.values()))) > 1:
            self._core.logger.warning(
                "the servers' states have different hashes, and no majority has one, so a"
                " deployment gives all servers one of them. Each keeps its own as"
                " before-switch/own-*.raft. If only the snapshots' bytes vary, give the state"
                " machine a `digest` method servers=%s",
                ",".join(sorted(states)),
            )

    def _servers_with_own_code(self) -> set[ServerID]:
        """Return the voters that respond, and that apply commands with the leader's code."""
        core, down = self._core, {peer.id for peer in self._core.peers() if peer.failures}
        version = advertised_versions(core.report.program).own
        own = core.release_report().name, ReleaseState.ACTIVE, version
        found = set()
        for server_id, said in ({core.local_id: core.report} | core.peer_reports()).items():
            theirs = said.release.name, said.release.state, advertised_versions(said.program).own
            if theirs == own and core.membership.latest.has_vote(server_id):
                found.add(server_id)
        return found - down

    def on_tick(self, now: float, *, is_refused: bool) -> None:
        """Look at the latest report of each server, and append a barrier if one is due."""
        if now >= min(self.deadline, self._looked_at + _INTERVAL):
            self._looked_at = now
            self._look(now, is_refused=is_refused)
            is_eager = now < max(self._appended_at + _POLL_SECONDS, self._stops_wait_until)
            self.deadline = now + _POLL_INTERVAL if is_eager else math.inf

    def _look(self, now: float, *, is_refused: bool) -> None:
        core, reports, compared = self._core, read_reports(self._core), self._checks.compared
        if (own := reports.get(core.local_id)) is None:
            return
        if compared is not None:
            compare_digests(core, compared)  # before a restart or a later check drops an answer
            if compared.check > self._comparison:
                self._comparison = compared.check
                if compared.check > max(self._check, self._stop_check):  # it replaces their answers
                    self._check, self._stop_check, self._appended_at = compared.check, NO_INDEX, now
        # A switch makes the states equal, whichever was right. So only the operator ends a finding.
        is_lasting = _uses_releases(core)
        entry, marks = _find_dispute(reports, is_lasting=is_lasting)
        self._publish(now, entry, marks)
        idle = find_idle(core)
        for peer in core.peers():
            if peer.failures or peer.id in idle:
                reports.pop(peer.id, None)
        if (situation := (entry, set(reports))) != self._situation:  # as during a deployment
            self._situation, self._pause, self._is_recount_due = situation, _MIN_PAUSE, True
            self._next_check_at = min(self._next_check_at, now + _MIN_PAUSE)
            self._next_review_at = min(self._next_review_at, now + _MIN_PAUSE)
        if is_refused or entry:  # under a finding, the operator decides whose state is right
            self._stops_wait_until = -math.inf
        if is_refused or own.applied < self._verdict or core.fsm.standby():
            return
        may_end = bool(entry) and not is_lasting
        if self._check:
            self._await_answers(now, reports, entry, set(marks) if may_end else None)
        elif self._stop_check and now < self._stops_wait_until:
            self._await_states(reports)
        elif now >= self._next_check_at and self._has_suspect(own, reports):
            self._begin_check(own, reports, is_review=False)
        elif now >= self._next_review_at and (may_end or (entry and self._is_recount_due)):
            self._begin_check(own, reports, is_review=True)
        elif now < self._stops_wait_until:
            self._stop_check = self._append(CHECK, *STOP)
            self._minority = None
        elif self._is_comparison_due(now):
            self._check = self._append(CHECK, *COMPARISON)
            self._comparison = self._timed_comparison = self._check

    def _is_comparison_due(self, now: float) -> bool:
        """Return True after each `Config.compare_interval`, and soon after a migration.

        A rehearsal runs in one process, so it cannot notice that a migration iterates over a set.
        """
        core, checks, interval = self._core, self._checks, self._core.config.compare_interval
        if not (checks.hasher.has_digest and interval > 0.0):
            return False
        status = status_of(core.fsm_layers[-1])
        is_due = now >= checks.compared_at + status.comparison_interval(interval)
        if core.is_alone():
            return is_due and not status.is_digest_slow
        is_migrated = bool(status.migrated) and checks.is_restored
        return is_due or (is_migrated and now >= self._elected_at + _MIGRATION_DELAY)

    def _await_states(self, reports: Reports) -> None:
        """Replace a minority's state with the majority's, and then let waiting voters stop."""
        if self._minority is None:
            answers = {i: reports.get(i) for i in self._servers_with_own_code()}
            states = {
                i: each.state if each and each.answered == self._stop_check else PENDING
                for i, each in answers.items()
            }
            if PENDING in states.values():
                return
            if BUSY in states.values():  # a server was taking a snapshot, so check again
                self._stop_check = NO_INDEX
                return
            self._minority = find_minority(states, self._core.membership.latest)
            if self._minority:
                hashes = {i: states[i] for i in self._minority}
                self._verdict = self._append(
                    VERDICT, self._stop_check, [], NO_INDEX, False, {}, hashes
                )
                self._append(b"")  # so that there is a later snapshot, as for an outvoted server
            else:
                self._warn_unless_confirmed(states)
        if all(i in reports and reports[i].applied > self._verdict for i in self._minority):
            self._stops_wait_until = -math.inf

    def _begin_check(self, own: ResultReport, reports: Reports, *, is_review: bool) -> None:
        config = self._core.config
        self._is_review, self._is_recount_due = is_review, False
        start = max(min(each.checked for each in reports.values()), own.start)
        limit = min(config.max_append_bytes, config.max_command_bytes) // 16
        packed = self._checks.record.marks(start, min(own.applied, start + limit))
        self._check = self._append(CHECK, own.checked, start, packed)

    def _has_suspect(self, own: ResultReport, reports: Reports) -> bool:
        """Return True if a peer has other marks that no verdict covers."""
        for server_id, report in reports.items():
            if report == self._agreeing.get(server_id) or report.applied < self._verdict:
                continue
            checked = max(own.start, min(own.checked, report.checked))
            for (start, end), theirs in zip(report.ranges(), report.checksums, strict=False):
                if end > checked and self._checks.checksum(start, end) not in (None, theirs):
                    return True
            if report.applied <= own.applied:
                self._agreeing[server_id] = report
        return False

    def _await_answers(
        self, now: float, reports: Reports, entry: int, parties: set[ServerID] | None
    ) -> None:
        """Give the verdict once it is due. The finding ends if `parties` have equal states."""
        check, waited = self._check, now - self._appended_at
        answers = {i: each for i, each in reports.items() if each.answered == check}
        own = answers.get(self._core.local_id)
        losers = self._find_outvoted(answers, entry) if own and own.state != PENDING else []
        outvoted = {i: answers[i].state for i in losers}
        if not outvoted and self._should_wait(waited, reports, answers):
            return
        self._check = NO_INDEX
        equal, unequal = _split_by_state(own, answers) if own else (set(), set())
        if check != self._comparison:
            self._schedule(now, is_complete=reports.keys() <= equal | unequal)
        elif check == self._timed_comparison:
            report_comparison(self._core, compare_digests(self._core, self._checks.compared))
        if own is None:
            return
        if not entry:
            self._give_verdict(check, answers, equal, unequal, outvoted)
        elif parties is not None and parties <= equal and not outvoted:
            self._verdict = self._append(VERDICT, check, sorted(equal), entry, False)
        elif outvoted or check == self._comparison or not self._is_review:
            # The finding stands, and keeps its entry.
            judged = sorted(equal | unequal | {i for i in answers if not answers[i].differing})
            self._verdict = self._append(VERDICT, check, judged, NO_INDEX, False, outvoted)
        if outvoted:  # their own snapshots end at the verdict, so a later one is the majority's
            self._append(b"")

    def _schedule(self, now: float, *, is_complete: bool) -> None:
        """Set the pauses after a check, which is complete if it has compared every state."""
        if is_complete and not self._is_review:
            self._pause = _MIN_PAUSE
        cost = min(self._cost_factor * self._checks.hash_seconds, _DIGEST_TIMEOUT)
        self._next_review_at = now + max(self._pause, cost)
        self._next_check_at = now + max(_MIN_PAUSE if is_complete else self._pause, cost)
        self._pause = min(2 * self._pause, _MAX_PAUSE)
        self._cost_factor = min(2 * self._cost_factor, _MAX_COST_FACTOR)
        self._is_recount_due |= not is_complete

    def _find_outvoted(self, answers: Reports, standing: int) -> list[ServerID]:
        """Judge by the first new entry whose results differ, or else by the `standing` one."""
        core, other_versions = self._core, find_incomparable(self._core)
        # Under any other name, an edit may keep every rule and still add a field to the digest.
        is_same_digest = core.features.sql is not None or covers_code(core.features.release.own)
        if self._check == self._comparison and not is_same_digest:
            return []
        answers = {i: each for i, each in answers.items() if i not in other_versions}
        entry = min(filter(None, (each.differing for each in answers.values())), default=standing)
        own = self._checks.record.mark(entry)
        marks = {}
        for server_id, each in answers.items():
            if each.start >= entry:  # it has got the entry in a snapshot, and so is no witness
                continue
            if entry != standing or each.differing == entry:
                marks[server_id] = each.differing_mark if each.differing == entry else own
            elif each.disputed == entry:
                marks[server_id] = each.disputed_mark
        names = {each.name for i, each in core.peer_releases().items() if i in answers}
        is_same_code = _uses_releases(core) and names <= {core.features.release.own}
        return find_outvoted(answers, marks, core.membership.latest, is_same_code=is_same_code)

    def _should_wait(self, waited: float, reports: Reports, answers: Reports) -> bool:
        """Return True while a server has time left to reach the check, or to hash its state."""
        if reports[self._core.local_id].applied < self._check:  # a further check would come later
            return True
        is_late = any(each.applied < self._check for each in reports.values())
        is_comparison = self._check == self._comparison
        limit = _COMPARISON_LAG_TIMEOUT if is_comparison else _LAG_TIMEOUT + self._pause
        if is_late and waited < limit:
            return True
        is_hashing = any(each.state == PENDING for each in answers.values())
        return is_hashing and waited < _DIGEST_TIMEOUT

    def _give_verdict(
        self,
        check: int,
        answers: Reports,
        equal: set[ServerID],
        unequal: set[ServerID],
        outvoted: dict[ServerID, int],
    ) -> None:
        """Append the first entry whose results differ, and whether the states differ too."""
        differing = {i: each.differing for i, each in answers.items() if each.differing}
        judged = equal | unequal | (answers.keys() - differing.keys())
        disputed = [index for i, index in differing.items() if i in unequal]
        harmless = [index for i, index in differing.items() if i in equal]
        entry = min(disputed or harmless, default=NO_INDEX)
        self._verdict = self._append(
            VERDICT, check, sorted(judged), entry, bool(disputed), outvoted
        )

    def _append(self, kind: bytes, *arguments: object) -> int:
        self._appended_at = self._core.runtime.monotonic()
        return self._dispatch(Apply(LogType.BARRIER, dumps(arguments), kind))

    def _publish(self, now: float, entry: int, marks: dict[ServerID, int]) -> None:
        core, finding = self._core, None
        if entry:
            releases = core.peer_releases().items()
            outvoted = sorted(i for i, each in releases if each.state == ReleaseState.OUTVOTED)
            finding = _describe(entry, marks, outvoted, _uses_releases(core))
        if entry != self._published_entry:
            self.log_finding()
        self._published_entry = entry
        before, core.result_finding = core.result_finding, finding
        if entry and core.result_finding != before:
            self._log_at = now + _MIN_PAUSE  # the servers report a verdict one by one
            for server_id in [i for i in marks if marks[i] != marks.get(core.local_id)]:
                count(core.metrics, "raft.replica.diverged", peer_id=server_id)
                core.emit(ReplicaDivergedObservation(server_id, entry))
        if now >= self._log_at:
            self.log_finding()

    def log_finding(self) -> None:
        """Log the finding unless that has been done. Call this before it or the term ends."""
        if self._published_entry not in (NO_INDEX, self._logged_entry):
            self._logged_entry = self._published_entry
            self._core.logger.error("%s", self._core.result_finding)


def _uses_releases(core: Services) -> bool:
    return bool(core.features.release.own or core.features.release.label)


def _split_by_state(own: ResultReport, answers: Reports) -> tuple[set[ServerID], set[ServerID]]:
    """Return the servers that have the leader's state, and those that seem to have another."""
    equal, unequal = set[ServerID](), set[ServerID]()
    for server_id, each in answers.items():
        if are_comparable(own.state, each.state):
            (equal if own.state == each.state else unequal).add(server_id)
        elif UNAVAILABLE in (own.state, each.state):  # the results are the only evidence
            unequal.add(server_id)
    return equal, unequal


def _find_dispute(reports: Reports, *, is_lasting: bool) -> tuple[int, dict[ServerID, int]]:
    """Return the first entry on which servers still disagree, and their marks of it."""
    for entry in sorted({each.disputed for each in reports.values()} - {NO_INDEX}):
        marks = {i: each.disputed_mark for i, each in reports.items() if each.disputed == entry}
        if is_lasting or any(differ(*pair) for pair in combinations(marks.values(), 2)):
            return entry, marks
    return NO_INDEX, {}


def _describe(
    entry: int, marks: dict[ServerID, int], outvoted: list[ServerID], uses_releases: bool
) -> Finding:
    groups: dict[int, list[ServerID]] = {}
    for server_id in sorted(marks):
        groups.setdefault(marks[server_id], []).append(server_id)
    servers = ", another on ".join(" and ".join(each) for each in groups.values())
    if len(groups) == 1:
        servers += ", and another before a restart or on a further server"
    after_switch = (
        "If a deployment has come since, it has given all servers the state of one. Each host then"
        f" has its own in before-switch/disputed-{entry}.raft, which lacks the later writes."
    )
    odd = [i for group in groups.values() if 2 * len(group) <= len(marks) for i in group]
    summary = f"Entry {entry} had one result on {servers}, so their states seem to differ."
    first_step = (
        "Check whether they run different code, or `apply` is not deterministic:"
        f" `raft log {entry}` shows the command."
    )
    harmless = "the results differ, as by a host name"
    if STATES_DIFFER in groups:
        summary = (
            "The servers' states seem to differ after an edit under the old release name, an"
            " upgrade of Python, or a restart that has repeated a migration."
        )
        first_step = "If `snapshot` had omitted data, see `raft help getting forgotten data back`."
        harmless, odd = "the sizes of the snapshots differ", []
    repair = [*REPAIR_ADVICE, *([after_switch] if uses_releases else [])]
    if outvoted:
        repair = [
            f"Fix the cause on {' and '.join(outvoted)}, and restart the node there before any"
            " other. It then takes the majority's state."
        ]
    return Finding(
        Kind.DIVERGED,
        summary,
        steps=[
            first_step,
            *repair,
            f"If only {harmless}, give the state machine a `digest` method."
            " `raft accept-results` ends this finding, and changes no state.",
        ],
        servers=sorted(odd or marks),
    )
