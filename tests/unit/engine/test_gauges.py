"""Test which gauges the metrics thread emits, and when."""

import pytest

from raft.consensus.state import HardState
from raft.engine.diagnostics.gauges import Gauges
from raft.engine.diagnostics.stats import collect_stats
from raft.metrics import InmemSink
from raft.testing.script import ScriptedNode, entries
from raft.types import EMPTY_CONFIGURATION, Log, Peer, RaftState, ServerSuffrage
from tests.unit.fake_leadership import FakeLeadership


class GaugesHarness:
    def __init__(self, log=(), period=10.0, **methods):
        self.sink = InmemSink()
        self.node = ScriptedNode(log=log, hard_state=HardState(1), config={"metrics": self.sink})
        self.core, self.runtime = self.node.core, self.node.runtime
        for name, method in methods.items():
            setattr(self.node.store, name, method)
        gauges = Gauges(self.core, self.core.metrics, period)
        self.core.threads.spawn("metrics", gauges.run)
        self.core.threads.spawn("metrics-store", gauges.run_for_store)

    def gauges(self):
        return {name: value for i in self.sink.intervals() for (name, _), value in i.gauges.items()}

    def age(self):
        return self.gauges().get("raft.leader.oldestLogAge")


def test_a_leader_tells_the_age_of_its_oldest_entry_every_ten_seconds():
    """LOG-05: the period is an argument, as the original's is; time is virtual."""
    harness = GaugesHarness()
    first, second = Log(1, 1), Log(2, 1, appended_at=harness.runtime.wall_time_ns())
    harness.node.store.store_logs([first, second])  # the first configuration has no time
    harness.core.become(RaftState.LEADER)

    harness.runtime.advance(9.99)
    assert harness.age() is None
    harness.runtime.advance(0.02)
    assert harness.age() == pytest.approx(10_000, abs=1)
    harness.runtime.advance(10)
    assert harness.age() == pytest.approx(20_000, abs=1)

    harness.core.become(RaftState.FOLLOWER)
    harness.runtime.advance(10)
    assert harness.age() == 0.0, "a sink keeps the last value, and an alert would never end"


def test_the_lag_of_a_peer_ends_with_its_removal_and_with_the_leadership():
    """A sink keeps the last value, and an alert would never end."""
    harness = GaugesHarness()

    def told(**lags):
        harness.core.leadership = FakeLeadership(
            [Peer(peer, f"{peer}:1", ServerSuffrage.VOTER, lag=lag) for peer, lag in lags.items()]
        )
        harness.runtime.advance(10.01)
        gauges = harness.sink.intervals()[-1].gauges
        return {
            labels[0][1]: lag
            for (name, labels), lag in gauges.items()
            if name == "raft.replication.lag"
        }

    assert told(n2=7, n3=9) == {"n2": 7, "n3": 9}
    assert told(n2=6) == {"n2": 6, "n3": 0}
    assert told()["n2"] == 0


def test_only_a_leader_tells_the_age_of_its_log():
    harness = GaugesHarness(log=entries(2, terms=(1, 1)))

    harness.runtime.advance(10)

    assert harness.age() is None
    assert harness.gauges()["raft.lastIndex"] == harness.core.raft_log.last_index() > 0


def fail(*_):
    raise OSError("no disk")


@pytest.mark.parametrize(
    ("log", "methods"),
    [
        ((), {}),  # nothing there
        ([Log(1, 1, data=b"x")], {}),  # appended by who says not when
        ([Log(1, 1, data=b"x", appended_at=1)], {"get_log": fail}),
    ],
)
def test_an_age_that_nobody_knows_is_zero(log, methods):
    harness = GaugesHarness(**methods)
    if log:
        harness.node.store.store_logs(log)
    harness.core.become(RaftState.LEADER)

    harness.runtime.advance(10)

    assert harness.age() == 0


def test_a_store_tells_what_it_takes_as_far_as_it_knows():
    harness = GaugesHarness(stats=lambda: {"live_bytes": 7, "pages": 3, "wal_bytes": 9})

    harness.runtime.advance(10)

    stores = {n: v for n, v in harness.gauges().items() if n.startswith("raft.store.")}
    assert stores == {"raft.store.liveBytes": 7, "raft.store.walBytes": 9}


def test_a_store_that_cannot_be_measured_stops_nothing():
    harness = GaugesHarness(stats=fail)

    harness.runtime.advance(20)

    assert harness.gauges()["raft.term"] == 1


def test_the_thread_ends_with_the_main_thread_and_says_that_the_node_leads_no_more():
    harness = GaugesHarness()
    harness.core.become(RaftState.LEADER)
    harness.core.set_leader("n1", "n1:1")
    harness.runtime.advance(10.1)
    assert harness.gauges()["raft.role"] == RaftState.LEADER

    harness.core.become(RaftState.SHUTDOWN)
    harness.core.main_exited.set()
    harness.runtime.run()
    gauges = harness.gauges()
    harness.runtime.advance(60)

    assert (gauges["raft.role"], gauges["raft.leaderKnown"]) == (RaftState.SHUTDOWN, 0)
    assert harness.gauges() == gauges


def test_it_is_seen_how_long_a_certificate_is_valid_yet():
    harness = GaugesHarness()
    day = 86400
    end = harness.runtime.wall_time_ns() / 1e9 + 30 * day
    harness.core.transport.certificate_end = lambda: end

    harness.runtime.advance(10.1)

    left = harness.gauges()["raft.certificate.secondsLeft"]
    assert left == pytest.approx(30 * day, abs=60)
    assert collect_stats(harness.core)["certificate_days_left"] == "30.0"

    harness.core.transport.revocations_end = lambda: end - 20 * day
    harness.runtime.advance(10)
    assert collect_stats(harness.core)["certificate_days_left"] == "10.0", (
        "the first of both counts"
    )


def test_role_and_whether_a_leader_is_known_are_seen():
    harness = GaugesHarness()

    harness.runtime.advance(10.1)
    assert (harness.gauges()["raft.role"], harness.gauges()["raft.leaderKnown"]) == (0, 0)
    assert collect_stats(harness.core)["leader_seconds"] == ""
    harness.core.set_leader("n2", "n2:1")
    harness.runtime.advance(10.1)

    assert harness.gauges()["raft.leaderKnown"] == 1
    assert collect_stats(harness.core)["leader_seconds"] == "10"


def test_a_stalled_store_does_not_freeze_the_verdict():
    harness = GaugesHarness(stats=lambda: harness.runtime.event().wait())
    harness.core.state.set_leader("n2", "n2:1")
    harness.core.replication_lag.observe(1)
    harness.runtime.advance(10)
    assert (harness.gauges()["raft.ready"], harness.gauges()["raft.faults"]) == (1, 0)

    harness.core.disk._operation_started_at = harness.runtime.monotonic()
    harness.runtime.advance(20)

    assert (harness.gauges()["raft.ready"], harness.gauges()["raft.faults"]) == (0, 1)


def test_the_stats_of_a_server_without_a_cluster_are_all_strings():
    stats = collect_stats(ScriptedNode(EMPTY_CONFIGURATION).core)

    assert stats["cluster_id"] == ""
    assert {type(each) for each in stats.values()} == {str}
