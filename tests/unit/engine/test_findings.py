"""Findings as records: their way to the leader, and what the leader concludes from the reports."""

import json
import random
import re
from itertools import combinations, permutations
from unittest.mock import Mock

import pytest

from raft.consensus.election_history import LostRound
from raft.consensus.follower import Follower
from raft.encoding.health import ServerStatus
from raft.encoding.refusals import Refusal
from raft.engine.diagnostics.explain import find_problems, is_ready, publish_status
from raft.engine.diagnostics.health import assess_health
from raft.engine.diagnostics.monitor import Monitor
from raft.engine.releases.labels import OtherReleaseError
from raft.errors import ConnectionLostError, PeerUnreachableError, ProtocolError, RPCTimeoutError
from raft.messages import AppendEntriesRequest
from raft.service.crash_record import CrashRecord
from raft.status.findings import Finding, Kind
from raft.status.merged_findings import merge_findings
from raft.testing.script import Asked, ScriptedNode, header, servers
from raft.util.network_errors import RemoteConflictError, is_unreachable
from tests.unit.engine.cores import leader_with, node_with, receive


def shown(core):
    return merge_findings([each.reported_by(core.local_id) for each in find_problems(core)])


def kinds(core):
    return [(each.kind, each.servers) for each in shown(core)]


def follower():
    core = node_with(servers("n1", "n2", "n3"))
    core.state.set_leader("n2", "n2:1")
    core.replication_lag.observe(1)
    return core


def test_the_reference_describes_every_kind():
    described = " ".join(re.findall(r"^ *- (.*?): ", Kind.__doc__, re.MULTILINE))

    assert sorted(re.findall(r"`(\w+)`", described)) == sorted(Kind)


def test_an_exception_neither_becomes_a_step_nor_blames_the_servers_that_it_names():
    peer, core = follower(), leader_with(n2={}, n3={})
    peer.snapshotter.failure = "Forecast: n1 and n3 are out.  Run for it. n3 says: no"
    receive(core, "n2", *publish_status(peer))

    (finding,) = shown(core)

    assert (finding.kind, finding.servers, finding.is_fault) == ("snapshot_failed", ["n2"], True)
    assert "Run for it" in finding.summary
    assert len(finding.steps) == 2


def test_a_lost_majority_is_one_finding_whatever_the_errors_say():
    core = node_with(servers("n1", "n2", "n3"))
    core.elections.last_lost_round = LostRound(
        1, 3, {"n2": Refusal("weg"), "n3": Refusal("fort")}, ["n2", "n3"]
    )

    assert kinds(core) == [("no_majority", ["n1", "n2", "n3"])]
    assert assess_health(core)["silent"] == ["n2", "n3"]


def test_a_peer_that_refuses_or_hangs_up_in_the_handshake_may_be_alive():
    hangup = PeerUnreachableError("timed out")
    hangup.__cause__ = ConnectionLostError()

    assert not any(map(is_unreachable, [hangup, ProtocolError("Connection refused")]))
    assert all(map(is_unreachable, [PeerUnreachableError(), RPCTimeoutError(), OSError()]))


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (None, "refusing"),
        (ProtocolError, "refusing"),
        (RPCTimeoutError, "unreachable"),
        (RemoteConflictError, "lost_writes"),
    ],
)
def test_only_silence_is_unreachable(error, kind):
    core = leader_with(n2={}, n3={"failures": 3, "last_error": "timed out"})
    receive(core, "n3", error=error)

    assert kinds(core) == [(kind, ["n3"]), ("no_spare", [])]
    assert assess_health(core)["silent"] == (["n3"] if kind == "unreachable" else [])


@pytest.mark.parametrize("failures", [0, 3])
def test_a_failed_disk_is_one_finding_and_no_spare_even_in_an_idle_cluster(failures):
    core = leader_with(n2={}, n3={"failures": failures})
    receive(core, "n3", Finding(Kind.DISK_FAILED, "It is gone."))

    assert [each for each in kinds(core) if each[1]] == [("disk_failed", ["n3"])]
    assert assess_health(core)["failure_tolerance"] == 0


