"""Test that servers are reported as diverged only if both their results and their states differ."""

from concurrent.futures import Future
from itertools import count

import pytest

from raft.codec import dumps
from raft.consensus.inbox_messages import Apply
from raft.engine.determinism.digest_comparison import compare_digests
from raft.engine.determinism.marks import mark_of
from raft.engine.determinism.result_checks import ACCEPT, CHECK, COMPARISON, VERDICT, ResultChecks
from raft.engine.determinism.result_comparison import ResultComparison
from raft.engine.determinism.result_record import ResultRecord
from raft.engine.determinism.state_hash import BUSY, UNAVAILABLE
from raft.engine.fsm.timings import Timings
from raft.observer import ReplicaDivergedObservation
from raft.status.machine_status import WithStatus
from raft.testing.script import servers
from raft.types import LogType, SnapshotMeta
from tests.unit.fake_node import FIVE, THREE, Fake, FakeCore

SAME, OTHER = 1 << 56, (1 << 56) + 1  # hashes of states


class Replica:
    def __init__(self, name, runtime):
        self.results, self.applied, self.is_stuck = {}, 0, False
        self.set_state(SAME)
        record = ResultRecord(None, "", FakeCore.logger)
        hasher = Fake(hash=lambda **_: self.state, timings=Timings(runtime), has_digest=True)
        self.checks = ResultChecks(
            name,
            record,
            hasher,
            Fake(reset=lambda: None),
            lambda: None,
            lambda *_: False,
        )

    def set_state(self, state):
        self.state = Future()
        self.state.set_result(state)

    def catch_up(self, logs):
        for log in () if self.is_stuck else logs[self.applied :]:
            self.checks.on_applied([log], [mark_of(self.results.get(log.index))], ())
            self.applied = log.index


class Cluster(FakeCore):
    """Three servers, of which n3 has the given state, and by default another result of entry 5."""

    def __init__(self, state=OTHER, result="odd", release="", configuration=THREE):
        super().__init__(configuration, release=release)
        self.fsm_layers = [None]
        self.replicas = {each.id: Replica(each.id, self.runtime) for each in configuration.servers}
        self.fsm.checks, self.third = self.replicas["n1"].checks, self.replicas["n3"]
        self.third.set_state(state)
        self.third.results[5] = result
        self.elect()

    def elect(self):
        self.comparison = ResultComparison(self, self.dispatch)

    def run(self, seconds=1, *, is_refused=False):
        """Return the barriers that the leader appends."""
        self.appended.clear()
        for _ in range(int(4 * seconds)):
            for name, replica in self.replicas.items():
                replica.catch_up(self.raft_log.logs)
                if name != "n1":
                    self.others.say(name, results=replica.checks.encoded_report())
            self.comparison.on_tick(self.runtime.now, is_refused=is_refused)
            self.runtime.advance(0.25)
        return [log.extensions for log in self.appended]


def test_equal_results_cost_no_entry():
    cluster = Cluster(result=None)
    assert (cluster.run(3), cluster.result_finding, cluster.events) == ([], None, [])
    assert cluster.comparison.deadline == float("inf")


@pytest.mark.parametrize("state", [OTHER, UNAVAILABLE])
def test_a_server_with_another_result_and_no_equal_state_is_reported_once(state):
    cluster = Cluster(state)
    assert cluster.run()[:2] == [CHECK, VERDICT]
    assert bool(cluster.third.checks.outvoting_verdict) == (state == OTHER)
    assert "Entry 5 had one result on n1 and n2, another on n3, so" in str(cluster.result_finding)
    assert "disputed-" not in str(cluster.result_finding)
    assert (tuple(cluster.result_finding.servers), cluster.events) == (
        ("n3",),
        [ReplicaDivergedObservation("n3", 5)],
    )


def test_a_finding_that_ends_at_once_is_still_logged(caplog):
    cluster = Cluster()
    cluster.run(0.75)
    assert cluster.result_finding
    assert "had one result" not in caplog.text
    cluster.dispatch(Apply(LogType.BARRIER, b"", ACCEPT))
    cluster.run(3)
    assert caplog.text.count("Entry 5 had one result on n1 and n2, another on n3") == 1


def test_another_result_from_an_equal_state_is_judged_harmless_once():
    cluster = Cluster(SAME)
    assert (cluster.run(10), cluster.result_finding) == ([CHECK, VERDICT], None)
    assert cluster.third.checks.record.findings.results_vary


