"""Test clusters whose servers run different application versions, as in a rolling deployment."""

import io
import threading

import pytest

from raft import (
    CatchUpError,
    Configuration,
    EnqueueTimeoutError,
    LeadershipTransferError,
    NotAppliedError,
    RaftError,
    RestoreFailedError,
    TooOldError,
    VersionedFSM,
    recover_cluster,
)
from raft.encoding.values import dump_value
from raft.messages import ForwardRequest
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from raft.shared.fsm.commands import V1_PREFIX
from raft.shared.fsm.machine import SharedFSM
from raft.testing.cluster import SCALE, Cluster, wait_for
from tests.integration.cluster.helpers import (
    HEARTBEAT,
    WAIT_TIMEOUT,
    hand_over,
    header_of,
    stays_so,
    stranger,
)
from tests.integration.cluster.programs import (
    Plain,
    cluster_of,
    deploy,
    with_first_parts,
    with_parts,
)

pytestmark = pytest.mark.real_time

ABOVE = b"\0raft.shared 2\n" + dump_value(["above", 0])
SHORT = 0.25 * SCALE  # seconds for a call that is to be refused


class Shop(Plain, VersionedFSM):
    version = 1

    def use_version(self, version):
        self.rules = version


def old():
    return ExactlyOnce(Plain())


def new():
    return ExactlyOnce(Shop())


def double(number):
    return 2 * number


def call(member, command=b"x"):
    return member.node.call(command, WAIT_TIMEOUT)


def says(member, text):
    return wait_for(lambda: text in " ".join(member.node.explain()), what=text)


def refused(action, text):
    """Wait for a try that is refused so. On a busy machine one may end before it is answered."""

    def is_refused():
        with pytest.raises(TimeoutError) as caught:
            action()
        return isinstance(caught.value, EnqueueTimeoutError) and text in str(caught.value)

    wait_for(is_refused, what=text)


def status(member, text):
    return wait_for(lambda: member.node.stats()["fsm_versions"] == text, what=text)


def backup(member):
    future = member.node.snapshot()
    future.result(WAIT_TIMEOUT)
    meta, reader = future.open()
    with reader:
        return meta, reader.read()


def restore(cluster, taken):
    cluster.leader().node.restore(taken[0], io.BytesIO(taken[1]), WAIT_TIMEOUT)


def add_replica(cluster, make_fsm):
    replica = cluster.add(make_fsm=make_fsm)
    cluster.leader().node.add_nonvoter(replica.id, replica.address).result(WAIT_TIMEOUT)
    return replica


# ---- the user's own version ----


@pytest.mark.slow
def test_all_go_by_the_old_rules_until_the_last_voter_has_the_program():
    with cluster_of(old) as cluster:
        leader = cluster.leader()
        first, last = cluster.followers()
        for member, program in ((first, new), (leader, new), (first, old), (first, new)):
            deploy(cluster, member, program)
            assert [call(each) for each in cluster.running()] == [0, 0, 0]
            backup(member)
        status(cluster.leader(), f"state machine: version 0, and 1 waits for {last.id}")

        deploy(cluster, last, new)

        wait_for(lambda: call(last) == 1)
        cluster.assert_same_state()
        status(first, "state machine: version 1")


@pytest.mark.slow
def test_a_new_cluster_begins_with_the_newest_rules():
    with cluster_of(Shop) as cluster:
        assert cluster.leader().node.apply(b"x").result(WAIT_TIMEOUT) == 1


