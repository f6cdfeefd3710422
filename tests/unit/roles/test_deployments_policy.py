"""Test when a leader seals and opens a release, and when it lets a server stop."""

import math

import pytest

from raft.client import _MAX_RETRY_DELAY
from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.engine.releases.deployments import Deployments
from raft.engine.releases.labels import ENTRY_PREFIX, FENCE, SEALED
from raft.messages import ForwardRequest, ProgramInfo, RelayRequest, RPCHeader
from raft.status.release_state import ReleaseReport
from raft.testing.script import servers
from raft.types import EntryID
from tests.unit.fake_node import FIVE, THREE, Fake, FakeCore, FakeTransfers

STALL = 30  # seconds without progress, after which a switch is given up
DELAY = 0.6  # seconds between a majority for another release and the seal
SEAL, SEAL_INDEX = "- old", 11
OLD, NEW = ReleaseReport("old", "active"), ReleaseReport("new", "standby")
PENDING = ReleaseReport("old", "pending")
UNHEARD, SILENT, DOWN = "unheard", "silent", "down"


def ready(name, **fields):
    return ReleaseReport(name, "sealed", progress=SEAL_INDEX)._replace(**fields)


def derived(number):
    return f"{number:012d}+py3.15"


def stopping(report):
    return report._replace(is_stopping=True)


class Cluster(FakeCore):
    """A new leader, which has applied its no-op. The reports are those of n1, n2 and so on."""

    def __init__(self, *reports, label="old", configuration=THREE, length=9):
        super().__init__(configuration, length, reports[0].name)
        self.release, self.transfers = self.features.release, FakeTransfers()
        self.release.label, self.release.is_used = label, True
        self.relay_server = Fake(expire=lambda: None)
        self.is_busy, self.failures = False, []
        self.policy = Deployments(
            self,
            self.others,
            self.transfers,
            self.dispatch,
            lambda: self.is_busy,
            self.failures.append,
        )
        self.append_no_op()
        self.apply_all()
        self.hear(**{f"n{number}": each for number, each in enumerate(reports, 1)})

    def hear(self, **reports):
        self.own_release = reports.pop("n1", self.own_release)
        self.release.is_stopping = self.own_release.is_stopping
        self.release.is_neutral = self.own_release.is_neutral
        for peer, report in reports.items():
            if report == SILENT:
                self.others.silent.add(peer)
            elif report == DOWN:
                self.others.silent.add(peer)
                self.others.down.add(peer)
            elif report == UNHEARD:
                self.others.said[peer] = None
            else:
                self.others.say(peer, release=report)

    def tick(self, after=0, **reports):
        """Return the entries that the next tick appends."""
        self.hear(**reports)
        self.runtime.advance(after)
        self.appended.clear()
        self.policy.on_tick()
        return [log.extensions.removeprefix(ENTRY_PREFIX).decode() for log in self.appended]


def sealed_by(*reports):
    cluster = Cluster(*reports)
    assert (cluster.tick() or cluster.tick(DELAY)) == [SEAL]
    cluster.apply_all()
    cluster.release.applied(SEALED, "old", SEAL_INDEX)
    cluster.hear(n1=ready("old", is_stopping=reports[0].is_stopping))
    return cluster


@pytest.fixture
def switching():
    return sealed_by(OLD, NEW, NEW)


# ---- the first release ----


def test_the_first_release_opens_once_behind_a_fence():
    cluster = Cluster(PENDING, PENDING, PENDING, label="")
    assert cluster.tick() == [FENCE.decode(), "old"]
    cluster.apply_all()
    assert cluster.tick() == []


@pytest.mark.parametrize("third", [SILENT, UNHEARD, ReleaseReport()])
def test_the_first_release_waits_for_every_voter_and_holds_no_command(third):
    cluster = Cluster(PENDING, PENDING, third, label="")
    assert cluster.tick() == []
    assert "Start n3 with release old" in str(cluster.release_finding)
    assert not cluster.policy.delays_commands()


@pytest.mark.parametrize(("third", "opens"), [(SILENT, True), (ReleaseReport(), False)])
def test_the_first_release_waits_for_a_silent_voter_only_as_long_as_a_restart_takes(third, opens):
    cluster = Cluster(PENDING, PENDING, third, label="")
    assert cluster.tick() == cluster.tick(STALL - 1) == []
    assert ("old" in cluster.tick(2)) == opens