def test_a_harmless_difference_does_not_hide_a_later_one():
    cluster = Cluster(SAME)
    cluster.run()
    index = cluster.dispatch(Apply(LogType.COMMAND, b"x"))
    cluster.third.results[index] = "odd"
    cluster.third.set_state(OTHER)
    cluster.run(3)
    assert f"Entry {index} " in str(cluster.result_finding)


def test_a_server_that_was_too_busy_to_hash_is_asked_again():
    cluster = Cluster(BUSY)
    cluster.run()
    assert not cluster.result_finding
    cluster.third.set_state(OTHER)
    cluster.run(5)
    assert "Entry 5" in str(cluster.result_finding)


def test_nothing_is_appended_while_the_gate_is_closed():
    assert Cluster().run(is_refused=True) == []


def test_a_server_that_is_down_causes_no_check():
    cluster = Cluster()
    cluster.others.down.add("n3")
    assert cluster.run() == []


def test_the_verdict_waits_for_a_slow_hash():
    cluster = Cluster()
    cluster.third.state = Future()
    assert cluster.run(10) == [CHECK]
    cluster.third.state.set_result(OTHER)
    assert cluster.run(0.25) == [VERDICT, b""]
    assert cluster.comparison.deadline < cluster.runtime.now


@pytest.mark.parametrize(("stuck", "later"), [("n2", [VERDICT]), ("n1", [])])
def test_a_check_waits_for_a_lagging_server_for_a_limited_time(stuck, later):
    cluster = Cluster()
    cluster.run(0.25)
    cluster.replicas[stuck].is_stuck = True
    assert (cluster.run(5), cluster.run(1.5)) == ([], later)


def test_a_costly_hash_lengthens_the_pause_between_checks():
    cluster, checks = Cluster(SAME), 0
    cluster.fsm.checks.hasher.timings = Fake(now=count(step=0.5).__next__)
    for _ in range(60):
        cluster.third.results[cluster.dispatch(Apply(LogType.COMMAND, b"x"))] = "odd"
        checks += cluster.run().count(CHECK)
    assert checks == 4  # after pauses of 5, 10 and 20 seconds


def test_a_verdict_that_outvotes_does_not_wait_for_a_lagging_server():
    cluster = Cluster(configuration=FIVE)
    cluster.run(0.25)
    cluster.replicas["n5"].is_stuck = True
    assert cluster.run(0.25) == [VERDICT, b""]


def test_a_finding_is_checked_ever_more_rarely():
    cluster = Cluster(UNAVAILABLE)
    cluster.run(20)
    assert cluster.run(20) == [CHECK]


def test_the_next_leader_has_the_finding_without_a_check():
    cluster = Cluster()
    cluster.run()
    cluster.elect()
    cluster.run(is_refused=True)
    assert "Entry 5" in str(cluster.result_finding)


@pytest.mark.parametrize("release", ["", "old"])
@pytest.mark.parametrize("repair", ["equal state", "snapshot"])
def test_a_repair_ends_a_finding_unless_a_switch_may_have_caused_it(release, repair):
    cluster = Cluster(release=release)
    cluster.run()
    if repair == "snapshot":
        cluster.third.applied = index = cluster.dispatch(Apply(LogType.COMMAND, b"x"))
        cluster.third.checks.start_at(SnapshotMeta("", index, 1, THREE, 1), has_label=bool(release))
    else:
        cluster.third.set_state(SAME)
    cluster.run(5)
    assert (cluster.result_finding and cluster.result_finding.servers) == (
        ["n3"] if release else None
    )
    assert ("disputed-5.raft" in str(cluster.result_finding)) == bool(release)


def test_an_operator_ends_a_finding_for_good():
    cluster = Cluster(release="old")
    cluster.run()
    cluster.dispatch(Apply(LogType.BARRIER, b"", ACCEPT))
    assert (cluster.run(5), cluster.result_finding) == ([], None)


def test_the_last_entry_that_was_judged_harmless_is_not_disputed_later():
    cluster = Cluster(SAME, result=None)
    cluster.third.results[9] = "odd"
    cluster.run()
    cluster.replicas["n2"].checks.record.findings.checked = 0  # so the next check starts earlier
    index = cluster.dispatch(Apply(LogType.COMMAND, b"x"))
    cluster.third.results[index] = "odd"
    cluster.third.set_state(OTHER)
    cluster.run(3)
    assert f"Entry {index} " in str(cluster.result_finding)


