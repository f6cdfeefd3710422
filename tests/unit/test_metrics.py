"""Test the metrics building blocks: thread saturation, the guarded sink and the in-memory sink."""

import logging

import pytest

from raft import Config, InvalidConfigError, validate_config
from raft.messages import AppendEntriesRequest, RequestPreVoteRequest, RPCHeader
from raft.metrics import (
    Aggregate,
    InmemSink,
    LapTimer,
    Metrics,
    MetricsSink,
    Saturation,
    count,
    measure,
    rpc_labels,
    timed,
    timed_steps,
)
from raft.testing.manual import ManualRuntime

PEER = (("peer_id", "n2"),)


class Failing:
    """A sink that raises whatever it is given."""

    def __init__(self):
        self.calls = 0

    def fail(self, *_):
        self.calls += 1
        raise RuntimeError("no such host")

    set_gauge = incr_counter = add_sample = fail


class Clock:
    """Milliseconds that only the test lets pass."""

    def __init__(self):
        self.now = 5.0

    def __call__(self):
        return self.now


class Watched:
    """A saturation with a window in milliseconds, and what it has reported."""

    def __init__(self, window):
        self.reports = []
        self.clock = Clock()
        self.saturation = Saturation(self.reports.append, self.clock, window)

    def after(self, milliseconds, turn):
        self.clock.now += milliseconds
        getattr(self.saturation, turn)()


def made(**options):
    runtime = ManualRuntime()
    sink = InmemSink(runtime=runtime)
    return runtime, sink, Metrics(sink, runtime, **options)


# ---- saturation ----


S, W = "sleeping", "working"


@pytest.mark.parametrize(
    ("window", "turns", "reports"),
    [
        (100, [(0, S), (50, W), (75, S), (90, W), (10, S), (100, W)], [0.6, 0.1, 0.0]),
        pytest.param(50, [(0, S), (10, W), (10, S), (10, S), (10, W), (10, S)], [0.5], id="UTL-10"),
        pytest.param(30, [(0, S), (10, W), (10, W), (10, S)], [0.5], id="UTL-11"),
        pytest.param(10, [(10, W), (5, S), (5, W)], [0.0, 0.5], id="UTL-12"),
    ],
)
def test_saturation_is_the_share_of_time_that_is_not_slept(window, turns, reports):
    """UTL-09…12: a second sleep or waking in a row, and work before any sleep, are lost time."""
    watched = Watched(window)

    for milliseconds, turn in turns:
        watched.after(milliseconds, turn)

    assert watched.reports == reports


def test_saturation_is_reported_once_in_an_interval_and_never_without_a_turn():
    watched = Watched(window=100)

    watched.after(99, "sleeping")
    assert watched.reports == []
    watched.after(1000, "working")

    assert watched.reports == [0.09]


def test_a_wait_counts_as_sleep():
    watched = Watched(window=100)

    def wait(milliseconds):
        watched.clock.now += milliseconds
        return "news"

    watched.clock.now += 25
    assert watched.saturation.wrap_idle_wait(wait)(0) == "news"
    watched.clock.now += 50
    watched.saturation.wrap_idle_wait(wait)(25)

    assert watched.reports == [0.75]


# ---- what the node calls ----


def test_a_sink_that_raises_is_logged_once_and_else_ignored(caplog):
    sink = Failing()
    metrics = Metrics(sink, ManualRuntime())

    with caplog.at_level(logging.WARNING, "raft.metrics"):
        metrics.set_gauge("raft.peers", 3)
        metrics.incr_counter("raft.apply")
        metrics.measure_since("raft.commitTime", 0.0)
        metrics.record_append_entries("n2", 0.0, 1)

    assert sink.calls == 7
    assert [record.getMessage() for record in caplog.records] == [
        "metrics sink failed, further errors are ignored name=raft.peers"
    ]


def test_timers_are_samples_in_milliseconds():
    runtime, sink, metrics = made()

    began = metrics.now()
    runtime.now += 0.25
    metrics.measure_since("raft.commitTime", began)

    assert sink.intervals()[0].samples == {("raft.commitTime", ()): Aggregate(1, *[250.0] * 4)}


def test_metrics_of_a_peer_come_with_a_label_and_under_the_legacy_name():
    _, sink, metrics = made()

    metrics.record_append_entries("n2", metrics.now(), 4)

    (interval,) = sink.intervals()
    rpc, logs = "raft.replication.appendEntries.rpc", "raft.replication.appendEntries.logs"
    assert set(interval.samples) == {(rpc, PEER), (f"{rpc}.n2", ())}
    assert set(interval.counters) == {(logs, PEER), (f"{logs}.n2", ())}
    assert interval.counters[logs, PEER].sum == 4


def test_legacy_names_can_be_left_out():
    _, sink, metrics = made(legacy=False)

    metrics.record_append_entries("n2", metrics.now(), 4)

    (interval,) = sink.intervals()
    assert [*interval.samples, *interval.counters] == [
        ("raft.replication.appendEntries.rpc", PEER),
        ("raft.replication.appendEntries.logs", PEER),
    ]


