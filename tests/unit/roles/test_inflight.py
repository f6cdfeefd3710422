"""Test how the leader tracks in-flight entries and completes their futures."""

from raft.consensus.inbox_messages import Apply
from raft.consensus.inflight import InFlight
from raft.errors import LeadershipLostError
from raft.futures import IndexFuture
from raft.metrics import Aggregate, InmemSink, Metrics
from raft.testing.manual import ManualRuntime
from raft.types import LogType


def waiting(*indexes):
    inflight = InFlight(None)
    for index in indexes:
        inflight.entries.append((index, Apply(LogType.COMMAND, b"", b"", IndexFuture())))
    return inflight


def test_committed_entries_are_popped_in_order():
    inflight = waiting(4, 5, 6)

    assert [index for index, _ in inflight.pop_committed(5)] == [4, 5]
    assert [index for index, _ in inflight.entries] == [6]
    assert inflight.pop_committed(5) == []


def test_everybody_is_answered_when_leadership_is_lost():
    inflight = waiting(4, 5)
    futures = [apply.future for _, apply in inflight.entries]

    inflight.fail_all(LeadershipLostError("lost"))

    assert [type(future.error(0)) for future in futures] == [LeadershipLostError] * 2
    assert not inflight.entries


def test_the_time_to_commit_counts_from_the_dispatch_of_each_entry():
    runtime = ManualRuntime()
    sink = InmemSink(runtime=runtime)
    inflight = InFlight(Metrics(sink, runtime))
    inflight.entries.extend((index, None) for index in (1, 2, 3, 5))  # a restore aborted 4

    inflight.record_dispatch(runtime.now, 2, 2)
    runtime.now += 1.0
    inflight.record_dispatch(runtime.now, 5, 3)
    runtime.now += 1.0
    inflight.pop_committed(3)
    runtime.now += 1.0
    inflight.pop_committed(5)

    (interval,) = sink.intervals()
    assert interval.samples["raft.commitTime", ()] == Aggregate(4, 7000.0, 1000.0, 2000.0, 2000.0)
    assert interval.gauges["raft.commitNumLogs", ()] == 1
    assert interval.gauges["raft.leader.dispatchNumLogs", ()] == 3
