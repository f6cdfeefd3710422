"""Test the follower role, including when it starts an election."""

from itertools import pairwise

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import (
    Bootstrap,
    ConfigReloaded,
    FSMRestoreFailed,
    NewerTermSeen,
    VoteReceived,
)
from raft.consensus.state import HardState
from raft.futures import Future
from raft.messages import AppendEntriesRequest, RequestPreVoteRequest, RequestVoteRequest
from raft.observer import LeaderObservation
from raft.testing.script import (
    DEADLINE,
    Asked,
    Pause,
    ScriptedNode,
    configuration_entry,
    entries,
    header,
    servers,
)
from raft.types import EMPTY_CONFIGURATION, EntryID, RaftState
from tests.unit.roles.fixtures import failing
from tests.votes import vote

TIMEOUT = 0.1  # ScriptedNode's heartbeat_timeout


def heartbeat(term=1):
    return Asked(AppendEntriesRequest(header("n2"), term))


@pytest.mark.parametrize(
    ("configuration", "role"),
    [
        pytest.param(servers("n1"), RaftState.CANDIDATE, id="a voter"),
        pytest.param(servers("n2", nonvoters=["n1"]), RaftState.FOLLOWER, id="a nonvoter"),
        pytest.param(servers("n2"), RaftState.FOLLOWER, id="no member"),
        pytest.param(servers(), RaftState.FOLLOWER, id="a blank node"),
    ],
)
def test_a_node_starts_as_a_follower_and_only_a_voter_campaigns(configuration, role):
    """Covers PAP-05, PAP-07, ELE-09, ELE-10, ELE-11, ETC-03 and ETC-27 of tests/scenarios.md."""
    node = ScriptedNode(configuration=configuration)
    assert node.core.state.role is RaftState.FOLLOWER

    node.play(Follower, *[DEADLINE] * 3)

    assert node.core.state.role is role


def seconds_until_campaign(node, *steps):
    began = node.runtime.now
    node.play(Follower, *steps, DEADLINE)
    assert node.core.state.role is RaftState.CANDIDATE
    return node.runtime.now - began


def test_the_only_voter_campaigns_at_once_after_a_start_and_then_waits_as_others_do():
    node = ScriptedNode(configuration=servers("n1", nonvoters=["n2"]))

    assert seconds_until_campaign(node) == 0
    node.core.elections.rounds = 1
    assert seconds_until_campaign(node) >= TIMEOUT


def test_a_new_cluster_of_one_server_has_a_leader_at_once():
    node = ScriptedNode(configuration=EMPTY_CONFIGURATION)
    bootstrap = Bootstrap(servers("n1"), None, Future())

    assert seconds_until_campaign(node, bootstrap) == 0


def test_to_bootstrap_again_does_not_disturb_a_leader():
    node = ScriptedNode()
    bootstrap = Bootstrap(node.configuration, node.core.cluster_id, Future())

    assert seconds_until_campaign(node, bootstrap) >= TIMEOUT
    assert bootstrap.future.result(0) is None


@pytest.mark.parametrize("chance", [0.0, 0.5, 0.99])
def test_the_election_timer_is_once_to_twice_the_heartbeat_timeout(chance):
    """Section 5.2"""
    node = ScriptedNode()
    node.runtime.chance = chance
    began = node.runtime.now

    node.play(Follower)

    assert node.core.inbox.untils == [pytest.approx(began + TIMEOUT * (1 + chance))]


def test_contact_with_the_leader_resets_the_election_timer():
    node = ScriptedNode()
    began = node.runtime.now

    node.play(Follower, Pause(0.06), heartbeat(), DEADLINE)

    assert node.core.state.role is RaftState.FOLLOWER
    assert node.core.inbox.untils[-1] == pytest.approx(began + 0.06 + TIMEOUT)