@pytest.mark.slow
def test_a_silent_voter_holds_the_version_back_until_it_is_removed():
    with cluster_of(old) as cluster:
        call(cluster.leader())
        for name in ("n3", "n1"):
            deploy(cluster, cluster[name], new)
        cluster.stop(cluster["n2"])
        cluster["n2"].make_fsm = new
        cluster.stop(cluster["n3"])  # it has said that it knows the version
        wait_for(lambda: not cluster["n1"].is_leader())
        cluster.restart(cluster["n2"])
        assert call(cluster["n1"]) == 0
        stays_so(cluster, "the old rules", 10 * HEARTBEAT, lambda: call(cluster["n1"]) == 0)

        cluster.leader().node.remove_server("n3").result(WAIT_TIMEOUT)

        wait_for(lambda: call(cluster["n1"]) == 1)


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_host_that_goes_back_too_late_waits_votes_and_goes_on_later(has_snapshot):
    with cluster_of(new) as cluster:
        leader = cluster.leader()
        late, other = cluster.followers()
        call(late)
        if has_snapshot:
            backup(late)

        deploy(cluster, late, old)

        says(late, "needs version 1 of the state machine. It applies nothing from there on")
        says(leader, f"{late.id} says: This server's software is too old")
        assert not late.node.is_ready()
        with pytest.raises(NotAppliedError, match="too old"):
            call(late)
        with pytest.raises(RaftError, match="too old"):
            late.node.query(b"?", WAIT_TIMEOUT, is_consistent=False)
        with pytest.raises(LeadershipTransferError):
            hand_over(cluster, late)
        cluster.stop(leader)
        assert call(other) == 1  # by its vote, and its disk
        deploy(cluster, late, new)
        assert call(late) == 1
        cluster.assert_same_state()


@pytest.mark.slow
def test_all_go_back_by_a_backup_of_before():
    with cluster_of(old) as cluster:
        call(cluster.leader(), b"before")
        before = backup(cluster.leader())
        for member in cluster.running():
            deploy(cluster, member, new)
        wait_for(lambda: call(cluster["n1"]) == 1)
        first = cluster.followers()[0]
        deploy(cluster, first, old)
        says(first, "too old")

        restore(cluster, before)

        wait_for(first.node.is_ready)
        for member in cluster.running():
            deploy(cluster, member, old)
        cluster.assert_same_state()
        assert first.fsm.fsm.given == [["before", 0]]


def test_the_version_is_raised_again_right_behind_an_old_backup():
    with cluster_of(old, 1) as cluster:
        call(cluster.leader())
        before = backup(cluster.leader())
        deploy(cluster, cluster["n1"], new)

        restore(cluster, before)

        assert call(cluster["n1"]) == 1


def test_a_backup_that_a_voter_could_not_go_on_from_changes_nothing():
    with cluster_of(new, 1) as other:
        call(other.leader(), b"other")
        later = backup(other.leader())
    with cluster_of(old) as cluster:
        call(cluster.leader(), b"own")
        with pytest.raises(RestoreFailedError, match="too old: the snapshot needs version 1"):
            restore(cluster, later)
        one = cluster.followers()[0]
        deploy(cluster, one, new)
        hand_over(cluster, one)
        cluster.followers()

        with pytest.raises(RestoreFailedError, match="lacks version 1 of the state machine"):
            restore(cluster, later)

        assert call(one) == 0
        cluster.assert_same_state()
        assert one.fsm.fsm.given == [["own", 0], ["x", 0]]


def test_a_lone_server_does_not_start_with_a_program_that_is_too_old():
    with cluster_of(new, 1) as cluster:
        call(cluster.leader())
        backup(cluster["n1"])

        with pytest.raises(TooOldError, match="Run the application version that wrote this data"):
            deploy(cluster, cluster["n1"], old)

        deploy(cluster, cluster["n1"], new)
        assert call(cluster["n1"]) == 1


def test_a_cluster_is_recovered_with_its_versions_and_not_by_an_older_program():
    def program():
        return SharedMachine(Shop())

    with cluster_of(program, 1) as cluster:
        left = cluster.leader()
        call(left, ABOVE)
        cluster.stop(left)
        rest = left.logs, left.stable, left.snapshots, Configuration([left.server()])
        with pytest.raises(TooOldError, match="needs version 1 of the state machine"):
            recover_cluster(left.config, with_parts(), *rest)

        recover_cluster(left.config, program(), *rest)

        cluster.restart(left)
        status(left, "state machine: version 1; raft.shared: version 2")
        assert left.fsm.fsm.fsm.given == []