@pytest.mark.parametrize(
    ("second", "third", "opened"), [("old", "x", "old"), ("x", "y", "old"), ("x", "x", "x")]
)
def test_the_first_release_is_that_of_a_majority_or_else_of_the_leader(second, third, opened):
    cluster = Cluster(
        PENDING, ReleaseReport(second, "pending"), ReleaseReport(third, "pending"), label=""
    )
    assert cluster.tick() == [FENCE.decode(), opened]
    assert bool(cluster.transfers.asked) == (opened != "old")


@pytest.mark.parametrize(("second", "opens"), [(PENDING, True), (SILENT, False)])
def test_a_new_cluster_needs_only_a_majority_for_its_first_release(second, opens):
    assert ("old" in Cluster(PENDING, second, SILENT, label="", length=1).tick()) == opens


def test_a_leader_without_a_name_opens_nothing():
    cluster = Cluster(ReleaseReport(), PENDING, PENDING, label="")
    assert (cluster.tick(), cluster.release_finding) == ([], None)


@pytest.mark.parametrize(("neutral", "entries"), [("110", [""]), ("100", []), ("011", [])])
def test_only_a_neutral_leader_of_a_neutral_majority_ends_releases_without_a_seal(neutral, entries):
    assert Cluster(*(OLD._replace(is_neutral=each == "1") for each in neutral)).tick() == entries


# ---- sealing ----


@pytest.mark.parametrize(
    "third",
    [
        OLD,
        SILENT,
        UNHEARD,
        ReleaseReport("new", "failed"),
        stopping(NEW),
        ReleaseReport("next", "standby"),
    ],
)
def test_a_release_stays_open_until_a_majority_can_serve_with_another(third):
    cluster = Cluster(OLD, NEW, third)
    assert cluster.tick() == cluster.tick(DELAY) == []
    assert "n2 stands by with release new" in str(cluster.release_finding)
    assert "n3 stands by with release new" not in str(cluster.release_finding)


def test_the_clients_of_a_restarted_host_are_served_before_the_switch():
    cluster = Cluster(OLD, NEW, NEW)
    assert cluster.tick() == cluster.tick(_MAX_RETRY_DELAY) == []
    assert not cluster.policy.delays_commands()
    assert "not complete" in cluster.policy.reason_not_ready("n3", NEW)
    assert cluster.tick(DELAY / 2) == [SEAL]


def test_the_delay_begins_again_after_another_restart():
    cluster = Cluster(OLD, NEW, NEW)
    assert cluster.tick() == cluster.tick(DELAY, n3=stopping(NEW)) == cluster.tick(n3=NEW) == []
    assert cluster.tick(DELAY) == [SEAL]


def test_the_stop_of_the_last_old_host_ends_the_delay():
    cluster = Cluster(OLD, NEW, NEW, NEW, UNHEARD, configuration=FIVE)
    assert cluster.tick() == []
    assert cluster.tick(n1=stopping(OLD)) == [SEAL]


def test_a_server_that_catches_up_with_the_open_release_is_no_deployment():
    cluster = Cluster(OLD, OLD, ReleaseReport("old", "standby"))
    assert (cluster.tick(), cluster.release_finding, cluster.others.kicks) == ([], None, 0)


def test_a_wiped_voter_is_no_part_of_a_majority():
    cluster = Cluster(OLD, NEW, NEW)
    cluster.others.voters.excluded.add("n3")
    assert cluster.tick() == cluster.tick(DELAY) == []


def test_a_non_voter_is_no_part_of_a_majority():
    cluster = Cluster(OLD, NEW, NEW, configuration=servers("n1", "n2", nonvoters=["n3"]))
    assert cluster.tick() == cluster.tick(DELAY) == []


@pytest.mark.parametrize("cause", ["busy", "replaying", "caretaker"])
def test_a_leader_decides_only_with_current_state_and_an_open_gate(cause):
    cluster = Cluster(OLD, NEW, NEW)
    cluster.is_busy = cause == "busy"
    cluster.state.applied_index -= cause == "replaying"
    cluster.fsm.restores.failure = OSError() if cause == "caretaker" else None
    assert cluster.tick() == cluster.tick(DELAY) == []


@pytest.mark.parametrize(
    ("reports", "seals"),
    [
        ((OLD, OLD, stopping(OLD)), False),
        ((OLD, SILENT, SILENT), False),
        ((OLD, SILENT, stopping(OLD)), True),
        ((OLD, UNHEARD, stopping(OLD)), False),
        ((stopping(OLD), OLD, NEW), False),
        ((stopping(OLD), ReleaseReport("old", "standby"), NEW), True),
        ((stopping(OLD), ReleaseReport("older", "active"), NEW), True),
    ],
)
def test_a_stop_seals_if_it_removes_the_quorum_or_the_last_server_that_applies(reports, seals):
    assert Cluster(*reports).tick() == [SEAL] * seals