@pytest.mark.parametrize(
    ("voted_for", "role"), [("", RaftState.FOLLOWER), ("n3", RaftState.CANDIDATE)]
)
def test_a_granted_vote_resets_the_election_timer_and_a_refused_one_does_not(voted_for, role):
    """Section 5.2"""
    node = ScriptedNode(hard_state=HardState(2, voted_for, voted_for and "n3:1"))

    node.play(Follower, Pause(0.06), Asked(vote(2)), DEADLINE)

    assert node.core.state.role is role


def test_the_leader_is_forgotten_when_it_is_silent():
    node = ScriptedNode(configuration=servers("n2", nonvoters=["n1"]))

    node.play(Follower, heartbeat(), DEADLINE, DEADLINE)

    assert node.core.state.leader == ("", "")
    assert LeaderObservation("", "") in node.events


GAP = [Pause(2 * TIMEOUT + 0.011), DEADLINE]  # it may end a moment after the time was up


@pytest.mark.parametrize(
    ("steps", "role"),
    [
        pytest.param([Pause(0.6), heartbeat()], RaftState.FOLLOWER, id="the leader is heard"),
        pytest.param([Pause(0.6), DEADLINE, DEADLINE], RaftState.CANDIDATE, id="and is not"),
        pytest.param([*GAP, *GAP], RaftState.CANDIDATE, id="a second gap"),
        pytest.param([*GAP, heartbeat(), *GAP], RaftState.FOLLOWER, id="heard in between"),
        pytest.param([Pause(TIMEOUT + 0.009), DEADLINE], RaftState.CANDIDATE, id="a late timer"),
    ],
)
def test_a_process_pause_resets_the_election_timer_once(steps, role):
    """What the leader sent meanwhile has yet to be read."""
    node = ScriptedNode()

    node.play(Follower, *steps)

    assert node.core.state.role is role


# ---- who has a vote ----


def test_a_promoted_nonvoter_campaigns_and_can_win():
    """Covers ETC-04 of tests/scenarios.md."""
    before, after = servers("n2", nonvoters=["n1"]), servers("n1", "n2")
    node = ScriptedNode(configuration=before, config={"pre_vote_disabled": True})
    node.play(Follower, heartbeat(), *[DEADLINE] * 3)
    assert node.core.state.role is RaftState.FOLLOWER

    promotion = (configuration_entry(2, 1, after),)
    node.play(
        Follower, Asked(AppendEntriesRequest(header("n2"), 1, 1, 1, promotion, 2)), *[DEADLINE] * 3
    )
    assert node.core.state.role is RaftState.CANDIDATE
    node.play(Candidate, VoteReceived(1, "n2", False, 2, True))

    assert node.core.state.role is RaftState.LEADER


@pytest.mark.parametrize(
    ("committed", "latest", "role"),
    [
        (servers("n2", "n3"), servers("n2", "n3", nonvoters=["n1"]), RaftState.FOLLOWER),
        (servers("n2", "n3"), servers("n1", "n2", "n3"), RaftState.CANDIDATE),
        (servers("n1", "n2", "n3"), servers("n2", "n3"), RaftState.CANDIDATE),
    ],
)
def test_the_latest_configuration_in_the_log_decides_who_campaigns(committed, latest, role):
    """ETC-74: also while it is not committed. There, such a node waits until it has applied it.

    But whose removal is not committed may be needed to bring it about.
    """
    node = ScriptedNode(configuration=committed, log=[configuration_entry(2, 1, latest)])
    assert not node.core.membership.is_stable()

    node.play(Follower, *[DEADLINE] * 3)

    assert node.core.state.role is role


@pytest.mark.parametrize("latest", [servers("n2"), servers("n2", nonvoters=["n1"])])
def test_a_server_with_an_uncommitted_removal_can_be_elected_by_the_others(latest):
    """Thesis 4.2.2. Of two voters the other lacks the entry, so it cannot win.

    Found by the simulation: no leader was ever elected again.
    """
    node = ScriptedNode(configuration=servers("n1", "n2"), log=[configuration_entry(2, 1, latest)])
    node.play(Follower, DEADLINE, DEADLINE)
    node.play(Candidate)
    assert node.core.state.role is RaftState.CANDIDATE  # our own vote does not count any more

    node.play(
        Candidate,
        VoteReceived(2, "n2", True, 2, True),
        VoteReceived(3, "n2", False, 2, True),
    )
    assert node.core.state.role is RaftState.LEADER


