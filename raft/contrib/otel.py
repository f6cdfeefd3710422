"""OpenTelemetry metrics, and traces of commands and of durable functions.

    Config(local_id="node1", metrics=OpenTelemetrySink("node1"), ...)

    class Shop:
        @traced
        def apply(self, log): ...

    call(node, b"order 17")  # in a web view, instead of node.call(b"order 17")

    trace_functions()  # in each process that starts or executes durable functions

Install the OpenTelemetry API with `pip install 'raft-threads[otel]'`. The application provides the
SDK. Exceptions from OpenTelemetry are logged at a limited rate, and never affect a command's result
or the replicated state.
"""

import re
import time
from collections.abc import Callable, Mapping, Set
from contextlib import AbstractContextManager
from functools import partial, wraps
from types import TracebackType
from typing import Any

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.metrics import Meter, MeterProvider, get_meter
from opentelemetry.trace import NonRecordingSpan, SpanContext, SpanKind, StatusCode, TraceFlags
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from raft.client import RaftClient
from raft.logs import get_logger
from raft.metrics import BUCKETS, METRICS, NO_LABELS, Kind, Labels, Metric, Unit, snake_case
from raft.node import Raft
from raft.runtime import THREADS, Throttle
from raft.shared.durable import tracing
from raft.shared.durable.context import CurrentRun
from raft.shared.fsm.commands import ReportRun
from raft.shared.fsm.run_store import READY
from raft.types import Log, ServerID

_log = get_logger(__name__)

# ---- metrics ----

_UNITS = {Unit.NUMBER: "", Unit.MILLISECONDS: "ms", Unit.RATIO: "1", Unit.BYTES: "By"}
_MAX_FORMER_PEERS = 100


class OpenTelemetrySink:
    """A thread-safe `MetricsSink` that reports to `provider`, or to the global `MeterProvider`.

    Metric names are converted to snake case: `raft.commitTime` becomes `raft.commit_time`. Units
    come from `METRICS`, and metrics that are not listed there are ignored. Every series has a
    `node_id` attribute.

    OpenTelemetry cannot remove the series of a counter or a histogram. So once 100 former members
    have such series, further servers share those with the `peer_id` "other".
    """

    def __init__(self, node_id: ServerID, provider: MeterProvider | None = None) -> None:
        meter = get_meter("raft", meter_provider=provider)
        self._attributes = {"node_id": node_id}
        self._instruments = {
            name: _create_instrument(meter, name, metric) for name, metric in METRICS.items()
        }
        self._named_peers: set[ServerID] = set()
        self._names_new_peers = True

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """Set the OpenTelemetry gauge for the metric `name` to `value`."""
        self._emit(name, value, labels)

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """Add `value` to the OpenTelemetry counter for the metric `name`."""
        self._emit(name, value, labels)

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """Record `value` in the OpenTelemetry histogram for the metric `name`."""
        self._emit(name, value, labels)

    def _emit(self, name: str, value: float, labels: Labels) -> None:
        if name in self._instruments:
            attributes = {snake_case(label): text for label, text in labels}
            if "peer_id" in attributes and METRICS[name].kind is not Kind.GAUGE:
                if self._names_new_peers:
                    self._named_peers.add(attributes["peer_id"])
                elif attributes["peer_id"] not in self._named_peers:
                    attributes["peer_id"] = "other"
            self._instruments[name](value, self._attributes | attributes)

    def _forget_removed(self, members: Set[ServerID]) -> None:
        self._names_new_peers = len(self._named_peers.copy() - members) < _MAX_FORMER_PEERS


def _create_instrument(
    meter: Meter, name: str, metric: Metric
) -> Callable[[float, Mapping[str, str]], None]:
    """Create the instrument for a metric, and return its `add`, `set` or `record` method."""
    name, unit = snake_case(name), _UNITS[metric.unit]
    if metric.kind is Kind.COUNTER:
        return meter.create_counter(name, unit, metric.about).add
    if metric.kind is Kind.GAUGE:
        return meter.create_gauge(name, unit, metric.about).set
    buckets = BUCKETS[metric.unit]
    return meter.create_histogram(
        name, unit, metric.about, explicit_bucket_boundaries_advisory=buckets
    ).record