# ---- commands ----


def test_commands_and_restores_wait_until_a_new_leader_knows_how_its_log_ends():
    cluster = Cluster(OLD, OLD, OLD)
    cluster.state.applied_index -= 1
    assert cluster.policy.label_for_restore() is None
    assert cluster.policy.delays_commands()

    cluster.apply_all()
    assert cluster.policy.label_for_restore() == "old"
    assert not cluster.policy.delays_commands()
    assert cluster.policy.deadline() == math.inf


def test_a_new_leader_looks_for_its_applied_no_op_often_but_only_at_first():
    cluster = Cluster(OLD, OLD, OLD)
    cluster.state.applied_index -= 1
    cluster.tick()
    assert cluster.policy.deadline() - cluster.runtime.now < 0.005

    cluster.tick(1)
    assert cluster.policy.deadline() - cluster.runtime.now > 0.01


def test_commands_wait_as_soon_as_the_seal_is_appended():
    cluster = Cluster(OLD, NEW, NEW)
    cluster.tick()
    cluster.tick(DELAY)
    assert cluster.policy.delays_commands()
    assert "switching" in cluster.policy.rejection(RPCHeader("n2"))
    assert cluster.tick(n2=OLD) == []  # the seal has not been applied yet


def test_the_leader_polls_the_peers_while_commands_wait(switching):
    kicks = switching.others.kicks
    switching.tick(5)
    assert 0 < switching.policy.deadline() - switching.runtime.now < 0.1
    assert switching.others.kicks > kicks


def test_a_caretaker_keeps_no_command_waiting(switching):
    switching.fsm.restores.failure = OSError()
    assert not switching.policy.delays_commands()


@pytest.mark.parametrize("label", ["", "old"])
def test_commands_wait_through_a_transfer_only_under_a_release(label):
    cluster = Cluster(OLD, OLD, SILENT, label=label)
    cluster.tick()
    cluster.transfers.current = "n2"
    assert cluster.policy.delays_commands() == bool(label)


@pytest.mark.parametrize(
    ("label", "sender", "is_refused"),
    [
        ("old", OLD, False),
        ("old", NEW, False),
        ("old", ReleaseReport("new", "pending"), True),
        ("", PENDING, False),
    ],
)
def test_a_member_is_refused_if_it_would_wait_in_vain_for_its_own_result(label, sender, is_refused):
    cluster = Cluster(OLD, OLD, SILENT, label=label)
    cluster.tick()
    kind = ForwardRequest if sender.can_apply() else RelayRequest
    request = kind(RPCHeader("n2"), (), program=ProgramInfo(release=sender.name))
    assert bool(cluster.policy.rejection(request)) == is_refused


# ---- handing over ----


@pytest.mark.parametrize(
    "third", [NEW._replace(progress=99), ready("new", progress=SEAL_INDEX - 1), SILENT]
)
def test_leadership_stays_until_a_majority_has_restored_this_seal(switching, third):
    assert switching.tick(n2=ready("new"), n3=third) == []
    assert switching.transfers.asked == []
    assert "for n3 to restore" in str(switching.release_finding)


def test_a_server_that_was_ready_and_fell_silent_is_not_counted_as_ready(switching):
    switching.tick(n3=ready("new"))
    switching.tick(n2=ready("new"), n3=SILENT)
    assert switching.transfers.asked == []


def test_the_leader_opens_the_new_release_and_hands_over_to_its_fastest_host(switching):
    switching.others.stats["n2"] = HeartbeatStats(delay=0.03)
    assert switching.tick(n2=ready("new"), n3=ready("new")) == ["new"]
    assert switching.transfers.asked == ["n3"]


def test_commands_wait_through_that_handover_although_the_leader_stands_by(switching):
    switching.tick(n2=ready("new"), n3=ready("new"))
    [switching.transfers.current] = switching.transfers.asked
    switching.fsm.restores.failure, switching.is_busy = OSError(), True

    switching.tick(0.9)
    assert switching.policy.delays_commands()
    switching.tick(0.2)  # a caretaker may try again and again
    assert not switching.policy.delays_commands()


