"""Test adding, removing, promoting and demoting servers (scenario area MEM)."""

import threading

import pytest

from raft import Config, Configuration, LeadershipLostError, NotAppliedError, RaftState
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, Cluster, Member
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import (
    PROPAGATION,
    WAIT_TIMEOUT,
    add_voter,
    apply_count,
    setting,
    stays_so,
)


def ids(member: Member) -> list[str]:
    """Return who belongs to the cluster, as a member knows it."""
    return [s.id for s in member.node.get_configuration().configuration().servers]


class ConfigurationFSM(RecordingFSM):
    """Records the configurations it is handed."""

    def __init__(self) -> None:
        super().__init__()
        self.configurations: list[Configuration] = []

    def store_configuration(self, index: int, configuration: Configuration) -> None:
        self.configurations.append(configuration)


def test_every_fsm_is_handed_every_configuration() -> None:
    """Covers MEM-01 and MEM-02 of tests/scenarios.md."""
    with Cluster(1, make_fsm=ConfigurationFSM) as cluster:
        for _ in range(2):
            add_voter(cluster, cluster.add())

        def sizes(member: Member) -> list[int]:
            """Return how many members there were, one after the other."""
            assert isinstance(member.fsm, ConfigurationFSM)
            return list(dict.fromkeys(len(c.servers) for c in member.fsm.configurations))

        cluster.wait_for(lambda: all(sizes(m) == [1, 2, 3] for m in cluster.members.values()))


@pytest.mark.slow
def test_a_removed_follower_learns_of_it_and_stays_a_follower() -> None:
    """MEM-03, H14: it would campaign for ever otherwise."""
    with Cluster(3) as cluster:
        leader, (removed, other) = cluster.leader(), cluster.followers()

        leader.node.remove_server(removed.id).result(WAIT_TIMEOUT)

        cluster.wait_for(lambda: len(ids(leader)) == len(ids(other)) == 2)
        cluster.wait_for(lambda: removed.id not in ids(removed))
        stays_so(
            cluster,
            "follower",
            3 * PROPAGATION,
            lambda: removed.node.state() is RaftState.FOLLOWER,
        )
        assert removed.node.stats()["num_peers"] == "0"
        assert leader.is_leader()


def test_a_leader_that_removes_itself_shuts_down() -> None:
    """Covers MEM-04 of tests/scenarios.md."""
    with Cluster(3) as cluster:
        old = cluster.leader()

        old.node.remove_server(old.id).result(WAIT_TIMEOUT)

        cluster.wait_for(lambda: old.node.state() is RaftState.SHUTDOWN)
        cluster.stop(old)
        new = cluster.leader()
        assert new is not old
        assert len(ids(new)) == 2


def test_a_removal_without_quorum_fails() -> None:
    """Covers MEM-06 of tests/scenarios.md."""
    with Cluster(4) as cluster:
        leader, (first, second, stayed) = cluster.leader(), cluster.followers()
        cluster.disconnect(first)
        cluster.disconnect(second)

        future = leader.node.remove_server(stayed.id)

        # The leader refuses the removal if it has already noticed the failures.
        assert isinstance(future.error(WAIT_TIMEOUT), LeadershipLostError | NotAppliedError)


@pytest.mark.slow
def test_a_server_gets_a_log_in_which_its_leader_was_removed_once() -> None:
    """And added again later. All that were members meanwhile are gone."""

    with Cluster(1, configure=setting(max_append_entries=5)) as cluster:
        first, others = cluster.leader(), [cluster.add(), cluster.add()]

        def add(leader: Member, member: Member) -> None:
            change = leader.node.add_voter(member.id, member.address, catch_up=True)
            change.result(WAIT_TIMEOUT)

        for member in others:
            add(first, member)
        for member in others:
            first.node.remove_server(member.id).result(WAIT_TIMEOUT)
            cluster.stop(member)
            member.logs = member.stable = InmemStore()
        apply_count(first, 20)
        again, leader = others
        add(first, cluster.restart(leader))
        first.node.remove_server(first.id).result(WAIT_TIMEOUT)
        cluster.wait_for(leader.is_leader)
        cluster.stop(first)

        add(leader, cluster.restart(again))

        assert again.node.call(b"x", WAIT_TIMEOUT) == 21


@pytest.mark.parametrize("index", [-1, 2**63])
def test_an_index_that_no_entry_has_is_refused(index: int) -> None:
    """The leader's main thread could not put a longer number into a message."""
    with Cluster(1) as cluster:
        leader = cluster.leader()

        with pytest.raises(ValueError, match="prev_index must be"):
            leader.node.remove_server("x", prev_index=index)

        assert leader.node.state() is RaftState.LEADER


def patient(config: Config) -> None:
    """For what is not about elections, but keeps both cores busy."""
    config.heartbeat_timeout = config.election_timeout = 0.5 * SCALE
    config.leader_lease_timeout = 0.5 * SCALE


@pytest.mark.real_time
def test_membership_changes_while_commands_flow() -> None:
    with Cluster(3, configure=patient) as cluster:
        stop = threading.Event()
        results: list[BaseException | None] = []

        def write() -> None:
            number = 0
            while not stop.is_set():
                number += 1
                future = cluster["n1"].node.apply(b"w-%d" % number)
                results.append(future.error(WAIT_TIMEOUT))

        cluster.wait_for(lambda: cluster["n1"].node.leader_with_id()[1])
        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        try:
            for _ in range(3):
                leader = cluster.leader()
                joiner = cluster.add()
                leader.node.add_nonvoter(joiner.id, joiner.address).result(WAIT_TIMEOUT)
                leader.node.add_voter(joiner.id, joiner.address).result(WAIT_TIMEOUT)
                leader.node.remove_server(joiner.id).result(WAIT_TIMEOUT)
                cluster.stop(joiner)
        finally:
            stop.set()
            writer.join()

        assert len(cluster.followers()) == 2
        committed = cluster.assert_same_state()
        assert len(committed) == sum(error is None for error in results)
