"""Test OpenTelemetry metrics, and trace propagation from a caller to every state machine."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raft import Log, MetricsSink
from raft.contrib import otel
from raft.contrib.otel import OpenTelemetrySink, call, trace_context, traced
from raft.metrics import METRICS, Kind, snake_case
from raft.runtime import THREADS, Throttle
from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT


class TracedFSM(RecordingFSM):
    @traced
    def apply(self, log: Log) -> Any:
        if log.data == b"bad":
            raise ValueError("bad")
        return super().apply(log)


class BrokenTracer:
    """Raises when a span begins, or when it ends."""

    def __init__(self, *, begins: bool) -> None:
        self.begins = begins

    @contextmanager
    def start_as_current_span(self, *_: object) -> Iterator[None]:
        try:
            if self.begins:
                yield
        finally:
            raise RuntimeError("no such host")


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Iterator[TracerProvider]:
    """Stands in for the global one, which can be set once in a process."""
    provider = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(otel, "_tracer", provider.get_tracer("raft"))
    yield provider
    provider.shutdown()


@pytest.fixture
def spans(provider: TracerProvider) -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return exporter


def named(spans: InMemorySpanExporter, name: str) -> list[ReadableSpan]:
    return [span for span in spans.get_finished_spans() if span.name == name]


def test_a_trace_goes_from_a_view_into_the_state_machine_of_each_replica(
    provider: TracerProvider, spans: InMemorySpanExporter
) -> None:
    with Cluster(3, make_fsm=lambda: ExactlyOnce(TracedFSM())) as cluster:
        cluster.leader()
        with provider.get_tracer("web").start_as_current_span("GET /sell") as view:
            assert call(cluster.followers()[0].node, b"1", WAIT_TIMEOUT) == 1
        assert cluster.leader().node.call(b"2", WAIT_TIMEOUT) == 2  # of no trace
        wait_for(lambda: len(named(spans, "raft.apply")) == 3, WAIT_TIMEOUT)
        cluster.assert_same_state()

    (sent,) = named(spans, "raft.call")
    applied = named(spans, "raft.apply")
    assert sent.parent == view.get_span_context()
    assert {span.context.trace_id for span in applied} == {view.get_span_context().trace_id}
    assert {span.parent.span_id for span in applied if span.parent} == {sent.context.span_id}
    assert len({span.attributes["raft.index"] for span in applied if span.attributes}) == 1


@pytest.mark.parametrize("begins", [True, False])
def test_broken_tracing_changes_no_answer(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, begins: bool
) -> None:
    """Nor does it halt a node, or keep the exception of a command from its caller."""
    monkeypatch.setattr(otel, "_tracer", BrokenTracer(begins=begins))
    monkeypatch.setattr(otel, "_warning_throttle", Throttle(THREADS, 60.0))
    with Cluster(3, make_fsm=TracedFSM) as cluster:
        node = cluster.leader().node
        outside = trace.NonRecordingSpan(trace.SpanContext(7, 8, False, trace.TraceFlags(1)))
        with trace.use_span(outside):
            assert call(node, b"1", WAIT_TIMEOUT) == 1
            with pytest.raises(ValueError, match="bad"):
                call(node, b"bad", WAIT_TIMEOUT)
            assert call(node, b"2", WAIT_TIMEOUT) == 2
        cluster.assert_same_state()
        assert [member.node.failure for member in cluster.running()] == [None] * 3
    wait_for(lambda: "tracing failed" in caplog.text, WAIT_TIMEOUT)


def test_others_may_use_the_extensions_too(spans: InMemorySpanExporter) -> None:
    outside = trace.NonRecordingSpan(trace.SpanContext(7, 8, False, trace.TraceFlags(1)))
    with trace.use_span(outside):
        extensions = b"mine;" + trace_context() + b";yours"
    machine = TracedFSM()

    machine.apply(Log(1, 1, data=b"x", extensions=extensions, appended_at=time.time_ns()))
    machine.apply(Log(2, 1, data=b"x", extensions=b"mine;yours", appended_at=time.time_ns()))
    # A node that starts applies again what it had applied long ago.
    machine.apply(Log(3, 1, data=b"x", extensions=extensions, appended_at=1))

    (span,) = named(spans, "raft.apply")
    assert span.parent is not None
    assert (span.parent.trace_id, span.parent.span_id) == (7, 8)
    assert [log.extensions for log in machine.logs()] == [extensions, b"mine;yours", extensions]


def test_the_trace_context_is_empty_without_a_sampled_span() -> None:
    assert trace_context() == b""
    outside = trace.NonRecordingSpan(trace.SpanContext(7, 8, False, trace.TraceFlags(0)))
    with trace.use_span(outside):
        assert trace_context() == b""


def test_every_metric_becomes_an_instrument_of_its_kind() -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    sink = OpenTelemetrySink("n1", provider)
    emit = {
        Kind.COUNTER: sink.incr_counter,
        Kind.GAUGE: sink.set_gauge,
        Kind.SAMPLE: sink.add_sample,
    }

    for name, metric in METRICS.items():
        emit[metric.kind](name, 3.0, tuple((label, "x") for label in metric.labels))
    sink.add_sample("raft.replication.heartbeat.n2", 4.0)  # a legacy name

    data = reader.get_metrics_data()
    assert data is not None
    found = {m.name: m for m in data.resource_metrics[0].scope_metrics[0].metrics}
    provider.shutdown()
    assert isinstance(sink, MetricsSink)
    assert found.keys() == {snake_case(name) for name in METRICS}
    (beat,) = found["raft.replication.heartbeat"].data.data_points
    assert beat.attributes == {"node_id": "n1", "peer_id": "x"}
    assert beat.explicit_bounds[0] == 0.5
    assert found["raft.replication.heartbeat"].unit == "ms"
    assert found["raft.net.rpc_decode"].data.data_points[0].attributes["rpc_type"] == "x"


def test_former_members_leave_a_limited_number_of_series():
    reader = InMemoryMetricReader()
    sink = OpenTelemetrySink("n1", MeterProvider([reader]))
    for number in range(300):
        sink._forget_removed({"n1", "n2", f"web-{number}"})
        for peer in "n2", f"web-{number}":
            sink.incr_counter("raft.replication.failed", 1.0, (("peer_id", peer),))

    (metric,) = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    counts = {point.attributes["peer_id"]: point.value for point in metric.data.data_points}
    assert (len(counts), counts["n2"], counts["other"]) == (102, 300, 200)
