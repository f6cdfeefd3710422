"""Test when a leader gives a wiped voter its vote back, and when that voter asks for it."""

from dataclasses import replace

import pytest

from raft.consensus.disk_loss import own_vote
from raft.consensus.disk_loss.readmissions import Readmissions
from raft.testing.script import servers
from raft.types import ChangeKind, Configuration, RaftState, Server, ServerSuffrage
from tests.unit.fake_node import THREE, Fake, FakeCore
from tests.unit.roles.fixtures import LeaderHarness

DEMOTED = servers("n1", "n2", nonvoters=["n3"])
STAGED = Configuration([*THREE.servers[:2], Server("n3", "n3:1", ServerSuffrage.STAGING)])
DEMOTION_INDEX = 9


class Asked(FakeCore):
    """A leader that n3 asks for its vote."""

    def __init__(self, configuration=THREE, *, pending="", is_distrusted=False):
        super().__init__(configuration)
        self.membership.latest_index = DEMOTION_INDEX
        self.incarnations = Fake(
            pending_readmission=lambda: pending, is_distrusted=lambda _: is_distrusted
        )
        self.others.voters.excluded = {"n3"} if configuration.has_vote("n3") else set()
        self.readmissions = Readmissions(self, self.others)

    def change(self, disk="new", match_index=DEMOTION_INDEX):
        peer = Fake(
            server=THREE.server("n3"), header=Fake(incarnation=disk), match_index=match_index
        )
        self.others.asking_for_vote = lambda: [peer]
        change = self.readmissions.next_change()
        return change and change.kind


def test_a_wiped_voter_is_demoted_and_then_promoted():
    led = Asked()
    assert led.change() is ChangeKind.DEMOTE_VOTER
    led.membership.latest, led.others.voters.excluded = DEMOTED, set()
    assert led.change() is ChangeKind.ADD_VOTER


@pytest.mark.parametrize("configuration", [THREE, STAGED])
def test_nobody_is_readmitted_without_a_majority_of_intact_voters(configuration):
    led = Asked(configuration)
    led.others.silent.add("n2")
    assert led.change() is None


@pytest.mark.parametrize("configuration", [THREE, STAGED])
def test_a_server_that_has_contradicted_committed_entries_is_not_readmitted(configuration):
    assert Asked(configuration, is_distrusted=True).change() is None


def test_two_disks_at_one_address_are_each_readmitted_only_once():
    led = Asked()
    assert [led.change(disk) for disk in "abab"] == [ChangeKind.DEMOTE_VOTER] * 2 + [None] * 2


def test_a_voter_that_counts_is_not_demoted():
    led = Asked()
    led.others.voters.excluded.clear()
    assert led.change() is None


def test_a_server_that_an_operator_has_demoted_is_not_promoted():
    assert Asked(DEMOTED).change() is None


def test_a_server_is_not_promoted_before_it_has_stored_its_demotion():
    assert Asked(STAGED).change(match_index=DEMOTION_INDEX - 1) is None


@pytest.mark.parametrize(("configuration", "pending"), [(STAGED, ""), (DEMOTED, "n3")])
def test_the_next_leader_finishes_a_readmission(configuration, pending):
    assert Asked(configuration, pending=pending).change() is ChangeKind.ADD_VOTER


# ---- the wiped server ----


def server(facts, latest=THREE, committed=THREE):
    proof = Fake(
        is_refused="refused" in facts,
        was_refused="once ignored" in facts,
        was_recorded="once recorded" in facts,
        record="record" if "has record" in facts else None,
    )
    return Fake(
        local_id="n3",
        state=Fake(role=RaftState.LEADER if "leads" in facts else RaftState.FOLLOWER),
        membership=Fake(latest=latest, committed=committed),
        incarnations=Fake(
            proof=proof, pending_readmission=lambda: "n3" if "marked" in facts else ""
        ),
        replication_lag=Fake(is_far_behind=lambda: "behind" in facts),
        fsm=Fake(restores=Fake(failure="stopped" in facts or None)),
        hooks=Fake(is_standby=lambda: "standby" in facts),
        epochs=Fake(is_rolled_back="rolled back" in facts),
    )


@pytest.mark.parametrize(
    ("facts", "latest", "asks"),
    [
        ("", THREE, False),
        ("refused", THREE, True),
        ("refused, behind", THREE, False),
        ("refused, stopped", THREE, False),
        ("refused, stopped, standby", THREE, True),
        ("refused, rolled back", THREE, False),
        ("refused, lost writes", THREE, False),
        ("", STAGED, False),
        ("once recorded", STAGED, True),
        ("has record", STAGED, True),
        ("has record", DEMOTED, False),
        ("marked", DEMOTED, True),
    ],
)
def test_only_a_former_voter_with_a_sound_disk_asks_for_its_vote(facts, latest, asks, monkeypatch):
    monkeypatch.setattr(own_vote, "describe_lost_writes", lambda _: ["lost writes" in facts])
    assert own_vote.wants_vote(server(facts, latest)) == asks


@pytest.mark.parametrize(
    ("facts", "latest", "committed", "is_ignored"),
    [
        ("", THREE, DEMOTED, False),
        ("refused", THREE, THREE, True),
        ("rolled back", THREE, THREE, True),
        ("refused, leads", THREE, THREE, False),
        ("marked", DEMOTED, DEMOTED, True),
        ("once ignored", THREE, STAGED, True),
        ("once ignored", THREE, THREE, False),
    ],
)
def test_a_vote_is_reported_as_ignored_until_the_promotion_commits(
    facts, latest, committed, is_ignored
):
    assert own_vote.is_vote_ignored(server(facts, latest, committed)) == is_ignored


# ---- on a running leader ----


class Wiped(LeaderHarness):
    """A leader that has seen n3 return with an empty disk."""

    asks = False

    def __init__(self):
        super().__init__(storing=["n2", "n3"])
        self.empty("n3")

    def _respond(self, call):
        response = super()._respond(call)
        return response and replace(response, wants_vote=self.asks and call.server_id == "n3")

    def counts(self):
        self.runtime.advance(0.1)
        return self.core.peers()[1].counts


def test_a_leader_readmits_a_wiped_voter_only_once_that_asks():
    led = Wiped()
    assert not led.counts()
    led.asks = True
    assert led.counts()


def test_a_readmission_waits_until_the_previous_membership_change_is_committed():
    led = Wiped()
    led.storing = {"n3"}
    led.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1")
    members, led.asks = led.core.membership, True

    assert not led.counts()
    assert members.latest == servers("n1", "n2", "n3", nonvoters=["n4"])

    led.store("n2")
    assert led.counts()


def test_a_voter_that_returns_with_its_old_disk_counts_without_a_readmission():
    led = Wiped()
    led.incarnations["n3"] = "old"
    assert (led.counts(), led.core.membership.latest_index) == (True, 1)


def test_a_demotion_is_marked_for_the_next_leader_until_an_operator_overrides_it():
    led = Wiped()
    led.asks, led.storing = True, {"n2"}
    assert (led.counts(), led.core.incarnations.pending_readmission()) == (False, "n3")
    led.change(ChangeKind.DEMOTE_VOTER, "n3")
    led.store("n3")
    assert not led.counts()