@pytest.mark.parametrize(
    ("path", "value", "kind"),
    [
        ("storage_error", OSError(), "disk_failed"),
        ("disk._operation_started_at", -100.0, "disk_failed"),
        ("disk._maintenance.is_full", True, "disk_full"),
        ("failed_endpoints", {"socket": "closed"}, "no_clients"),
        ("fsm.applying_since", -100.0, "stuck"),
        ("fsm.pending", lambda: 5000, "backlog"),
        ("fsm.restores.failure", ValueError(), "restore_failed"),
        ("leader_client.describe_failure", lambda: "cannot connect", "connection"),
        ("replication_lag.is_far_behind", lambda: True, "lagging"),
        ("features.release.is_inherited", True, "not_ready"),
    ],
)
def test_whatever_makes_a_server_unready_travels_to_the_leader(path, value, kind):
    owner = core = follower()
    assert (publish_status(core), is_ready(core)) == ([], True)
    *parents, name = path.split(".")
    for parent in parents:
        owner = getattr(owner, parent)
    setattr(owner, name, value)
    core.runtime.advance(6)
    publish_status(core)

    status = ServerStatus.decode(core.status.for_leader())

    assert (status.is_ready, [each.kind for each in status.findings]) == (False, [kind])
    assert status.uptime == pytest.approx(6, abs=0.1)


def test_a_server_that_has_just_started_reports_no_fault_for_catching_up():
    core = follower()
    core.replication_lag.is_far_behind = lambda: True

    assert publish_status(core) == []


def test_a_standby_renews_its_status_as_soon_as_it_knows_a_leader():
    node = ScriptedNode(config={"release": "b"})
    node.core.fsm.restores.failure = OtherReleaseError("the state belongs to release a")
    assert [each.kind for each in publish_status(node.core)] == ["wrong_code"]

    node.play(Follower, Asked(AppendEntriesRequest(header("n2"), 5)))

    sent = ServerStatus.decode(node.core.status.for_leader())
    assert [each.kind for each in sent.findings] == ["standby"]


def test_a_status_with_huge_texts_fits_into_a_response_and_keeps_its_first_finding():
    findings = [Finding(Kind.OTHER, f"{i}\ud800\n" + "\U0001f600" * 9000) for i in range(50)]
    data = ServerStatus.add_times(ServerStatus("1", True, findings, {}).encode(), 1.0, 2.0)

    assert len(data) < 20_000
    assert ServerStatus.decode(data).findings[0].summary.startswith("0\\ud800 ")


def test_no_value_in_a_status_breaks_the_leader_and_later_fields_are_ignored():
    core = leader_with(n2={}, n3={})
    receive(core, "n2", Finding("of_tomorrow", "It is new."), links=["n3"])
    valid = core.leadership.stats["n2"]
    fields = json.loads(valid.report.status)
    (finding,) = fields["findings"]

    def verdict(changes):
        data = json.dumps(fields | changes).encode()
        core.leadership.stats["n2"] = valid._replace(report=valid.report._replace(status=data))
        json.dumps(assess_health(core, find_problems(core)), allow_nan=False)
        return kinds(core)

    later = {"more": 1, "findings": [finding | {"more": 1, "reporter": "n3"}]}
    assert verdict(later) == [("of_tomorrow", ["n2"])]
    for value in None, 7, 10**400, float("nan"), "x", [[]], [None] * 2000, {"n3": [1, 2]}:
        for name in fields:
            verdict({name: value})
        for name in finding:
            verdict({"findings": [finding | {name: value}]})