@pytest.mark.parametrize(("slower", "entries"), [(NEW, ["new"]), (SILENT, [])])
def test_a_slower_host_that_responds_is_awaited_for_one_election_timeout(
    switching, slower, entries
):
    assert switching.tick(n2=slower, n3=ready("new")) == switching.tick(0.9) == []
    assert switching.tick(0.2) == entries
    assert switching.transfers.asked == ["n3"] * len(entries)


def test_ready_servers_are_asked_to_lead_by_priority_and_once_per_election_timeout():
    heir = ready("old", sealed="old")
    switching = Cluster(ready("new"), heir, heir, label=SEALED)
    switching.others.fields["n3"]["priority"] = 1
    for _ in range(3):
        assert switching.tick(0.1) == []
    assert switching.transfers.asked == ["n3", "n2"]
    assert "for a new leader" in str(switching.release_finding)
    switching.tick(1)
    assert switching.transfers.asked == ["n3", "n2", "n3"]


def test_a_leader_of_sealed_state_opens_its_release_with_a_majority():
    cluster = Cluster(ready("new"), NEW, UNHEARD, label=SEALED)
    assert cluster.tick() == ["new"]
    assert not cluster.policy.is_holding()


def test_the_release_of_a_minority_never_opens_and_commands_fail_in_the_end():
    cluster = Cluster(
        ready("older", sealed="old"), ReleaseReport("new", "failed"), stopping(NEW), label=SEALED
    )
    assert cluster.tick() == cluster.tick(STALL - 1) == cluster.failures == []
    assert cluster.tick(2) == []
    assert (
        "n1 runs release older; n2 cannot restore the state with release new; n3 is unavailable."
        " Deploy one release on 2 voters, or release old on one."
    ) in str(cluster.failures[0])


def test_a_report_of_an_earlier_seal_reopens_nothing():
    stale = ready("new", sealed="older", progress=3)
    cluster = Cluster(ready("older"), stale, SILENT, label=SEALED)
    assert cluster.tick() == []
    assert str(cluster.release_finding).endswith("on 2 voters.")


def test_code_without_a_name_is_not_taken_for_an_unknown_sealed_release():
    assert Cluster(ready(""), NEW, SILENT, label=SEALED).tick() == []


@pytest.mark.parametrize(("third", "entries"), [(DOWN, ["old"]), (SILENT, []), (UNHEARD, [])])
def test_the_sealed_release_reopens_once_no_other_can_have_a_majority(third, entries):
    assert Cluster(ready("old", sealed="old"), NEW, third, label=SEALED).tick() == entries


@pytest.mark.parametrize(("known", "entries"), [("old", []), ("", ["old"])])
def test_one_server_of_the_sealed_release_is_enough_to_take_over(known, entries):
    cluster = Cluster(ready("new", sealed="old"), ready("old", sealed=known), SILENT, label=SEALED)
    assert (cluster.tick(), cluster.transfers.asked) == (entries, ["n2"])


@pytest.mark.parametrize("stoppers", [["n1"], ["n2", "n3"]])
def test_nothing_opens_while_the_leader_or_the_quorum_is_stopping(stoppers):
    cluster = Cluster(*[ready("old", sealed="old")] * 3, label=SEALED)
    assert cluster.tick(**dict.fromkeys(stoppers, stopping(ready("old")))) == []


# ---- a switch that fails ----


def test_the_old_release_reopens_if_the_new_one_cannot_restore(switching):
    assert switching.tick(n3=ReleaseReport("new", "failed")) == ["old"]


def test_a_stalled_switch_is_undone_and_later_retried_with_twice_the_time(switching):
    assert switching.tick() == switching.tick(STALL + 1) == []
    assert switching.tick() == ["old"]
    switching.apply_all()
    assert switching.tick(4 * STALL - 2) == switching.tick(1) == []
    assert "made no progress" in str(switching.release_finding)

    assert (switching.tick(2), switching.tick(DELAY)) == ([], [SEAL])
    switching.apply_all()
    assert switching.tick() == switching.tick(2 * STALL - 1) == switching.tick() == []


def test_a_silent_voter_is_not_awaited_if_it_could_complete_no_majority():
    reports = ready("old", sealed="old"), ready("old"), NEW, SILENT, DOWN
    assert Cluster(*reports, label=SEALED, configuration=FIVE).tick() == ["old"]


@pytest.mark.parametrize("step", ["written", "sent", "read"])
def test_a_slow_switch_goes_on_while_it_makes_progress(switching, step):
    for count in range(4):
        switching.snapshotter.written_bytes = count * (step == "written")
        switching.others.fields["n2"]["activity"] = f"snapshot {count * (step == 'sent')} %"
        assert switching.tick(STALL + 1, n2=NEW._replace(progress=count * (step == "read"))) == []


