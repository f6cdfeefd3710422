"""The metric definitions, the sink interface, and helpers that emit metrics.

`METRICS` lists each metric with its kind, unit and description. Names follow hashicorp/raft, and
are documented in docs/metrics.md and in the API reference.

Without a sink (`Config.metrics`), metrics cost nothing: no clock is read and no object is
allocated. Code that emits a metric must first check that its `Metrics` is not None, or use `count`,
`measure` or `timed`, which check for it.
"""

import re
from collections import deque
from collections.abc import Callable, Mapping, Set
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from enum import Enum
from types import TracebackType
from typing import Protocol, runtime_checkable

from raft.logs import get_logger
from raft.messages import AppendEntriesRequest, Request
from raft.runtime import THREADS, Runtime
from raft.types import ServerID
from raft.util.lockfree import CombiningQueue, drain

_log = get_logger(__name__)

type Labels = tuple[tuple[str, str], ...]
"""The (name, value) pairs that identify one series of a metric, ordered as in `Metric.labels`."""

NO_LABELS: Labels = ()


@runtime_checkable
class MetricsSink(Protocol):
    """The interface for objects that receive a node's metrics.

    The node's consensus threads call a sink concurrently, so it must be thread-safe and must not
    block. They hold none of the node's locks during the call, so a sink may read the node's
    statistics, but it must not wait for one of its futures. The first exception from a sink is
    logged, and later ones are ignored.

    A sink should not wait for a lock that the application's threads also take. A signal handler
    could interrupt the lock's holder and then wait for the node, which would deadlock. `InmemSink`
    shows how to avoid this.

    Names are dotted, as in hashicorp/raft ("raft.commitTime"). Timers are reported as samples, in
    milliseconds.
    """

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """Set a gauge to its current value."""

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """Add `value` to a counter."""

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """Record one sample of a distribution, such as a latency."""


# ---- metric definitions ----


class Kind(Enum):
    """The type of a metric, which determines how its values are aggregated."""

    COUNTER = "counter"
    GAUGE = "gauge"
    SAMPLE = "sample"