# ---- sessions and shared parts ----


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "lacking"), [(Plain, "raft.sessions.ExactlyOnce"), (old, "raft.shared")]
)
def test_a_replica_with_an_older_program_waits_and_stops_nobody(program, lacking):
    with cluster_of(with_parts) as cluster:
        replica = add_replica(cluster, program)
        invoice = Shared(cluster["n1"].node, timeout=WAIT_TIMEOUT).counter("invoice")

        assert invoice.add() == 1

        says(replica, f"needs {lacking}.")
        assert (invoice.add(), replica.node.failure) == (2, None)
        promotion = cluster.leader().node.add_voter(replica.id, replica.address, catch_up=True)
        with pytest.raises(CatchUpError, match=f"its program lacks {lacking}"):
            promotion.result(WAIT_TIMEOUT)
        deploy(cluster, replica, with_parts)
        cluster.assert_same_state()


@pytest.mark.slow
@pytest.mark.parametrize("program", [Plain, old])
def test_the_parts_come_server_by_server_and_count_when_the_last_voter_has_them(program):
    with cluster_of(program) as cluster:
        call(cluster.leader())
        *first, last = cluster.running()
        for member in first:
            deploy(cluster, member, with_parts)
            call(last)
            invoice = Shared(member.node, timeout=SHORT).counter("invoice")
            refused(invoice.add, "has not said that it knows raft.s")
            backup(member)

        deploy(cluster, last, with_parts)

        counters = [
            Shared(m.node, timeout=WAIT_TIMEOUT).counter("invoice") for m in cluster.running()
        ]
        assert [each.add() for each in counters] == [1, 2, 3]
        cluster.assert_same_state()


def test_parts_that_are_in_use_go_on_beside_a_voter_without_them():
    with cluster_of(with_parts) as cluster:
        leader = cluster.leader()
        wrong, other = cluster.followers()
        assert Shared(leader.node, timeout=WAIT_TIMEOUT).counter("c").add() == 1
        deploy(cluster, wrong, old)

        hand_over(cluster, other)

        assert Shared(leader.node, timeout=WAIT_TIMEOUT).counter("c").add() == 2
        says(wrong, "needs raft.shared.")


@pytest.mark.slow
def test_the_next_version_of_the_parts_begins_at_its_first_use_once_all_voters_know_it():
    with cluster_of(with_parts) as cluster:
        leader = cluster.leader()
        late, other = cluster.followers()
        deploy(cluster, late, with_first_parts)
        Shared(other.node, timeout=WAIT_TIMEOUT).counter("c").add()
        refused(lambda: other.node.call(ABOVE, SHORT), f"{late.id} has not said that it knows")
        status(leader, f"raft.shared: version 1, and 2 waits for {late.id}")
        cluster.stop(late)

        deploy(cluster, late, with_parts)
        call(other, ABOVE)

        status(late, "raft.shared: version 2")
        assert other.fsm.fsm.fsm.given == []


@pytest.mark.slow
@pytest.mark.parametrize("was_leader", [False, True])
def test_the_first_function_starts_with_a_server_down_although_the_others_have_restarted(
    was_leader,
):
    with Cluster(make_fsm=with_parts) as cluster:
        for member in cluster.running():
            call(member)
        cluster.stop(cluster.leader() if was_leader else cluster.followers()[0])
        for member in cluster.running():
            cluster.restart(member)
        survivor = cluster.running()[0]

        Shared(survivor.node, timeout=WAIT_TIMEOUT).durable(double).start(21)

        status(survivor, "raft.shared: version 3")