@pytest.mark.parametrize("latest", [servers("n1", "n3"), servers("n1", "n3", nonvoters=["n2"])])
@pytest.mark.parametrize("request_type", [RequestVoteRequest, RequestPreVoteRequest])
def test_a_candidate_with_an_uncommitted_removal_gets_votes(request_type, latest):
    """The removal may be of a leader of the past, and be truncated yet (thesis 4.1).

    Found by the simulation: of two voters one had a removal of the other that nobody else had.
    """
    change = configuration_entry(2, 1, latest)
    node = ScriptedNode(configuration=servers("n1", "n2", "n3"), log=[change])
    request = request_type(header("n2"), 2, 3, 2)

    assert node.ask(request).response.granted


def test_a_possibly_removed_server_uses_pre_vote_even_if_disabled(caplog):
    """It runs up no term and writes nothing, though pre-votes are off; once is enough to say so."""
    node = ScriptedNode(
        configuration=servers("n1", "n2", "n3"),
        log=[configuration_entry(2, 1, servers("n2", "n3"))],
        config={"pre_vote_disabled": True},
    )
    node.play(Follower, DEADLINE, DEADLINE)

    node.play(Candidate, *[DEADLINE] * 9)

    assert (node.core.state.role, node.core.state.term) == (RaftState.CANDIDATE, 1)
    assert node.store.writes == []
    assert len([r for r in caplog.records if "election" in r.message]) == 1


def test_a_term_that_answers_have_shown_to_the_leader_is_taken_over():
    """Else a server in a far term, without a vote, deposes one leader for each term up to there."""
    node = ScriptedNode()

    node.play(Follower, NewerTermSeen(1, 9), NewerTermSeen(1, 7))

    assert HardState.load(node.store) == node.core.hard_state == HardState(9)


def test_a_node_that_is_no_voter_in_its_own_view_votes_and_follows_all_the_same():
    """ETC-05, ETC-35: the others know already that it is one."""
    node = ScriptedNode(configuration=servers("n1"), local_id="n2")

    assert node.ask(vote(2, "n1", EntryID(1, 1))).response.granted
    assert node.ask(AppendEntriesRequest(header("n1"), 2, 1, 1)).response.success
    node.play(Follower, *[DEADLINE] * 3)

    assert node.core.state.role is RaftState.FOLLOWER


# ---- a known leader is not disturbed (4.2.3) ----


def test_the_first_vote_is_given_at_once_and_the_next_when_the_leader_is_silent():
    """Covers ETC-32 and ETC-33 of tests/scenarios.md."""
    node = ScriptedNode(config={"pre_vote_disabled": True})
    first, early, late = Asked(vote(2)), Asked(vote(9, "n3")), Asked(vote(9, "n3"))

    node.play(Follower, first, heartbeat(2), early, DEADLINE, DEADLINE)
    assert (first.response.granted, early.response.granted) == (True, False)
    assert node.core.state.role is RaftState.CANDIDATE
    node.play(Candidate, late)

    assert late.response.granted
    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, 9)


# ---- who is not fit does not campaign ----


def test_a_node_whose_fsm_has_failed_does_not_campaign():
    """Covers failed restores."""
    node = ScriptedNode()
    node.core.fsm.restores.failure = ValueError("half restored")

    node.play(Follower, FSMRestoreFailed(node.core.fsm.restores.failure), DEADLINE, DEADLINE)

    assert node.core.state.role is RaftState.FOLLOWER


def test_a_node_with_a_lagging_fsm_still_campaigns():
    node = ScriptedNode()
    node.core.apply_lag.measure = lambda *_: 3600.0

    node.play(Follower, DEADLINE, DEADLINE)

    assert node.core.state.role is RaftState.CANDIDATE