class Unit(Enum):
    """The unit of a metric's values."""

    NUMBER = "number"
    MILLISECONDS = "ms"
    RATIO = "0 to 1"
    BYTES = "bytes"


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of one metric: its kind, description, unit and label names."""

    kind: Kind
    about: str
    unit: Unit = Unit.NUMBER
    labels: tuple[str, ...] = ()


def _counter(about: str, *labels: str) -> Metric:
    return Metric(Kind.COUNTER, about, labels=labels)


def _gauge(about: str, unit: Unit = Unit.NUMBER, *labels: str) -> Metric:
    return Metric(Kind.GAUGE, about, unit, labels)


def _sample(about: str, unit: Unit = Unit.NUMBER) -> Metric:
    return Metric(Kind.SAMPLE, about, unit)


def _timer(about: str, *labels: str) -> Metric:
    return Metric(Kind.SAMPLE, about, Unit.MILLISECONDS, labels)


METRICS: Mapping[str, Metric] = {
    "raft.apply": _counter(
        "calls of call, apply and apply_log on this server, including rejected calls"
    ),
    "raft.barrier": _counter("calls of barrier, including rejected calls"),
    "raft.verify_leader": _counter("calls of verify_leader, including rejected calls"),
    "raft.restore": _counter("calls of restore, including rejected calls"),
    "raft.state.follower": _counter("times that this node became a follower"),
    "raft.state.candidate": _counter("election rounds that this node started"),
    "raft.state.leader": _counter("times that this node became leader"),
    "raft.unplannedElections": _counter("elections that this node has won without a handover"),
    "raft.transition.heartbeat_timeout": _counter(
        "times that this node timed out waiting for the leader"
    ),
    "raft.transition.leader_lease_timeout": _counter(
        "times that this node stepped down because it lost its quorum"
    ),
    "raft.transition.commit_stall": _counter(
        "times that this node stepped down because it could not commit"
    ),
    "raft.peers": _gauge("servers in the cluster, including this server and non-voters"),
    "raft.commitNumLogs": _gauge("entries in the leader's latest commit"),
    "raft.commitTime": _timer(
        "time from when the leader sends out an entry until a majority has stored it"
    ),
    "raft.leader.dispatchLog": _timer("time to hand a batch of entries to the peers and the disk"),
    "raft.leader.dispatchNumLogs": _gauge("entries in the leader's latest batch"),
    "raft.leader.lastContact": _sample(
        "time since the leader last heard from a voter, sampled at each quorum check",
        Unit.MILLISECONDS,
    ),
    "raft.leader.oldestLogAge": _gauge(
        "age of the oldest entry in the leader's log", Unit.MILLISECONDS
    ),
    "raft.restoreUserSnapshot": _timer("time to replace the leader's state with a backup"),
    "raft.rpc.processHeartbeat": _timer(
        "time to answer a heartbeat, or to pass it to the main thread"
    ),
    "raft.rpc.appendEntries": _timer("time to answer AppendEntries"),
    "raft.rpc.appendEntries.storeLogs": _timer("time to write the entries of a request to disk"),
    "raft.rpc.appendEntries.processLogs": _timer(
        "time to commit the entries that the leader's request reports as committed"
    ),
    "raft.rpc.requestVote": _timer("time to answer RequestVote"),
    "raft.rpc.requestPreVote": _timer("time to answer RequestPreVote"),
    "raft.rpc.installSnapshot": _timer("time to receive and install a snapshot from the leader"),
    "raft.candidate.electSelf": _timer("duration of a vote request to one peer"),
    "raft.candidate.preElectSelf": _timer("duration of a pre-vote request to one peer"),
    "raft.replication.appendEntries.rpc": _timer(
        "duration of AppendEntries to a peer, if answered", "peer_id"
    ),
    "raft.replication.appendEntries.logs": _counter(
        "entries in the requests that a peer answered", "peer_id"
    ),
    "raft.replication.heartbeat": _timer(
        "duration of a heartbeat to a peer, if answered", "peer_id"
    ),
    "raft.replication.installSnapshot": _timer(
        "duration of a snapshot transfer to a peer, if answered", "peer_id"
    ),
    "raft.fsm.apply": _timer("duration of FSM.apply for one command"),
    "raft.fsm.applyBatch": _timer("duration of BatchingFSM.apply_batch"),
    "raft.fsm.applyBatchNum": _sample("entries that a BatchingFSM received in one batch"),
    "raft.fsm.store_config": _timer("duration of ConfigurationStore.store_configuration"),
    "raft.fsm.snapshot": _timer("duration of FSM.snapshot"),
    "raft.fsm.restore": _timer("duration of FSM.restore, if it succeeded"),
    "raft.fsm.lastRestoreDuration": _gauge("duration of the latest restore", Unit.MILLISECONDS),
    "raft.snapshot.takeSnapshot": _timer("total time to take a snapshot"),
    "raft.snapshot.create": _timer("duration of SnapshotStore.create for a local snapshot"),
    "raft.snapshot.persist": _timer("duration of FSMSnapshot.persist"),
    "raft.compactLogs": _timer("disk time spent deleting the entries that a snapshot covers"),
    "raft.removeOldLogs": _timer(
        "disk time spent deleting the whole log when a snapshot replaces it"
    ),
    "raft.thread.main.saturation": _sample(
        "fraction of the time that the node's main thread was busy, from 0 to 1", Unit.RATIO
    ),
    "raft.thread.fsm.saturation": _sample(
        "fraction of the time that the state machine's thread was busy, from 0 to 1", Unit.RATIO
    ),
    "raft.net.getRPCType": _timer(
        "time spent waiting for the next request on an inbound connection"
    ),
    "raft.net.rpcDecode": _timer("time to read a request", "rpcType"),
    "raft.net.rpcEnqueue": _timer("time to hand a request to the node", "rpcType"),
    "raft.net.rpcRespond": _timer(
        "time spent waiting for the node's response to a request", "rpcType"
    ),
    # The remaining metrics do not exist in hashicorp/raft. The manual lists them under "Health
    # metrics", so put a timing or a count of messages above this line.
    "raft.role": _gauge("the node's role: 0 follower, 1 candidate, 2 leader, 3 shut down"),
    "raft.halted": _counter("times that an error halted this node"),
    "raft.takesWrites": _gauge("1 on the leader while the cluster takes writes, otherwise 0"),
    "raft.failureTolerance": _gauge("on the leader, how many more servers may fail; otherwise 0"),
    "raft.voters": _gauge("voters in the latest configuration"),
    "raft.ready": _gauge("1 while this node is ready, as for /readyz, otherwise 0"),
    "raft.faults": _gauge("findings of this node that are faults"),
    "raft.lostWrites": _gauge("1 while this node reports lost writes, otherwise 0"),
    "raft.leaderKnown": _gauge("1 if this node knows a leader, otherwise 0"),
    "raft.certificate.secondsLeft": _gauge(
        "seconds until the first certificate or CRL of this server or a TCP client expires"
    ),
    "raft.backup.age": _gauge(
        "time since the cluster's last backup began; absent until there is one",
        unit=Unit.MILLISECONDS,
    ),
    "raft.replication.lag": _gauge(
        "entries that a peer is missing; 0 once this server is no longer its leader",
        Unit.NUMBER,
        "peer_id",
    ),
    "raft.replication.failed": _counter("failed attempts to send entries or snapshots", "peer_id"),
    "raft.replication.failedHeartbeats": _counter("unanswered heartbeats", "peer_id"),
    "raft.replication.snapshots": _counter("snapshot transfers started", "peer_id"),
    "raft.replication.failedSnapshots": _counter("snapshot transfers that failed", "peer_id"),
    "raft.snapshot.failed": _counter("failed attempts to take a local snapshot"),
    "raft.voter.replaced": _counter(
        "voters that returned with a different data directory or write history"
    ),
    "raft.replica.diverged": _counter(
        "comparisons in which a server's state differed from the others", "peer_id"
    ),
    "raft.fsm.resultsDiffer": _gauge(
        "1 while results differ between servers (on the leader), or since a restart"
    ),
    "raft.fsm.failedCommands": _counter("commands for which FSM.apply raised an exception"),
    "raft.fsm.pending": _gauge("entries that are committed but not yet applied"),
    "raft.fsm.shed": _counter(
        "commands or queries that timed out before their turn, because the state machine was busy",
        "work",
    ),
    "raft.fsm.busy": _gauge(
        "share of the last seconds that the state machine spent on commands or on queries",
        Unit.RATIO,
        "work",
    ),
    "raft.watches.count": _gauge("distinct questions that are watched on this server"),
    "raft.watches.delay": _gauge(
        "how late watches are under steady writes, estimated from the times of their queries",
        Unit.MILLISECONDS,
    ),
    "raft.runs.count": _gauge(
        "runs of a durable function in each state", Unit.NUMBER, "function", "state"
    ),
    "raft.runs.workers": _gauge(
        "worker processes that can run a durable function", Unit.NUMBER, "function"
    ),
    "raft.runs.oldestReadyAge": _gauge(
        "longest time that a ready run or a due schedule has been waiting",
        Unit.MILLISECONDS,
        "function",
    ),
    "raft.runs.events": _counter(
        "runs of a durable function that started, finished, failed or were retried",
        "function",
        "event",
    ),
    "raft.term": _gauge("the current term"),
    "raft.lastIndex": _gauge("the index of the last log entry"),
    "raft.commitIndex": _gauge("the highest index known to be committed"),
    "raft.appliedIndex": _gauge("the highest index that the state machine has applied"),
    "raft.store.liveBytes": _gauge("used bytes in the log store's file", Unit.BYTES),
    "raft.store.freeBytes": _gauge("unused bytes in the log store's file", Unit.BYTES),
    "raft.store.walBytes": _gauge("size of the log store's write-ahead log", Unit.BYTES),
    "raft.store.roomBytes": _gauge("free bytes on the log store's disk", Unit.BYTES),
}
"""The definition of every metric by name, excluding legacy names.

