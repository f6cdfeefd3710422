"""Emits gauges for the log, the FSM and the disk every ten seconds.

Only a node with a metrics sink starts these two threads. The store has its own, because reading it
may block, and a stalled disk must not freeze the gauges that alerts read.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from raft.engine.diagnostics.explain import find_problems, is_ready
from raft.engine.diagnostics.health import assess_health
from raft.engine.diagnostics.stats import seconds_until_tls_expiry
from raft.engine.services import Services
from raft.interfaces import MeasuredStore, oldest_log
from raft.metrics import Metrics
from raft.status.findings import Finding, Kind
from raft.status.merged_findings import merge_findings
from raft.types import RaftState, ServerID

# Seconds between two reports. hashicorp/raft reports the log's age at the same interval.
_REPORT_INTERVAL = 10.0

_STORE_GAUGES = {
    "live_bytes": "raft.store.liveBytes",
    "free_bytes": "raft.store.freeBytes",
    "wal_bytes": "raft.store.walBytes",
    "room_bytes": "raft.store.roomBytes",
}


class Gauges:
    """Emits gauges every `period` seconds until the node's main thread exits."""

    def __init__(
        self,
        core: Services,
        metrics: Metrics,
        period: float = _REPORT_INTERVAL,
        *,
        findings: Callable[[], list[Finding]] | None = None,
    ) -> None:
        self._findings = findings or partial(find_problems, core)
        self._core = core
        self._metrics = metrics
        self._period = period
        self._store = core.log_store if isinstance(core.log_store, MeasuredStore) else None
        self._lags: dict[ServerID, int] = {}  # each peer's replication lag in the previous report
        self._was_leader = False  # whether this server was the leader in the previous report
        # The statistics of each durable function in the previous report. The first report omits
        # the event counters, because those events may come from replaying the log.
        self._functions: dict[str, dict[str, Any]] | None = None

    def run(self) -> None:
        """Run the loop of the metrics thread."""
        self._metrics.incr_counter("raft.unplannedElections", 0)  # or a rate would miss the first
        while not self._core.main_exited.wait(self._period):
            self._report()
        self._report_role()

    def run_for_store(self) -> None:
        """Run the loop of the thread that reads the store."""
        while not self._core.main_exited.wait(self._period):
            self._report_log_age()
            self._report_store()
        self._report_log_age()

    def _report_log_age(self) -> None:
        leads = self._core.state.role is RaftState.LEADER
        if leads or self._was_leader:
            age = self._oldest_log_age() if leads else 0.0
            self._metrics.set_gauge("raft.leader.oldestLogAge", age)
        self._was_leader = leads

    def _report_role(self) -> None:
        """Emit the gauges that depend on the role.

        A sink keeps a gauge's last value, so the leader's gauges are reset to 0 after leadership
        ends.
        """
        core, emit = self._core, self._metrics.set_gauge
        now = core.state.published()
        emit("raft.role", now.role)
        emit("raft.leaderKnown", float(bool(now.leader_id)))
        health = assess_health(core)
        emit("raft.takesWrites", float(health.get("obstacle") == ""))
        emit("raft.failureTolerance", health.get("failure_tolerance", 0))
        emit("raft.voters", len(now.configuration.voters()))
        emit("raft.ready", float(is_ready(core) and not core.main_exited.is_set()))
        faults = self._kinds_of_faults()
        emit("raft.faults", len(faults))
        emit("raft.lostWrites", float(Kind.LOST_WRITES in faults))
        lags = {peer.id: peer.lag for peer in core.peers() if peer.lag is not None}
        for peer, lag in (dict.fromkeys(self._lags, 0) | lags).items():
            emit("raft.replication.lag", lag, (("peer_id", peer),))
        self._lags = lags
        self._metrics.forget_removed({server.id for server in now.configuration.servers})
        leads = now.role is RaftState.LEADER
        finding = (leads and core.result_finding) or core.fsm.checks.record.findings.changed
        emit("raft.fsm.resultsDiffer", float(bool(finding)))

    def _kinds_of_faults(self) -> list[str]:
        try:
            found = merge_findings(
                [each.reported_by(self._core.local_id) for each in self._findings()]
            )
        except Exception as error:  # noqa: BLE001 - a user's store or transport may raise anything
            self._core.logger.warning("failed to check this server error=%r", error)
            return [Kind.OTHER]
        return [each.kind for each in found if each.is_fault and each.kind != Kind.NO_SPARE]

    def _report(self) -> None:
        core, emit = self._core, self._metrics.set_gauge
        now = core.state.published()
        self._report_role()
        emit("raft.term", now.term)
        emit("raft.lastIndex", core.raft_log.last_index())
        emit("raft.commitIndex", now.commit_index)
        emit("raft.appliedIndex", now.applied_index)
        emit("raft.fsm.pending", core.fsm.backlog())
        for work in ("commands", "queries"):
            emit("raft.fsm.busy", core.fsm.workload.busy_share(work), (("work", work),))
        emit("raft.watches.count", core.fsm.watches.count())
        emit("raft.watches.delay", core.fsm.watches.cycle_seconds() * 1000)
        seconds = seconds_until_tls_expiry(core)
        if seconds is not None:
            emit("raft.certificate.secondsLeft", seconds)
        if (age := core.last_backup.age()) is not None:
            emit("raft.backup.age", 1000 * age)
        if (shared := core.features.shared_fsm) is not None:
            self._report_functions(shared.functions(), now.role is RaftState.LEADER)

    def _report_functions(self, functions: dict[str, dict[str, Any]], leads: bool) -> None:
        """Emit the metrics of durable functions.

        Every server sees every event, so only the leader increments the event counters.
        """
        emit, seconds = self._metrics.set_gauge, self._core.runtime.wall_time_ns() / 1e9
        previous, counts_events = self._functions or {}, leads and self._functions is not None
        # Include removed functions, because a sink would otherwise keep their last values.
        for name in previous | functions:
            found, label = functions.get(name, {}), ("function", name)
            for state in ("ready", "running", "waiting", "failed"):
                emit("raft.runs.count", found.get(state, 0), (label, ("state", state)))
            emit("raft.runs.workers", found.get("workers", 0), (label,))
            age = max(0.0, seconds - (found.get("ready_since") or seconds))
            emit("raft.runs.oldestReadyAge", 1000 * age, (label,))
            before = previous.get(name, {}).get("events", {})
            for event, count in found.get("events", {}).items() if counts_events else ():
                more = count - before.get(event, 0)
                labels = label, ("event", event)
                self._metrics.incr_counter("raft.runs.events", more if more >= 0 else count, labels)
        self._functions = functions

    def _oldest_log_age(self) -> float:
        """Return the age of the oldest entry in milliseconds, or 0 if it is missing or undated."""
        try:
            oldest = oldest_log(self._core.log_store)
            # The bootstrap entry has no timestamp, because it must be identical on all servers. Use
            # the next entry instead.
            found = oldest if oldest.appended_at else self._core.log_store.get_log(oldest.index + 1)
        except Exception:  # noqa: BLE001 - the store may fail, or may have just been closed
            return 0.0
        if not found.appended_at:
            return 0.0
        return max(0.0, (self._core.runtime.wall_time_ns() - found.appended_at) / 1e6)

    def _report_store(self) -> None:
        if self._store is None:
            return
        try:
            stats = self._store.stats()
        except Exception as error:  # noqa: BLE001 - the store may fail or be closed already
            self._core.logger.debug("failed to read store statistics error=%s", error)
            return
        for key, name in _STORE_GAUGES.items():
            if key in stats:
                self._metrics.set_gauge(name, stats[key])