@pytest.mark.parametrize(
    ("skews", "wrong"),
    [((1, -2), []), ((0, 60), ["n3"]), ((-900, -901), ["n1"]), ((60,), ["n1", "n2"])],
)
def test_the_clock_that_differs_from_most_others_is_the_wrong_one(skews, wrong):
    skews = dict(zip(["n2", "n3"], skews, strict=False))
    core = leader_with(**{peer: {} for peer in skews})
    for peer, skew in skews.items():
        receive(core, peer, skew=skew)

    assert kinds(core) == ([("clock", wrong)] if wrong else [])


def test_a_response_that_a_paused_leader_reads_late_shows_no_wrong_clock():
    core = leader_with(n2={})
    receive(core, "n2", skew=-60, round_trip=60.0)

    assert kinds(core) == []


@pytest.mark.parametrize(("answered_for", "is_broken"), [(1.0, False), (3.0, True)])
def test_calls_that_failed_during_a_restart_are_no_broken_link(answered_for, is_broken):
    core = leader_with(n2={}, n3={})
    receive(core, "n2", links=["n3"])
    receive(core, "n3", answered_for=answered_for)

    assert kinds(core) == is_broken * [("connection", ["n2", "n3"])]
    assert assess_health(core)["failure_tolerance"] == (not is_broken)


def test_after_any_tolerated_loss_a_majority_can_still_call_each_other():
    rng, ids, seen = random.Random(1), ["n1", "n2", "n3", "n4", "n5"], set()
    core = leader_with(**{each: {} for each in ids[1:]})
    core.runtime.advance(10)
    for _ in range(100):
        broken = rng.sample(list(permutations(ids, 2)), rng.randrange(5))
        core.status.failed_links = {to: (9.0, "refused") for i, to in broken if i == "n1"}
        for peer in ids[1:]:
            receive(core, peer, links=[to for i, to in broken if i == peer])
        seen.add(tolerance := assess_health(core)["failure_tolerance"])
        for survivors in combinations(ids, 5 - tolerance) if tolerance else ():
            majorities = combinations(survivors, 3)
            assert any(set(broken).isdisjoint(permutations(each, 2)) for each in majorities)

    assert seen == {0, 1, 2}


def test_a_link_is_checked_rarely_until_it_fails_and_reported_after_two_failures():
    core = follower()
    monitor = Monitor(core)
    monitor._dialer = dialer = Mock()

    def after(seconds):
        for _ in range(seconds):
            core.runtime.advance(1.001)
            monitor.check_links()
        return dialer.check_peer.call_count, list(core.status.failed_links)

    assert after(10) == (2, [])
    dialer.check_peer.side_effect = PeerUnreachableError("refused")
    assert [after(1), after(1)] == [(4, []), (6, ["n2", "n3"])]
    dialer.check_peer.side_effect = None
    assert after(5) == (8, [])


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_server_is_not_to_be_moved_back_to_an_outdated_address_of_members(has_worked):
    core = leader_with(n2={}, n3={"failures": 3, "last_contact": 60.0})
    core.seed_addresses = {"n1": "n1:1", "n2": "n2:1", "n3": "old:1"}
    core.status.reached = frozenset(core.membership.latest.servers if has_worked else ())

    assert ("raft move" in str(shown(core))) is not has_worked


def test_three_recent_crashes_are_a_loop_until_a_clean_stop(tmp_path):
    core, record = follower(), CrashRecord(tmp_path)

    def restart(*, is_clean=False):
        record.record_stop(is_clean=is_clean)
        core.status.crashes = record.record_start(core.runtime.wall_time_ns() / 1e9)
        return kinds(core)

    assert [restart() for _ in range(4)] == [[], [], [], [("crash_loop", ["n1"])]]
    assert [restart(is_clean=True), restart(), restart()] == [[], [], []]
    core.runtime.advance(1900)
    assert restart() == []
    (tmp_path / "raft.starts").write_bytes(b"\0\xff")
    assert restart() == []
    record.record_stop()
    assert list(tmp_path.iterdir()) == []