def test_without_metrics_nothing_is_made_and_no_function_is_wrapped():
    assert timed(None, "raft.fsm.apply", len) is len
    assert timed_steps(None, "raft.compactLogs", bool) is bool
    assert measure(None, "raft.fsm.apply") is measure(None, "raft.rpc.requestVote")
    count(None, "raft.apply")


def test_a_block_and_a_call_are_measured_however_they_end():
    runtime, sink, metrics = made()

    def fail():
        runtime.now += 0.5
        raise KeyError

    with pytest.raises(KeyError), measure(metrics, "raft.rpc.requestVote"):
        fail()
    with pytest.raises(KeyError):
        timed(metrics, "raft.fsm.apply", fail)()

    (interval,) = sink.intervals()
    assert [(name, a.last) for (name, _), a in interval.samples.items()] == [
        ("raft.rpc.requestVote", 500.0),
        ("raft.fsm.apply", 500.0),
    ]


def test_a_job_in_steps_is_measured_without_what_happens_between():
    runtime, sink, metrics = made()
    left = [True, False]

    def step():
        runtime.now += 0.1
        return left.pop(0)

    job = timed_steps(metrics, "raft.compactLogs", step)
    assert job()
    assert sink.intervals() == []
    runtime.now += 5.0
    assert not job()

    assert sink.intervals()[0].samples["raft.compactLogs", ()].sum == pytest.approx(200.0)


def test_laps_are_measured_one_after_the_other():
    runtime, sink, metrics = made()
    laps = LapTimer(metrics)

    runtime.now += 1.0
    laps.lap("raft.net.getRPCType")
    runtime.now += 2.0
    laps.labels = (("rpcType", "RequestVote"),)
    laps.lap("raft.net.rpcDecode")
    runtime.now += 4.0
    laps.start()
    laps.lap("raft.net.rpcEnqueue")

    assert {key: a.sum for key, a in sink.intervals()[0].samples.items()} == {
        ("raft.net.getRPCType", ()): 1000.0,
        ("raft.net.rpcDecode", (("rpcType", "RequestVote"),)): 2000.0,
        ("raft.net.rpcEnqueue", ()): 0.0,
    }


def test_requests_are_told_apart_by_the_originals_names():
    header = RPCHeader("n1", "n1:1")

    assert rpc_labels(AppendEntriesRequest(header, 1)) == (("rpcType", "Heartbeat"),)
    assert rpc_labels(AppendEntriesRequest(header, 1, 7)) == (("rpcType", "AppendEntries"),)
    assert rpc_labels(RequestPreVoteRequest(header, 1, 1, 1)) == (("rpcType", "RequestPreVote"),)


# ---- the sink in memory ----


def test_values_are_aggregated_by_name_labels_and_interval():
    runtime, sink, _ = made()

    for value in (3.0, 1.0, 2.0):
        sink.add_sample("raft.replication.heartbeat", value, PEER)
        sink.set_gauge("raft.peers", value)
        sink.incr_counter("raft.apply", value)
    sink.incr_counter("raft.apply", 1.0, PEER)
    runtime.now += 10.0
    sink.set_gauge("raft.peers", 9.0)

    first, second = sink.intervals()
    assert first.samples == {("raft.replication.heartbeat", PEER): Aggregate(3, 6.0, 1.0, 3.0, 2.0)}
    assert first.gauges == {("raft.peers", ()): 2.0}
    assert first.counters["raft.apply", ()].sum == 6.0
    assert first.counters["raft.apply", PEER].count == 1
    assert (second.gauges, second.began - first.began) == ({("raft.peers", ()): 9.0}, 10.0)


def test_old_intervals_are_dropped():
    runtime = ManualRuntime()
    sink = InmemSink(interval=1.0, retain=3.0, runtime=runtime)

    for value in range(5):
        sink.set_gauge("raft.peers", value)
        runtime.now += 1.0

    assert [i.gauges["raft.peers", ()] for i in sink.intervals()] == [2, 3, 4]


def test_intervals_returns_a_copy():
    _, sink, _ = made()
    sink.add_sample("raft.commitTime", 1.0)

    before = sink.intervals()[0]
    sink.add_sample("raft.commitTime", 1.0)

    assert before.samples["raft.commitTime", ()].count == 1


@pytest.mark.parametrize(("interval", "retain"), [(0, 1), (2, 1), (float("nan"), 1)])
def test_an_impossible_interval_is_refused(interval, retain):
    with pytest.raises(ValueError, match="interval"):
        InmemSink(interval, retain)


# ---- settings, names ----


def test_an_invalid_sink_is_rejected():
    with pytest.raises(InvalidConfigError, match="with set_gauge, incr_counter and add_sample"):
        validate_config(Config(local_id="n1", metrics=print))


def test_the_nodes_own_metrics_are_a_sink_too():
    _, sink, metrics = made()

    assert isinstance(metrics, MetricsSink)
    assert isinstance(sink, MetricsSink)
