"""Test elections, the leader lease and leadership verification (scenario area ELE)."""

import pytest

from raft import Config, LeadershipLostError, NotLeaderError, RaftState
from raft.messages import RequestVoteRequest
from raft.testing.cluster import Cluster
from tests.integration.cluster.helpers import (
    HEARTBEAT,
    WAIT_TIMEOUT,
    add_voter,
    apply_count,
    header_of,
    stranger,
)


def test_a_single_node_elects_itself_and_applies() -> None:
    """ELE-01, ETC-13: with a pre-vote"""
    with Cluster(1) as cluster:
        node = cluster["n1"].node
        assert node.leader_ch().get(timeout=WAIT_TIMEOUT) is True
        assert node.state() is RaftState.LEADER

        future = node.apply(b"test", timeout=HEARTBEAT)

        assert future.result(WAIT_TIMEOUT) == future.response() == 1
        assert future.index() > 0
        assert cluster["n1"].fsm.commands() == [b"test"]


@pytest.mark.slow
def test_a_cut_off_leader_is_replaced_and_its_command_is_gone() -> None:
    """ELE-03, ETC-12, ETC-17, ETC-22, ETC-40: it takes term and log from the new one."""
    with Cluster(3) as cluster:
        old = cluster.leader()
        old.node.apply(b"test").result(WAIT_TIMEOUT)
        old_term = old.node.current_term()

        cluster.disconnect(old)
        fail = old.node.apply(b"fail")
        new = cluster.wait_for(
            lambda: next(
                (m for m in cluster.members.values() if m is not old and m.is_leader()), None
            )
        )
        new.node.apply(b"apply").result(WAIT_TIMEOUT)

        assert isinstance(fail.error(WAIT_TIMEOUT), LeadershipLostError | NotLeaderError)
        cluster.wait_for(lambda: old.node.state() is RaftState.CANDIDATE)
        assert old.node.current_term() == old_term < new.node.current_term()
        cluster.heal()
        assert cluster.assert_same_state() == [b"test", b"apply"]
        assert old.node.state() is RaftState.FOLLOWER
        assert old.node.current_term() == new.node.current_term()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("with_pre_vote", "without"),
    [
        pytest.param(2, 3, id="PRE-01"),
        pytest.param(3, 2, id="PRE-02"),
        pytest.param(1, 2, id="PRE-03"),
        pytest.param(2, 1, id="PRE-04"),
        pytest.param(3, 0, id="PRE-05"),
        pytest.param(0, 3, id="PRE-06"),
    ],
)
def test_mixed_clusters_elect_another_leader(with_pre_vote: int, without: int) -> None:
    """PRE-01, PRE-02, PRE-03, PRE-04, PRE-05, PRE-06: the larger group is there first."""
    first_disabled = without > with_pre_vote
    larger, smaller = max(with_pre_vote, without), min(with_pre_vote, without)
    made: list[Config] = []

    def configure(config: Config) -> None:
        config.pre_vote_disabled = first_disabled if len(made) < larger else not first_disabled
        made.append(config)

    with Cluster(larger, configure=configure) as cluster:
        for _ in range(smaller):
            joiner = cluster.add()
            add_voter(cluster, joiner)
        cluster.followers()
        old = cluster.leader()

        cluster.disconnect(old)

        cluster.wait_for(
            lambda: any(m.is_leader() for m in cluster.members.values() if m is not old)
        )


@pytest.mark.slow
@pytest.mark.real_time
def test_a_non_voter_with_a_higher_term_does_not_break_the_cluster() -> None:
    """ELE-16, MEM-09: the term is raised by a vote request while the node belongs to nobody."""
    with Cluster(3) as cluster:
        leader, (away, _) = cluster.leader(), cluster.followers()
        apply_count(leader, 10)
        cluster.assert_same_state()
        cluster.disconnect(away)
        leader.node.remove_server(away.id).result(WAIT_TIMEOUT)
        raised = leader.node.current_term() + 20
        last = away.node._core.raft_log.last()
        request = RequestVoteRequest(header_of(leader), raised, last.index, last.term, True)
        assert stranger(away).request_vote(away.id, away.address, request).granted

        leader.node.add_nonvoter(away.id, away.address).result(WAIT_TIMEOUT)
        cluster.heal()

        cluster.wait_for(lambda: cluster.leader().node.current_term() >= raised)
        apply_count(cluster.leader(), 100, b"more")
        cluster.assert_same_state()
        leader = cluster.leader()
        assert leader is not away
        leader.node.remove_server(away.id).result(WAIT_TIMEOUT)
        leader.node.add_voter(away.id, away.address).result(WAIT_TIMEOUT)
        apply_count(leader, 100, b"most")
        cluster.assert_same_state()
        assert cluster.leader() is leader


def test_address_and_id_of_the_leader_are_known_to_all() -> None:
    """Covers ELE-02 and ELE-17 of tests/scenarios.md."""
    with Cluster(3) as cluster:
        leader = cluster.leader()
        apply_count(leader, 5)
        cluster.followers()

        named = {member.node.leader_with_id() for member in cluster.members.values()}

        assert named == {(leader.address, leader.id)}
        cluster.assert_same_state()


def test_waiting_for_a_leader_in_vain_times_out() -> None:
    with Cluster(1, bootstrap=False) as cluster, pytest.raises(TimeoutError):
        cluster["n1"].node.wait_for_leader(0.05)


def test_each_node_tells_why_the_leader_has_changed() -> None:
    with Cluster(3) as cluster:
        old = cluster.leader()
        cluster.followers()  # all have heard it
        cluster.disconnect(old)
        cluster.wait_for(lambda: not old.is_leader())
        new = cluster.leader()

        (began, ended), seen = old.node.history(), new.node.history()

        assert began.text == f"{old.id} leads, at {old.address}"
        assert ended.text == f"{old.id} leads no longer: it has lost contact with a majority"
        assert [event.text.partition(" for ")[0] for event in seen] == [
            began.text,
            f"{old.id} was not heard",
            f"{new.id} leads, at {new.address}",
        ]
        assert began.term == ended.term < seen[-1].term