def test_a_restore_that_starts_over_is_no_progress(switching):
    for progress in (1, 2, 1, 2):
        switching.tick(STALL - 1, n2=NEW._replace(progress=progress))
    assert switching.tick() == ["old"]


@pytest.mark.parametrize("since", ["nothing", "retrying", "saved", "restored"])
def test_a_failed_snapshot_undoes_a_switch_that_still_needs_it(switching, since):
    switching.snapshotter.failure, switching.snapshotter.busy = "broken", since == "retrying"
    if since == "saved":
        switching.take_snapshot()
    if since == "restored":
        switching.hear(n2=ready("new"), n3=ready("new"))
    opened = {"nothing": ["old"], "restored": ["new"]}.get(since, [])
    assert switching.tick() + switching.tick() == opened
    assert ("for n1 to save" in str(switching.release_finding)) == (since == "retrying")


def test_a_failed_switch_does_not_delay_the_release_that_fixes_it(switching):
    switching.snapshotter.failure = "broken"
    assert switching.tick() + switching.tick() == ["old"]
    switching.apply_all()
    switching.tick(n2=OLD, n3=OLD)
    assert switching.release_finding is None
    assert (
        switching.tick(n2=ReleaseReport("fix", "standby"), n3=ReleaseReport("fix", "standby")) == []
    )
    assert switching.tick(DELAY) == [SEAL]


@pytest.mark.parametrize("sealed", ["old", "new"])
def test_a_switch_is_not_given_up_without_a_release_to_go_back_to(sealed):
    cluster = Cluster(ready("other", sealed=sealed), NEW, NEW, label=SEALED)
    cluster.snapshotter.failure, cluster.release.since = "broken", 9
    cluster.tick()
    cluster.tick(STALL + 1)
    cluster.tick(n2=ready("new"), n3=ready("new"))
    assert cluster.transfers.asked == ["n2"]


# ---- snapshots ----


def test_only_a_snapshot_of_the_sealed_state_is_sent_during_a_switch(switching):
    switching.snapshot = EntryID(1, SEAL_INDEX - 1)
    switching.tick(n2=NEW._replace(needs=5))
    switching.tick(1)
    assert (switching.others.got_snapshot, len(switching.snapshotter.requests)) == (set(), 1)

    switching.take_snapshot()
    switching.tick()
    assert switching.others.got_snapshot == {"n2"}


def test_no_snapshot_is_sent_or_taken_before_the_seal_is_applied():
    cluster = Cluster(OLD, NEW, NEW)
    cluster.take_snapshot()
    cluster.tick()
    cluster.tick(DELAY)
    cluster.tick(n2=NEW._replace(needs=5))
    assert (cluster.others.got_snapshot, cluster.snapshotter.requests) == (set(), [])


@pytest.mark.parametrize(
    ("name", "is_busy", "count"), [("old", False, 1), ("old", True, 0), ("new", False, 0)]
)
def test_a_snapshot_is_taken_only_for_a_server_that_could_go_on_from_it(name, is_busy, count):
    cluster = Cluster(OLD, OLD, ReleaseReport(name, "standby", needs=5))
    cluster.snapshotter.busy = is_busy
    cluster.tick()
    cluster.tick()
    assert len(cluster.snapshotter.requests) == count


# ---- stopping, leaving and readiness ----


@pytest.mark.parametrize("doubt", ["", "busy", "replaying", "unheard", "not reported"])
def test_a_spare_server_may_stop_unless_the_leader_could_not_have_sealed(doubt):
    cluster = Cluster(
        OLD,
        UNHEARD if doubt == "unheard" else OLD,
        OLD if doubt == "not reported" else stopping(OLD),
    )
    cluster.is_busy = doubt == "busy"
    cluster.state.applied_index -= doubt == "replaying"
    assert cluster.policy.may_stop("n3", stopping(OLD)) == (not doubt)


def test_each_stop_needs_responses_from_after_its_request():
    cluster = Cluster(OLD, OLD, SILENT)
    cluster.others.answered_at = cluster.runtime.now
    for _ in range(2):
        assert not cluster.policy.may_stop("n3", stopping(OLD))
        assert cluster.others.heartbeats
        cluster.runtime.advance(0.1)
        cluster.others.answered_at = cluster.runtime.now
        assert cluster.policy.may_stop("n3", stopping(OLD))