Each hashicorp/raft metric with a `peer_id` label is also emitted under a legacy name, which ends in
the peer's id and has no label. `Config.no_legacy_telemetry` turns that off.
"""


BUCKETS = {
    Unit.MILLISECONDS: (0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10000),
    Unit.RATIO: (0.05, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 1),
    Unit.NUMBER: (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024),
}
"""The upper bounds of the histogram buckets for samples, by unit."""


_CAMEL_CASE_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def snake_case(name: str) -> str:
    """Convert a camelCase metric name to snake_case, for systems that use lower-case names."""
    return _CAMEL_CASE_BOUNDARY.sub("_", name).lower()


def rpc_labels(request: Request) -> Labels:
    """Return the `rpcType` label for a request."""
    if isinstance(request, AppendEntriesRequest) and request.is_heartbeat():
        return (("rpcType", "Heartbeat"),)
    return (("rpcType", type(request).__name__.removesuffix("Request")),)


# ---- emitting metrics ----


class Metrics:
    """A wrapper around the user's `MetricsSink` that catches its exceptions and adds timers.

    It can be called from any thread, but never while holding a lock, because the sink is user code.
    The start times passed to its methods must come from `now`.
    """

    def __init__(self, sink: MetricsSink, runtime: Runtime, *, legacy: bool = True) -> None:
        self._sink = sink
        self._emit_legacy_names = legacy
        self._has_failed = False
        # Counter increments deferred by `count_later`. They are sent with the next metric.
        self.deferred_counts: deque[tuple[str, Labels]] = deque()
        self.now = runtime.monotonic

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._emit("set_gauge", name, value, labels)

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._emit("incr_counter", name, value, labels)

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._emit("add_sample", name, value, labels)

    def _emit(self, method: str, name: str, value: float, labels: Labels) -> None:
        if self.deferred_counts:
            for called, called_labels in drain(self.deferred_counts):
                self._emit("incr_counter", called, 1.0, called_labels)
        try:
            getattr(self._sink, method)(name, value, labels)
        except Exception as error:  # noqa: BLE001 - a faulty sink must not affect the node
            self._log_sink_error(name, error)

    def _log_sink_error(self, name: str, error: Exception) -> None:
        if not self._has_failed:
            self._has_failed = True
            _log.warning(
                "metrics sink failed, further errors are ignored name=%s", name, exc_info=error
            )

    def forget_removed(self, members: Set[ServerID]) -> None:
        """Tell a sink of this library which `peer_id` labels are still in use."""
        try:
            if forget_removed := getattr(self._sink, "_forget_removed", None):
                forget_removed(members)
        except Exception as error:  # noqa: BLE001 - a faulty sink must not affect the node
            self._log_sink_error("peer_id", error)

    def measure_since(self, name: str, began: float, labels: Labels = NO_LABELS) -> None:
        """Emit the time since `began` as a timer sample, in milliseconds."""
        self.add_sample(name, (self.now() - began) * 1000.0, labels)

    def measure_peer_since(self, name: str, began: float, peer: ServerID) -> None:
        """Emit the time since `began` with a `peer_id` label, and under its legacy name."""
        milliseconds = (self.now() - began) * 1000.0
        self.add_sample(name, milliseconds, (("peer_id", peer),))
        if self._emit_legacy_names:
            self.add_sample(f"{name}.{peer}", milliseconds)

    def record_append_entries(self, peer: ServerID, began: float, entries: int) -> None:
        """Emit the duration and entry count of an AppendEntries call that a peer responded to."""
        self.measure_peer_since("raft.replication.appendEntries.rpc", began, peer)
        name = "raft.replication.appendEntries.logs"
        self.incr_counter(name, entries, (("peer_id", peer),))
        if self._emit_legacy_names:
            self.incr_counter(f"{name}.{peer}", entries)


class _Timer:
    """A context manager that emits the duration of its block, even if the block raises."""

    __slots__ = ("_began", "_metrics", "_name")

    def __init__(self, metrics: Metrics, name: str) -> None:
        self._metrics = metrics
        self._name = name

    def __enter__(self) -> None:
        self._began = self._metrics.now()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._metrics.measure_since(self._name, self._began)


_NO_OP_TIMER = nullcontext()


def measure(metrics: Metrics | None, name: str) -> AbstractContextManager[None]:
    """Return a context manager that emits the duration of its block, even if the block raises."""
    return _NO_OP_TIMER if metrics is None else _Timer(metrics, name)


def timed[**P, R](metrics: Metrics | None, name: str, function: Callable[P, R]) -> Callable[P, R]:
    """Wrap `function` to emit the duration of each call. Return it unchanged if metrics are off."""
    if metrics is None:
        return function

    def timed_function(*args: P.args, **kwargs: P.kwargs) -> R:
        with _Timer(metrics, name):
            return function(*args, **kwargs)

    return timed_function


def timed_steps(metrics: Metrics | None, name: str, step: Callable[[], bool]) -> Callable[[], bool]:
    """Wrap the step function of a multi-step job to emit the total time of all its steps.

    `step` returns True while work remains. The timer is emitted when it returns False.
    """
    if metrics is None:
        return step
    spent = 0.0

    def timed_step() -> bool:
        nonlocal spent
        began = metrics.now()
        more = step()
        spent += metrics.now() - began
        if not more:
            metrics.add_sample(name, spent * 1000.0)
        return more

    return timed_step


def count(metrics: Metrics | None, name: str, **labels: str) -> None:
    """Increment a counter if metrics are enabled. Keyword arguments become labels."""
    if metrics is not None:
        metrics.incr_counter(name, 1.0, tuple(labels.items()))


def count_later(metrics: Metrics | None, name: str, **labels: str) -> None:
    """Queue a counter increment for one of the node's threads to emit later.

    Use this on application threads, which must not call the sink. If a signal handler raised during
    that call, its exception would be mistaken for a sink error and swallowed.
    """
    if metrics is not None:
        metrics.deferred_counts.append((name, tuple(labels.items())))


class LapTimer:
    """A stopwatch that times the consecutive steps of a loop on one thread.

    `labels` are attached to every lap until the next call of `start`.
    """

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self.start()

    def start(self) -> None:
        """Start timing the first step, and clear the labels."""
        self.labels = NO_LABELS
        self._began = self._metrics.now()

    def lap(self, name: str) -> None:
        """Emit the duration of the current step under `name`, and start timing the next step."""
        self._metrics.measure_since(name, self._began, self.labels)
        self._began = self._metrics.now()


class Saturation:
    """Measures the fraction of time that a thread is busy. Only that thread may use it.

    It reports a ratio from 0 to 1 at most once per `interval` seconds, when the thread goes to
    sleep or wakes up. The time between two consecutive calls of the same method is excluded,
    because the thread's state during that time is unknown.
    """

    def __init__(
        self, report: Callable[[float], None], now: Callable[[], float], interval: float = 1.0
    ) -> None:
        self._report = report
        self._now = now
        self._interval = interval
        self._is_asleep = False
        self._state_changed_at = self._reported_at = now()
        self._idle_time = self._unaccounted_time = 0.0

    def sleeping(self) -> None:
        """Record that the thread is about to wait for work."""
        self._set_state(is_asleep=True)

    def working(self) -> None:
        """Record that the thread has started working."""
        self._set_state(is_asleep=False)

    def _set_state(self, *, is_asleep: bool) -> None:
        now = self._now()
        elapsed = now - self._state_changed_at
        if is_asleep == self._is_asleep:
            self._unaccounted_time += elapsed
        elif self._is_asleep:
            self._idle_time += elapsed
        self._is_asleep = is_asleep
        self._state_changed_at = now
        if now - self._reported_at >= self._interval:
            accounted = now - self._reported_at - self._unaccounted_time
            self._reported_at = now
            ratio = (accounted - self._idle_time) / accounted if accounted > 0 else 0.0
            self._idle_time = self._unaccounted_time = 0.0
            self._report(round(ratio, 2))

    def wrap_idle_wait[**P, R](self, wait: Callable[P, R]) -> Callable[P, R]:
        """Wrap the blocking function `wait` so that the time spent in it counts as idle."""

        def watched(*args: P.args, **kwargs: P.kwargs) -> R:
            self.sleeping()
            result = wait(*args, **kwargs)
            self.working()
            return result

        return watched


def thread_saturation(metrics: Metrics | None, thread: str) -> Saturation | None:
    """Return a `Saturation` for the thread "main" or "fsm", or None if metrics are off."""
    if metrics is None:
        return None
    name = f"raft.thread.{thread}.saturation"
    return Saturation(lambda ratio: metrics.add_sample(name, ratio), metrics.now)


# ---- in-memory sink ----

type Key = tuple[str, Labels]


@dataclass(slots=True)
class Aggregate:
    """Summary statistics for a series of values."""

    count: int = 0
    sum: float = 0.0
    min: float = float("inf")
    max: float = float("-inf")
    last: float = 0.0

    def add(self, value: float) -> None:
        """Include `value` in the statistics."""
        self.count += 1
        self.sum += value
        self.min = min(self.min, value)
        self.max = max(self.max, value)
        self.last = value


_EMPTY_AGGREGATE = Aggregate()


@dataclass(slots=True)
class Interval:
    """The metrics received during one interval, keyed by name and labels.

    `began` is the start of the interval, in seconds on the monotonic clock. For a counter, `count`
    is the number of increments and `sum` is their total.
    """

    began: float
    gauges: dict[Key, float] = field(default_factory=dict)
    counters: dict[Key, Aggregate] = field(default_factory=dict)
    samples: dict[Key, Aggregate] = field(default_factory=dict)


class InmemSink:
    """A sink that keeps the last `retain` seconds of metrics in memory, such as for a status page.

    Values are aggregated in intervals of `interval` seconds. A gauge appears only in the intervals
    in which it was set. Thread-safe.
    """

    def __init__(
        self, interval: float = 10.0, retain: float = 60.0, *, runtime: Runtime = THREADS
    ) -> None:
        if not interval > 0 or not retain >= interval:
            raise ValueError("interval must be positive, and retain must be at least interval")
        self._interval = interval
        self._runtime = runtime
        self._updates: CombiningQueue[Callable[[Interval], None]] = CombiningQueue(
            runtime, self._apply_updates
        )
        self._intervals: deque[Interval] = deque(maxlen=max(1, int(retain / interval)))

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._update(lambda now: now.gauges.__setitem__((name, labels), value))

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._update(lambda now: _add_to_aggregate(now.counters, (name, labels), value))

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._update(lambda now: _add_to_aggregate(now.samples, (name, labels), value))

    def _update(self, update: Callable[[Interval], None]) -> None:
        self._updates.items.append(update)
        self._updates.process()

    def _apply_updates(self, updates: deque[Callable[[Interval], None]]) -> None:
        while updates:
            updates.popleft()(self._current_interval())

    def _current_interval(self) -> Interval:
        now = self._runtime.monotonic()
        if not self._intervals or now - self._intervals[-1].began >= self._interval:
            self._intervals.append(Interval(now - now % self._interval))
        return self._intervals[-1]

    def intervals(self) -> list[Interval]:
        """Return copies of the retained intervals, oldest first.

        The last interval may still be receiving values. The list is empty until the first metric
        arrives.
        """
        return [
            Interval(
                each.began,
                dict(each.gauges),
                _copy_aggregates(each.counters),
                _copy_aggregates(each.samples),
            )
            for each in self._intervals.copy()
        ]


def _add_to_aggregate(aggregates: dict[Key, Aggregate], key: Key, value: float) -> None:
    """Add `value` to an aggregate by replacing it with a copy, since readers hold no lock."""
    new = _copy_aggregate(aggregates.get(key, _EMPTY_AGGREGATE))
    new.add(value)
    aggregates[key] = new


def _copy_aggregate(a: Aggregate) -> Aggregate:
    return Aggregate(a.count, a.sum, a.min, a.max, a.last)


def _copy_aggregates(aggregates: dict[Key, Aggregate]) -> dict[Key, Aggregate]:
    return {key: _copy_aggregate(aggregate) for key, aggregate in list(aggregates.items())}