def test_a_failed_disk_keeps_a_node_from_campaigning_until_a_probe_is_durable():
    """Covers disk failure handling."""
    node = ScriptedNode()
    node.store.before_write = failing
    node.play(Follower, Asked(vote(2)), DEADLINE, DEADLINE)
    assert (node.core.state.role, node.core.storage_error is None) == (RaftState.FOLLOWER, False)

    node.store.before_write = lambda _: None
    node.play(Follower, DEADLINE)

    assert (node.core.state.role, node.core.storage_error) == (RaftState.CANDIDATE, None)


def test_a_failed_disk_is_probed_with_a_leader_as_well():
    """Covers disk failure handling: until then the node can acknowledge nothing."""
    node = ScriptedNode()
    node.store.before_write = failing
    node.play(Follower, Asked(vote(2)))
    node.store.before_write = lambda _: None

    node.play(Follower, DEADLINE)
    asked = node.ask(AppendEntriesRequest(header("n2"), 2, 1, 1, tuple(entries(2, terms=(2,))), 2))

    assert asked.response.success


def test_a_disk_that_failed_once_is_probed_long_before_the_next_election():
    """Long timeouts are for the way, and not for the disk."""
    node = ScriptedNode(config={"heartbeat_timeout": 5.0, "election_timeout": 5.0})
    node.start(Follower)
    node.store.before_write = failing
    request = AppendEntriesRequest(header("n2"), 2, 1, 1, tuple(entries(2, terms=(2,))), 2)
    assert node.deliver(request).error is not None
    node.store.before_write = lambda _: None

    node.runtime.advance(0.15)

    assert node.deliver(request).response.success


def test_probes_of_a_failing_disk_back_off():
    node = ScriptedNode(config={"heartbeat_timeout": 60.0, "election_timeout": 60.0})
    times = []

    def fail_at(_):
        times.append(node.runtime.now)
        raise OSError("disk")

    node.start(Follower)
    node.store.before_write = fail_at
    node.deliver(vote(2))
    node.runtime.advance(20.0)

    waits = [round(later - earlier, 2) for earlier, later in pairwise(times)]
    assert waits == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]


def test_the_reason_not_to_campaign_is_logged_once(caplog):
    ScriptedNode(configuration=servers("n2")).play(Follower, *[DEADLINE] * 5)

    assert caplog.text.count("not a voter") == 1


# ---- other timeouts while it runs ----


def test_a_shorter_heartbeat_timeout_counts_at_once():
    """ELE-12: without waiting for the old one."""
    node = ScriptedNode(
        configuration=servers("n1"), config={"heartbeat_timeout": 0.5, "election_timeout": 0.5}
    )

    def reload():
        node.core.config.heartbeat_timeout = node.core.config.election_timeout = 0.05
        node.core.inbox.post(ConfigReloaded())

    began = node.runtime.now
    node.play(Follower, Pause(0.1), reload, DEADLINE)

    assert node.core.state.role is RaftState.CANDIDATE
    assert node.runtime.now - began < 0.1 + 3 * 0.05


def test_a_shorter_timeout_is_counted_from_the_last_contact_and_is_no_stall():
    node = ScriptedNode(config={"heartbeat_timeout": 0.5, "election_timeout": 0.5})
    node.core.state.last_contact = node.runtime.now

    def reload():
        node.core.config.heartbeat_timeout = 0.05
        node.core.inbox.post(ConfigReloaded())

    node.play(Follower, Pause(0.4), reload, DEADLINE)

    assert node.core.state.role is RaftState.CANDIDATE


def test_a_timeout_that_rounding_cuts_short_is_over():
    """1000.1 and 0.3 make 1000.4, from which 0.3 are less than 1000.1."""
    node = ScriptedNode(config={"heartbeat_timeout": 0.3, "election_timeout": 0.3})
    node.start(Follower)
    node.runtime.advance(0.1)
    node.deliver(AppendEntriesRequest(header("n2"), 1))
    assert (node.runtime.now + 0.3) - node.runtime.now < 0.3

    node.runtime.advance(0.31)

    assert node.core.state.role is RaftState.CANDIDATE