def test_a_stop_that_removes_the_quorum_waits_for_the_seal():
    assert not Cluster(OLD, SILENT, stopping(OLD)).policy.may_stop("n3", stopping(OLD))


@pytest.mark.parametrize("is_used", [False, True])
def test_any_server_may_stop_or_leave_before_the_first_release(is_used):
    cluster = Cluster(PENDING, UNHEARD, PENDING, label="")
    cluster.release.is_used = is_used
    assert cluster.policy.may_stop("n3", stopping(PENDING))
    assert not cluster.policy.reason_to_keep_vote()


@pytest.mark.parametrize(
    ("third", "may_stop"),
    [(NEW, False), (ready("new"), True), (ReleaseReport("new", "failed"), True)],
)
def test_the_last_old_server_stays_until_all_have_the_state_that_can(third, may_stop):
    cluster = sealed_by(stopping(OLD), NEW, NEW)
    cluster.hear(n2=ready("new"), n3=third)
    assert cluster.policy.may_stop("n1", cluster.report) == may_stop


@pytest.mark.parametrize("is_saving", [False, True])
def test_a_stall_lets_the_last_old_server_stop_unless_it_is_still_saving(is_saving):
    cluster = sealed_by(stopping(OLD), NEW, NEW)
    cluster.snapshotter.busy = is_saving
    assert not cluster.policy.may_stop("n1", cluster.report)
    cluster.runtime.advance(STALL + 1)
    assert cluster.policy.may_stop("n1", cluster.report) != is_saving


def test_a_stop_does_not_wait_for_a_snapshot_that_has_failed():
    cluster = sealed_by(stopping(OLD), NEW, NEW)
    cluster.snapshotter.failure = "broken"
    assert cluster.policy.may_stop("n1", cluster.report)


@pytest.mark.parametrize(("asker", "may_stop"), [(OLD, False), (NEW, True)])
def test_a_caretaker_keeps_a_server_that_could_seal(asker, may_stop):
    cluster = Cluster(NEW, NEW, stopping(asker))
    cluster.fsm.restores.failure = OSError()
    assert cluster.policy.may_stop("n3", stopping(asker)) == may_stop


@pytest.mark.parametrize(
    ("second", "must_stay"),
    [
        (OLD, False),
        (ready("new"), False),
        (ReleaseReport("old", "standby"), True),
        (ReleaseReport("older", "active"), True),
    ],
)
def test_the_only_voter_with_the_state_keeps_its_vote(second, must_stay):
    cluster = Cluster(OLD, second, SILENT)
    cluster.tick()
    assert bool(cluster.policy.reason_to_keep_vote()) == must_stay


@pytest.mark.parametrize(
    ("second", "name", "reason"),
    [
        (OLD, "new", ""),
        (ReleaseReport(), "", ""),
        (UNHEARD, "new", None),
        (NEW, "new", "the switch to release new is not complete"),
        (SILENT, "old", "the switch to release old is not complete"),
    ],
)
def test_a_standby_server_is_ready_only_while_its_release_is_not_due(second, name, reason):
    cluster = Cluster(
        OLD,
        second,
        SILENT,
        ReleaseReport(name, "standby") if name != "old" else SILENT,
        SILENT,
        configuration=FIVE,
    )
    cluster.tick()
    assert cluster.policy.reason_not_ready("n3", ReleaseReport(name, "standby")) == reason


@pytest.mark.parametrize(
    ("second", "was_run_here", "is_ready"),
    [(derived(2), False, False), (derived(2), True, True), ("given", False, True)],
)
def test_two_new_derived_names_stop_a_rollout(second, was_run_here, is_ready):
    third = ReleaseReport(derived(3), "standby")
    cluster = Cluster(OLD, ReleaseReport(second, "standby"), third)
    cluster.release.changes = {second: "shop.py"} if was_run_here else {}
    cluster.tick()
    assert (cluster.policy.reason_not_ready("n3", third) == "") == is_ready
    assert ("could leave no release" in str(cluster.release_finding)) != is_ready


def test_two_new_names_stop_no_rollout_while_the_open_release_has_a_majority():
    second, third = (ReleaseReport(derived(each), "standby") for each in (2, 3))
    cluster = Cluster(OLD, second, third, OLD, OLD, configuration=FIVE)
    cluster.tick()
    assert cluster.policy.reason_not_ready("n3", third) == ""


def test_no_standby_server_is_told_that_it_is_ready_during_a_switch(switching):
    assert switching.policy.reason_not_ready("n3", ReleaseReport("other", "standby")) is None
