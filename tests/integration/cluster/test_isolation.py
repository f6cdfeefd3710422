"""Test elections when an isolated server rejoins the cluster.

These are etcd's scenarios (area ETC). `tests/unit/roles` tests each decision on a single node.
"""

from collections.abc import Callable

import pytest

from raft import RaftState
from raft.consensus.state import HardState
from raft.stores import InmemStore
from raft.testing.cluster import Cluster, Member
from raft.testing.script import configuration_entry, entries, servers
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, compact, hand_over, setting


def has_state(member: Member, state: RaftState) -> Callable[[], bool]:
    return lambda: member.node.state() is state


def reach_terms_above(cluster: Cluster, member: Member, term: int) -> None:
    """Let a server that is cut off campaign in vain until it is in a newer term."""
    cluster.wait_for(lambda: member.node.current_term() > term)


# ---- elections ----


@pytest.mark.slow
def test_a_candidate_with_a_short_log_loses_and_is_freed_by_an_election() -> None:
    """ETC-10, ETC-34: without pre-votes. One server hears it all the time, and refuses.

    It knows the leader. Healed, the candidate's newer term deposes that leader, and no more.
    """
    with Cluster(3, configure=setting(pre_vote_disabled=True)) as cluster:
        leader, (voter, candidate) = cluster.leader(), cluster.followers()
        term = leader.node.current_term()
        cluster.partition([leader], [candidate])
        apply_count(leader, 1)
        reach_terms_above(cluster, candidate, term + 1)
        assert (leader.is_leader(), voter.node.current_term()) == (True, term)
        raised = candidate.node.current_term()

        cluster.heal()

        cluster.wait_for(lambda: leader.node.current_term() >= raised)
        cluster.followers()
        assert cluster.leader() is not candidate
        assert cluster.leader().node.current_term() >= raised
        assert len(cluster.assert_same_state()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_heard", [True, False], ids=["heard by one", "heard by nobody"])
def test_with_pre_votes_a_candidate_disturbs_neither_leader_nor_term(is_heard: bool) -> None:
    """Covers ETC-11 and PRE-07 of tests/scenarios.md."""
    with Cluster(3) as cluster:
        leader, (other, candidate) = cluster.leader(), cluster.followers()
        term = leader.node.current_term()
        cluster.partition([leader] if is_heard else [leader, other], [candidate])
        apply_count(leader, 1)
        cluster.wait_for(has_state(candidate, RaftState.CANDIDATE))

        cluster.heal()

        assert len(cluster.assert_same_state()) == 1
        cluster.followers()
        assert cluster.leader() is leader
        assert {m.node.current_term() for m in cluster.running()} == {term}


@pytest.mark.slow
def test_a_server_of_an_older_term_makes_a_majority_with_one_of_a_newer() -> None:
    """ETC-20: the third dies as it comes back."""
    with Cluster(3) as cluster:
        first, (second, away) = cluster.leader(), cluster.followers()
        cluster.disconnect(away)
        hand_over(cluster, second)
        cluster.wait_for(second.is_leader)
        apply_count(second, 1)
        assert away.node.current_term() < first.node.current_term()

        cluster.stop(second)
        cluster.heal()

        cluster.wait_for(first.is_leader)
        assert len(cluster.assert_same_state()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "leader_dies", [pytest.param(True, id="ETC-23"), pytest.param(False, id="ETC-24")]
)
def test_a_server_that_raised_its_term_without_pre_vote_rejoins(leader_dies: bool) -> None:
    """ETC-23, ETC-24: it has the newest term and the shortest log."""
    with Cluster(3) as cluster:
        leader, (other, stuck) = cluster.leader(), cluster.followers()
        cluster.disconnect(stuck)
        apply_count(leader, 1)
        stuck.config.pre_vote_disabled = True
        cluster.restart(stuck)
        reach_terms_above(cluster, stuck, leader.node.current_term() + 1)
        stuck.config.pre_vote_disabled = False
        cluster.restart(stuck)
        raised = stuck.node.current_term()

        if leader_dies:
            cluster.stop(leader)
        cluster.heal()

        cluster.wait_for(lambda: other.node.current_term() >= raised)
        cluster.followers()
        assert cluster.leader() is not stuck
        apply_count(cluster.leader(), 1, b"more")
        assert len(cluster.assert_same_state()) == 2


# ---- replication ----


@pytest.mark.slow
def test_a_newer_entry_that_no_quorum_has_is_overwritten() -> None:
    """ETC-07: two have an entry of term 1, one has an entry of term 2, for which two have voted.

    That one is away while the others elect: with its log it would win.
    """
    configuration = servers("n1", "n2", "n3", "n4", "n5")
    logs = [(1,), (1,), (2,), (), ()]
    with Cluster(0) as cluster:
        for number, terms in enumerate(logs, 1):
            store = InmemStore()
            store.store_logs([configuration_entry(1, 1, configuration), *entries(2, terms=terms)])
            HardState(1 if terms == (1,) else 2, "" if terms == (1,) else "n3", "n3:1").save(store)
            member = cluster.add(logs=store, stable=store)
            if number == 3:
                cluster.disconnect(member)
            for earlier in cluster.members.values():
                if number > 3 and earlier.id == "n3":
                    cluster.partition([earlier], [member])
        away = cluster["n3"]
        leader = cluster.leader()
        assert leader.id in ("n1", "n2")

        cluster.heal()

        assert cluster.assert_same_state() == [b"2/1"]
        terms = [away.logs.get_log(index).term for index in (1, 2, 3)]
        assert terms[:2] == [1, 1]
        assert terms[2] == leader.logs.get_log(3).term > 2


# ---- snapshots ----


def test_a_new_nonvoter_of_a_compacted_log_gets_a_snapshot_and_the_rest() -> None:
    """ETC-41, ETC-64: and commits do not wait for it."""
    with Cluster(1, configure=setting(trailing_logs=1)) as cluster:
        leader = cluster.leader()
        apply_count(leader, 20)
        compact(leader.node, leader.logs)
        nonvoter = cluster.add()
        cluster.disconnect(nonvoter)

        leader.node.add_nonvoter(nonvoter.id, nonvoter.address).result(WAIT_TIMEOUT)
        apply_count(leader, 5, b"more")
        assert nonvoter.fsm.logs() == []
        cluster.heal()

        assert len(cluster.assert_same_state()) == 25
        assert nonvoter.fsm.restores == 1
        assert nonvoter.node.commit_index() == leader.node.commit_index()