# ---- traces ----

_tracer = trace.get_tracer("raft")  # uses the global tracer provider, even if that is set later

# Limits "tracing failed" warnings to one per minute. Threads share the throttle without a lock; at
# worst, a race logs one extra warning.
_warning_throttle = Throttle(THREADS, 60.0)

# Matches the W3C trace context in a log entry's extensions, which may also hold other data before
# or after it.
_TRACEPARENT_PATTERN = re.compile(rb"traceparent=00-([0-9a-f]{32})-([0-9a-f]{16})-01")
# Entries older than this many nanoseconds are applied without a span. A restarting node replays old
# entries, whose traces ended long ago.
_MAX_TRACED_ENTRY_AGE_NS = 60 * 10**9


def call(
    node: Raft | RaftClient,
    command: bytes,
    timeout: float | None = 10.0,
    *,
    operation_id: str | None = None,
) -> Any:
    """Run `node.call` in a new span, and send the trace context along with the command.

    On every replica, an `apply` method decorated with `traced` continues the trace. `node` may be a
    `RaftClient`. A recorded trace adds 68 bytes to the entry, in `Log.extensions`.
    """
    with _SafeSpan("raft.call", SpanKind.PRODUCER):
        return node.call(command, timeout, operation_id=operation_id, extensions=trace_context())


def trace_context() -> bytes:
    """Return the current span's context, encoded for `Log.extensions` in `Raft.apply_log`.

    Return empty bytes if there is no current span, or if its trace is not sampled.
    """
    try:
        span = trace.get_current_span().get_span_context()
        if not span.trace_flags.sampled:
            return b""
        return b"traceparent=00-%032x-%016x-01" % (span.trace_id, span.span_id)
    except Exception as error:  # noqa: BLE001 - a tracing error must not fail the command
        _log_tracing_error(error)
        return b""


def traced[M, R](apply: Callable[[M, Log], R]) -> Callable[[M, Log], R]:
    """Decorate `FSM.apply` to create a child span for each command that carries a trace context.

    The span is the current span while `apply` runs. It ends on the FSM thread, so a span processor
    that exports synchronously blocks the state machine. Use a `BatchSpanProcessor`. Commands older
    than a minute get no span, so a replay at startup creates none for them.
    """

    @wraps(apply)
    def apply_traced(machine: M, log: Log) -> R:
        parent = _TRACEPARENT_PATTERN.search(log.extensions)
        if parent is None or time.time_ns() - log.appended_at > _MAX_TRACED_ENTRY_AGE_NS:
            return apply(machine, log)
        attributes = {"raft.index": log.index} if log.index else {}
        with _SafeSpan("raft.apply", SpanKind.CONSUMER, partial(_remote_span, parent), attributes):
            return apply(machine, log)

    return apply_traced


def _remote_span(traceparent: re.Match[bytes]) -> Context:
    trace_id, span_id = (int(part, 16) for part in traceparent.groups())
    flags = TraceFlags(TraceFlags.SAMPLED)
    span = SpanContext(trace_id, span_id, is_remote=True, trace_flags=flags)
    return trace.set_span_in_context(NonRecordingSpan(span))


# ---- traces of durable functions ----

# Not the application's propagators, which would also store its baggage in the log.
_PROPAGATOR = TraceContextTextMapPropagator()
_HEADERS = "traceparent", "tracestate"


