"""The leader's decisions for a `SQLiteFSM`. See `raft/encoding/sql_control.py` for the design.

A failed migration cannot be a failed command. The user would correct it, and a server that replays
the log with the corrected code would then succeed where the others failed. So the log activates
only a migration that has passed:

1. The leader appends an entry at which every server runs the migration and rolls it back.
2. It holds all commands back, so that the data stays as it was rehearsed.
3. It appends the version entry if every voter reports a success. Otherwise it tries again later.

A new leader knows nothing of a rehearsal, and begins its own. While the database is empty, only the
voters that respond take part, and commands are refused until the migrations have passed.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

from raft.consensus.inbox_messages import Apply
from raft.consensus.replication.peers import Peers
from raft.encoding.sql_control import (
    FAILED,
    RULES_VERSION,
    SEEDED_RULES,
    Action,
    SQLControl,
    SQLReport,
)
from raft.engine.diagnostics.sql_checks import compare_sql_reports
from raft.engine.services import Services
from raft.engine.versions.consent import Consent
from raft.engine.versions.sql_aborts import SQLAborts
from raft.engine.versions.tracker import Versions
from raft.messages import ServerReport
from raft.status.findings import Finding, Kind
from raft.types import NO_INDEX, LogType, ServerID
from raft.util.durations import format_duration

_POLL_INTERVAL = 0.01  # seconds between checks while commands are held back
# Once a majority has rehearsed, the others get this multiple of its time, plus a grace period.
_SLOW_VOTER_FACTOR = 3
_GRACE_ELECTION_TIMEOUTS = 2
# A failed migration is retried after this multiple of its time, because commands wait for it.
_RETRY_FACTOR = 100
_MIN_RETRY_ELECTION_TIMEOUTS = 10


@dataclass(slots=True)
class _Rehearsal:
    """One attempt to activate `version`."""

    index: int
    version: int
    started_at: float
    majority_seconds: float | None = None  # the time until a majority had reported
    failed: frozenset[ServerID] = frozenset()  # the voters at which it failed or differed
    problem: str = ""
    retry_at: float | None = None  # None until the attempt has ended without success


class SQLCoordinator:
    """Appends the control entries of one term. Main thread only.

    `activate` appends a version entry, and `active` returns the versions as of the end of the log.
    """

    def __init__(
        self,
        core: Services,
        control: SQLControl,
        consent: Consent,
        peers: Peers,
        dispatch: Callable[[Apply], int],
        activate: Callable[[Versions], None],
        active: Callable[[], Versions],
    ) -> None:
        self._core, self._control, self._consent, self._peers = core, control, consent, peers
        self._dispatch, self._activate, self._active = dispatch, activate, active
        core.sql_findings = ()
        self._rehearsal: _Rehearsal | None = None
        self._grace = _GRACE_ELECTION_TIMEOUTS * core.config.election_timeout
        self._budget: int | None = None  # the latest one that this leader has appended
        self._aborts = SQLAborts(core, control, peers, self._append)
        # The voters must have applied this entry before the next rehearsal. None if none is due.
        self._catch_up_index: int | None = None
        # The budget in the local machine is that of the log once this entry is applied.
        self._start_index = core.raft_log.last_index() + 1
        self._is_new_cluster = False  # True until an empty database has got its schema
        self._is_new_state = False  # True while a new or restored state awaits its migrations
        self._read_floor = NO_INDEX
        self._next_check_at = 0.0

    # ---- holding commands back ----

    def is_holding(self) -> bool:
        """Return True if no command may be appended now."""
        rehearsal = self._rehearsal
        return self._is_new_cluster if rehearsal is None else rehearsal.retry_at is None

    def refusal(self) -> str:
        """Return why the application's commands are refused, or ""."""
        if not self._is_new_cluster or self.is_holding():
            return ""
        failure = self._control.failure
        cause = failure.summary if failure else self._describe_postponement() or ""
        return (
            f"the database has no schema yet. {cause} Deploy a correction to all hosts at once,"
            " because no host is ready without a schema"
        )

    def deadline(self) -> float:
        """Return the time of the next check, or infinity if the usual ticks are enough."""
        return self._next_check_at if self.is_holding() else math.inf

    def read_floor(self) -> float:
        """Return an index that reads must wait for, so that a new state has its schema."""
        return math.inf if self._is_new_state else self._read_floor

    # ---- deciding ----

    def begin(self) -> None:
        """Hold commands back if the cluster may be new."""
        if self._is_empty() and (self._core.features.supported.own or not self._active().rules):
            self._is_new_cluster = self._is_new_state = True
            self.on_tick()

    def _is_empty(self) -> bool:
        return not (self._active().own or self._control.has_tables)

    def plan_restore(self, *, is_import: bool) -> tuple[Callable[[], str], Callable[[], None]]:
        """Like `Upgrades.plan_restore`. An import keeps the rules and the budget."""
        rules, now = self._active().rules, self._core.runtime.wall_time_ns()
        budget = self._control.budget_in_use() if self._budget is None else self._budget

        def rehearse() -> str:
            problem = self._control.try_migrations(now) if is_import else ""
            return problem and f"migration {problem}. Check the data, and --migrations"

        def forget_former_state() -> None:
            self._rehearsal, self._budget, self._start_index = None, None, NO_INDEX
            self._is_new_cluster, self._is_new_state = False, True
            if is_import and rules > self._active().rules:
                self._activate(Versions(rules=rules))
            if is_import and budget:
                self._update_budget([SQLReport(max_steps=budget)])

        return rehearse, forget_former_state

    def on_tick(self) -> None:
        """Append the entries that are due."""
        self._next_check_at = self._core.runtime.monotonic() + _POLL_INTERVAL
        voters = self._consent.voter_reports()
        reports = {i: each.sql if each else SQLReport() for i, each in voters.items()}
        if self._core.local_id in reports:
            reports[self._core.local_id] = self._core.sql_report()
        if self._is_new_cluster:
            if not self._can_start(voters):
                return
            if self._is_empty():
                reports = {i: reports[i] for i, v in voters.items() if v and v.release.can_apply()}
        if self._active().rules == SEEDED_RULES - 1 and not self.is_holding():
            # Every peer supports these, and tokens must not stay predictable while one is down.
            self._activate(Versions(rules=SEEDED_RULES))
        rules = min([RULES_VERSION, *(each.rules for each in reports.values())])
        self._append_due_entries(rules, self._common_version(voters), reports)
        self._publish_findings()

    def _common_version(self, voters: dict[ServerID, ServerReport | None]) -> int:
        """Return the highest version of the application that all responding voters support."""
        programs = (each.program for each in (self._core.report, *voters.values()) if each)
        return min(each.own for each in programs if each)  # other wire protocols name no versions

    def _append_due_entries(
        self, rules: int, version: int, reports: dict[ServerID, SQLReport]
    ) -> None:
        """Raise the rules, the budget and the version to what all voters support."""
        if self._rehearsal is not None and self.is_holding():
            self._await_verdicts(self._rehearsal, reports)
        elif rules:
            if self._active().rules < rules:
                self._activate(Versions(rules=rules))
            if self._core.state.applied_index >= self._start_index:
                self._update_budget(list(reports.values()))
            self._rehearse_if_due(version, reports)
        elif self._is_new_cluster and self._is_empty() and version:
            # A voter that uses another wire protocol cannot report a rehearsal.
            self._activate(Versions(own=version))
        self._is_new_cluster &= self._is_empty() and version > 0
        if self._is_new_state and not self.is_holding():
            self._is_new_state, self._read_floor = False, self._core.raft_log.last_index()

    def _can_start(self, voters: dict[ServerID, ServerReport | None]) -> bool:
        """Return True once the state is current, and each voter has responded or failed to."""
        if not self._is_empty():
            return True
        members = self._core.membership.latest
        responding = [i for i, each in voters.items() if each is not None]
        has_majority = sum(map(members.has_vote, responding)) >= members.quorum()
        is_heard = has_majority and self._peers.have_voters_reported()
        return is_heard and self._core.state.applied_index >= self._start_index

    def _update_budget(self, reports: list[SQLReport]) -> None:
        wanted, *others = {each.max_steps for each in reports or [self._control.report()]}
        in_use = self._control.budget_in_use() if self._budget is None else self._budget
        if not others and wanted != in_use:
            self._budget = wanted
            self._append(Action.BUDGET, wanted)

    def decide_on_commands(self) -> None:
        """End or resume paused commands. A switch of releases may be waiting for that."""
        self._aborts.on_tick(self._active().rules)
        self._publish_findings()

    def _publish_findings(self) -> None:
        own = self._aborts.finding or self._describe_postponement()
        differences = compare_sql_reports(self._core, self._control)
        self._core.sql_findings = (*filter(None, [own]), *differences)

    def _append(self, action: Action, number: int) -> int:
        return self._dispatch(Apply(LogType.BARRIER, b"", action.encode(number)))

    # ---- migrations ----

    def _rehearse_if_due(self, version: int, reports: dict[ServerID, SQLReport]) -> None:
        core, last, now = self._core, self._rehearsal, self._core.runtime.monotonic()
        if version <= self._active().own:
            self._catch_up_index = self._rehearsal = None
            return
        if last is not None and last.version == version and now < (last.retry_at or 0.0):
            # A server that has restarted may have the corrected migration.
            has_restarted = not all(reports[i].rehearsed for i in last.failed & reports.keys())
            if not has_restarted:
                return
        if self._catch_up_index is None:
            self._catch_up_index = NO_INDEX if self._is_new_state else core.raft_log.last_index()
        # Otherwise all commands would wait for a voter that is still replaying its log.
        if all(each.applied >= self._catch_up_index for each in reports.values()):
            self._catch_up_index = None
            self._rehearsal = _Rehearsal(self._append(Action.REHEARSE, version), version, now)

    def _await_verdicts(self, rehearsal: _Rehearsal, reports: dict[ServerID, SQLReport]) -> None:
        core, now = self._core, self._core.runtime.monotonic()
        verdicts = {i: r.verdict for i, r in reports.items() if r.rehearsed == rehearsal.index}
        elapsed = now - rehearsal.started_at
        if rehearsal.majority_seconds is None and 2 * len(verdicts) > len(reports):
            rehearsal.majority_seconds = elapsed
        seconds = elapsed if rehearsal.majority_seconds is None else rehearsal.majority_seconds
        missing = ", ".join(i for i in reports if i not in verdicts)
        delay = _RETRY_FACTOR * seconds
        if FAILED in verdicts.values():
            rehearsal.failed = frozenset(i for i in verdicts if verdicts[i] == FAILED)
            rehearsal.problem = f"failed on {', '.join(sorted(rehearsal.failed))}"
        elif not missing and len(set(verdicts.values())) == 1:
            self._rehearsal = None
            self._activate(Versions(own=rehearsal.version))
            return
        elif not missing:
            rehearsal.failed = frozenset(verdicts)
            rehearsal.problem = "differs between the voters. Deploy the same migrations to all"
        elif not all(each.rules for each in reports.values()):
            rehearsal.problem, delay = "was interrupted, and needs all voters", 0.0
        elif elapsed > _SLOW_VOTER_FACTOR * seconds + self._grace:
            self._grace = 2 * max(self._grace, elapsed)
            rehearsal.problem = f"took too long on {missing}"
        else:
            return
        core.logger.warning("migration %d %s", rehearsal.version, rehearsal.problem)
        shortest = _MIN_RETRY_ELECTION_TIMEOUTS * core.config.election_timeout
        rehearsal.retry_at = now + max(shortest, delay)

    def _describe_postponement(self) -> Finding | None:
        if (last := self._rehearsal) is None or last.retry_at is None:
            return None
        text = f"The rehearsal of version {last.version} {last.problem}."
        steps = []
        if (seconds := last.retry_at - self._core.runtime.monotonic()) > 0:
            text += f" The leader tries again in {format_duration(seconds)}."
            steps = ["To try now, run `raft transfer`, or restart a lone server."]
        cause = self._control.failure.summary if self._control.failure else ""
        return Finding(Kind.MIGRATION_FAILED, text, steps, servers=[], cause=cause)