def test_a_server_that_has_missed_the_check_still_stores_the_verdict():
    cluster = Cluster()
    cluster.run()
    late = Replica("n4", cluster.runtime)
    late.checks.startup_index = cluster.raft_log.last_index()
    late.catch_up(cluster.raft_log.logs)
    assert (late.checks.report().answered, late.checks.report().disputed) == (0, 5)


def compare_periodically(cluster, interval=10.0):
    cluster.config.compare_interval = interval
    return cluster


def test_a_periodic_comparison_names_a_server_whose_results_are_right(caplog):
    cluster = compare_periodically(Cluster(result=None))
    assert (cluster.run(10), cluster.run(1)) == ([], [CHECK, VERDICT])
    assert cluster.events == [ReplicaDivergedObservation("n3", 10)]
    assert caplog.text.count("the state machine of n3 differs from the others") == 1


@pytest.mark.parametrize("slow", ["n1", "n3"])
def test_a_periodic_comparison_waits_for_a_slow_digest(slow):
    cluster = compare_periodically(Cluster(result=None))
    replica, state = cluster.replicas[slow], cluster.replicas[slow].state.result()
    replica.state = Future()
    assert cluster.run(150) == [CHECK]
    replica.state.set_result(state)
    assert cluster.run(0.25) == [VERDICT]
    assert cluster.events == [ReplicaDivergedObservation("n3", 10)]


def test_a_periodic_comparison_gives_up_on_a_stuck_server():
    cluster = compare_periodically(Cluster(SAME, result=None), 100.0)
    cluster.run(99)
    cluster.third.is_stuck = True
    assert (cluster.run(30), cluster.run(2)) == ([CHECK], [VERDICT])


def test_an_election_neither_postpones_a_comparison_nor_forgets_its_outcome():
    cluster = compare_periodically(Cluster(result=None))
    cluster.run(9)
    cluster.elect()
    assert cluster.run(2) == [CHECK, VERDICT]
    cluster.fsm.checks.compared.states.clear()  # as on a former follower
    cluster.elect()
    assert cluster.run(1) == []
    assert compare_digests(cluster, cluster.fsm.checks.compared).different == ("n3",)


def test_a_digest_counts_until_its_server_has_a_new_disk():
    cluster = compare_periodically(Cluster(result=None))
    cluster.run(11)
    cluster.others.say("n3")
    assert compare_digests(cluster, cluster.fsm.checks.compared).different == ("n3",)
    cluster.others.disks["n3"] = "new"
    assert compare_digests(cluster, cluster.fsm.checks.compared)[1:] == ((), ("n3",))


@pytest.mark.parametrize("delay", [0.25, 0.5], ids=["before the verdict", "after the verdict"])
def test_a_requested_comparison_does_not_hide_a_differing_result(delay):
    cluster = Cluster()
    cluster.run(delay)
    cluster.dispatch(Apply(LogType.BARRIER, dumps(COMPARISON), CHECK))
    cluster.run(3)
    assert "Entry 5" in str(cluster.result_finding)
    assert cluster.third.checks.outvoting_verdict


def test_the_digest_barrier_of_an_earlier_version_is_an_ordinary_barrier():
    cluster = Cluster(result=None)
    cluster.dispatch(Apply(LogType.BARRIER, b"", b"digest"))
    assert (cluster.run(3), cluster.third.checks.answer) == ([], None)


@pytest.mark.parametrize(
    ("seconds", "voters", "count"), [(0.01, THREE, 4), (0.2, THREE, 2), (0.2, servers("n1"), 0)]
)
def test_the_interval_of_a_dataclass_grows_with_the_time_of_its_digest(seconds, voters, count):
    cluster, machine = compare_periodically(Cluster(SAME, result=None)), WithStatus()
    cluster.fsm_layers, cluster.membership.latest = [machine], voters
    machine._raft_status.digest_seconds = seconds
    assert cluster.run(45).count(CHECK) == count


def test_a_server_that_returns_is_checked_without_the_long_pause():
    cluster = Cluster()
    cluster.run()
    cluster.others.down.add("n3")
    cluster.run(20)
    cluster.third.set_state(SAME)
    cluster.others.down.clear()
    assert (cluster.run(3), cluster.result_finding) == ([CHECK, VERDICT], None)