def trace_functions() -> None:
    """Continue the trace of each `start` in its run, with a span for each attempt and each step.

    Call this once in every process that starts or executes durable functions. A step that is only
    replayed gets no span.

    The spans are `run NAME` for an attempt, `step NAME` for a try, and `start NAME` for a start
    outside any span. Attempts and tries have the attributes `raft.function`, `raft.run.number`,
    `raft.run.id` and `raft.try`. An attempt also has `raft.run.state`.

    The run stores the W3C trace context without baggage. A second start with the same id does not
    join the trace. A scheduled run has no stored context, and neither has a run whose function
    accepts a single argument and whose arguments contain a dict or set with numeric keys.
    """
    tracing.tracers[:] = [_FunctionTracer()]


class _FunctionTracer:
    """Implements `raft.shared.durable.tracing.Tracer`."""

    def context_for_start(self, function: str) -> bytes:
        if context := _current_headers():
            return context
        # Without a common parent, each attempt would begin a trace of its own.
        with _SafeSpan(f"start {function}", SpanKind.PRODUCER, None, {"raft.function": function}):
            return _current_headers()

    def trace_attempt(
        self, run: CurrentRun, context: bytes, execute: Callable[[], ReportRun | None]
    ) -> ReportRun | None:
        parent = partial(_read_headers, context)
        with _SafeSpan(f"run {run.function}", SpanKind.CONSUMER, parent, _attributes_of(run)):
            report = execute()
            _note_outcome(report)
        return report

    def trace_step(self, run: CurrentRun, work: Callable[[], Any]) -> Any:
        attributes = _attributes_of(run) | {"raft.step": run.step}
        with _SafeSpan(f"step {run.step}", SpanKind.INTERNAL, None, attributes):
            return work()


def _current_headers() -> bytes:
    """Encode the current span. An unsampled one counts too, so that its run stays unsampled."""
    headers: dict[str, str] = {}
    try:
        _PROPAGATOR.inject(headers)
        return "\n".join(headers[name] for name in _HEADERS if name in headers).encode()
    except Exception as error:  # noqa: BLE001 - a tracing error must not fail the start
        _log_tracing_error(error)
        return b""


def _read_headers(context: bytes) -> Context:
    headers = dict(zip(_HEADERS, context.decode(errors="replace").split("\n"), strict=False))
    return _PROPAGATOR.extract(headers, Context())


def _attributes_of(run: CurrentRun) -> dict[str, str | int]:
    return {
        "raft.function": run.function,
        "raft.run.number": str(run.number),  # some viewers round large numbers
        "raft.run.id": run.id,
        "raft.try": run.try_number,
    }


def _note_outcome(report: ReportRun | None) -> None:
    try:
        span = trace.get_current_span()
        span.set_attribute("raft.run.state", report.state if report else "lost")
        if report is not None and report.error and report.state != READY:
            span.set_status(StatusCode.ERROR, report.error.partition("\n")[0])
    except Exception as error:  # noqa: BLE001 - a tracing error must not lose the report
        _log_tracing_error(error)


# ---- spans that cannot fail ----


class _SafeSpan:
    """A context manager that runs a block in a span, and logs and suppresses tracing errors."""

    def __init__(
        self,
        name: str,
        kind: SpanKind,
        find_parent: Callable[[], Context] | None = None,
        attributes: Mapping[str, str | int] | None = None,
    ) -> None:
        self._name = name
        self._kind = kind
        self._find_parent = find_parent
        self._attributes = attributes
        self._span: AbstractContextManager[object] | None = None

    def __enter__(self) -> None:
        try:
            parent = self._find_parent() if self._find_parent else None
            span = _tracer.start_as_current_span(self._name, parent, self._kind, self._attributes)
            span.__enter__()
            self._span = span
        except Exception as error:  # noqa: BLE001 - the block runs without a span
            _log_tracing_error(error)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._span is None:
            return
        try:
            self._span.__exit__(kind, error, traceback)
        except Exception as failure:  # noqa: BLE001 - keep the block's own result or exception
            _log_tracing_error(failure)


def _log_tracing_error(error: Exception) -> None:
    if _warning_throttle.allow():
        _log.warning("tracing failed", exc_info=error)