def test_a_leader_that_has_not_applied_a_restore_does_not_count_on_a_version(monkeypatch):
    """The backup is of version 1, so the command would go to the user's state machine."""
    monkeypatch.setattr(SharedFSM, "behind_restore", lambda *_: b"")
    may_go_on = threading.Event()
    with cluster_of(with_parts) as cluster:
        leader = cluster.leader()
        late, other = cluster.followers()
        call(leader, b"before")
        before = backup(leader)
        call(late, ABOVE)
        late.fsm.fsm.fsm.apply = lambda _: may_go_on.wait(WAIT_TIMEOUT)
        call(leader, b"hangs there")
        restore(cluster, before)
        hand_over(cluster, late)

        call(other, ABOVE)

        may_go_on.set()
        assert other.fsm.fsm.fsm.given == [["before", 0]]


@pytest.mark.slow
@pytest.mark.parametrize(("ahead", "version"), [(0, 1), (10**13, 2)])
def test_tokens_rise_over_a_restore_and_close_the_way_back_only_if_they_must(ahead, version):
    def token():
        with Shared(cluster["n1"].node, timeout=WAIT_TIMEOUT).lock("a") as lock:
            return lock.token

    with cluster_of(with_parts) as cluster:
        token()
        cluster.assert_same_state()
        before = backup(cluster.leader())
        for member in cluster.running():
            member.fsm.fsm.keyspace.version += ahead  # as by a leader whose clock was months ahead
        last = token()

        restore(cluster, before)

        assert token() > last
        cluster.assert_same_state()
        status(cluster["n1"], f"raft.shared: version {version}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (V1_PREFIX + dump_value(["of a later release"]), "have no command"),
        (V1_PREFIX + dump_value(["version"]), "have no command"),
        (V1_PREFIX + dump_value(["above", 1]), "have no command"),
        (V1_PREFIX + b"bad", "have no command"),
        (V1_PREFIX, "have no command"),
        (V1_PREFIX + dump_value(["hit", "rate/limits", "k", 10**12, 1.0, 10**12]), "hits at once"),
    ],
)
def test_a_command_that_would_halt_servers_does_not_get_into_the_log(command, reason):
    """Servers of 8be7f14 forward whatever their clients send."""
    with cluster_of(SharedMachine, 2) as cluster:
        leader, (follower,) = cluster.leader(), cluster.followers()
        name = follower.id.encode()
        request = ForwardRequest(
            header_of(follower),
            ((b"call/%s/1" % name, b"harmless"), (b"call/%s/2" % name, command)),
        )

        answer = stranger(leader).forward(leader.id, leader.address, request, WAIT_TIMEOUT)

        assert (answer.first_index, answer.refused) == (0, (1,))
        with pytest.raises(NotAppliedError, match=reason):
            call(follower, command)


@pytest.mark.slow
def test_a_leader_that_lacks_the_application_does_not_stop_the_others():
    """RAFT_APP is missing on one host, so its node runs `raft.shared` alone."""
    machines = iter([SharedMachine(), ExactlyOnce(Plain()), ExactlyOnce(Plain())])
    with Cluster(3, make_fsm=lambda: next(machines)) as cluster:
        default, other, _ = cluster.members.values()
        if cluster.leader() is not default:
            hand_over(cluster, default)
        other.node.call(b"first", WAIT_TIMEOUT)
        wait_for(lambda: "RAFT_APP" in str(default.node.explain()))
        assert not default.node.is_ready()

        with pytest.raises(NotAppliedError):
            Shared(default.node, timeout=SHORT).counter("visits").add()

        other.node.call(b"second", WAIT_TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True])
def test_a_server_that_lacks_the_application_takes_no_snapshot_of_the_shared_parts(leads):
    machines = iter([SharedMachine(), SharedMachine(Plain()), SharedMachine(Plain())])
    with Cluster(3, make_fsm=lambda: next(machines)) as cluster:
        default, other, _ = cluster.members.values()
        if cluster.leader() is not (leader := default if leads else other):
            hand_over(cluster, leader)
        Shared(other.node, timeout=WAIT_TIMEOUT).counter("visits").add()
        other.node.call(b"sale", WAIT_TIMEOUT)

        wait_for(lambda: "its cluster has an application" in str(default.node.explain()))
        with pytest.raises(RaftError, match="RAFT_APP"):
            default.node.snapshot().result(WAIT_TIMEOUT)
