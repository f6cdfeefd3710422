"""Test disk-loss detection: a voter loses its disk and restarts empty with the same id."""

import queue
from itertools import permutations

import pytest

from raft import InmemSink, Observation, Observer, RaftState, VoterReplacedObservation
from raft.consensus import append_entries
from raft.consensus.disk_loss.commit_history import CommitHistory
from raft.engine.diagnostics.explain import is_ready
from raft.errors import RemoteError
from raft.logs import flush
from raft.testing.cluster import SCALE, Cluster
from tests.integration.cluster.helpers import (
    HEARTBEAT,
    WAIT_TIMEOUT,
    apply_count,
    setting,
    stays_so,
)
from tests.integration.cluster.wiping import has_vote, wipe

pytestmark = pytest.mark.slow


def test_an_acknowledged_write_is_not_lost_by_a_voter_that_forgot_it() -> None:
    """Five reports of 2026: a volume is lost, the pod restarts empty, and the third server wins."""
    with Cluster(3) as cluster:
        leader = cluster.leader()
        forgetful, behind = cluster.followers()
        apply_count(leader, 3)
        cluster.assert_same_state()
        cluster.disconnect(behind)
        leader.node.apply(b"acknowledged").result(WAIT_TIMEOUT)
        cluster.stop(leader)
        cluster.stop(forgetful)
        wipe(cluster, forgetful)

        cluster.restart(forgetful)
        cluster.heal()

        stays_so(
            cluster,
            "nobody leads",
            10 * HEARTBEAT,
            lambda: not forgetful.is_leader() and not behind.is_leader(),
        )
        cluster.restart(leader)
        cluster.leader().node.apply(b"after").result(WAIT_TIMEOUT)
        assert b"acknowledged" in cluster.assert_same_state()


@pytest.mark.real_time
def test_a_leader_does_not_commit_or_read_by_a_voter_that_forgot(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(append_entries, "wants_vote", lambda _: False)  # as up to 0.3.0
    sink = InmemSink()

    with Cluster(3, configure=setting(metrics=sink)) as cluster:
        leader = cluster.leader()
        forgetful, other = cluster.followers()
        apply_count(leader, 3)
        cluster.stop(forgetful)
        wipe(cluster, forgetful)
        seen: queue.Queue[Observation] = queue.Queue()
        leader.node.register_observer(
            Observer(seen, filter=lambda o: isinstance(o.data, VoterReplacedObservation))
        )
        cluster.restart(forgetful)
        assert seen.get(timeout=WAIT_TIMEOUT).data.server_id == forgetful.id
        assert leader.node.stats()["replaced_voters"] == forgetful.id
        flush(WAIT_TIMEOUT)
        assert "voter's data directory was replaced" in caplog.text
        assert any(("raft.voter.replaced", ()) in each.counters for each in sink.intervals())
        apply_count(leader, 1, b"by-two")

        cluster.stop(other)

        cluster.wait_for(lambda: leader.node.state() is not RaftState.LEADER)
        cluster.restart(other)
        apply_count(cluster.leader(), 1, b"again")


def test_a_voter_that_forgot_gets_the_log_and_counts_once_it_was_removed_and_added() -> None:
    with Cluster(3) as cluster:
        leader = cluster.leader()
        forgetful, other = cluster.followers()
        apply_count(leader, 3)
        cluster.stop(forgetful)
        wipe(cluster, forgetful)
        cluster.restart(forgetful)
        cluster.assert_same_state()
        leader = cluster.leader()

        leader.node.remove_server(forgetful.id).result(WAIT_TIMEOUT)
        leader.node.add_voter(
            forgetful.id, forgetful.address, timeout=WAIT_TIMEOUT, catch_up=True
        ).result(WAIT_TIMEOUT)

        assert leader.node.stats()["replaced_voters"] == ""
        cluster.stop(other)
        apply_count(cluster.leader(), 1, b"by-both")


def test_of_two_servers_either_may_come_back_empty() -> None:
    with Cluster(
        2, configure=setting(heartbeat_timeout=0.2 * SCALE, election_timeout=0.2 * SCALE)
    ) as cluster:
        leader = cluster.leader()
        apply_count(leader, 3)
        forgetful = cluster.followers()[0]
        cluster.stop(forgetful)
        wipe(cluster, forgetful)

        cluster.restart(forgetful)

        apply_count(cluster.leader(), 1, b"after")
        assert len(cluster.assert_same_state()) == 4


def test_a_leader_that_forgot_is_known_to_a_server_that_was_added_while_it_led() -> None:
    """That server has heard nobody else, and would win by the vote of the one that comes back."""
    with Cluster(2) as cluster:
        leader = cluster.leader()
        other = cluster.followers()[0]
        late = cluster.add()
        leader.node.add_voter(late.id, late.address, timeout=WAIT_TIMEOUT, catch_up=True).result(
            WAIT_TIMEOUT
        )
        cluster.disconnect(late)
        leader.node.apply(b"acknowledged").result(WAIT_TIMEOUT)
        cluster.stop(other)
        cluster.stop(leader)
        wipe(cluster, leader)

        cluster.restart(leader)
        cluster.heal()

        stays_so(
            cluster,
            "nobody leads",
            10 * HEARTBEAT,
            lambda: not leader.is_leader() and not late.is_leader(),
        )
        cluster.restart(other)
        assert cluster.leader() is other
        assert b"acknowledged" in cluster.assert_same_state()


def restart_on(cluster, member, disk=None):
    """Restart a member on an empty or a former disk, and return the one that it had."""
    former = member.logs, member.stable, member.snapshots
    cluster.stop(member)
    wipe(cluster, member)
    if disk:
        member.logs, member.stable, member.snapshots = disk
    cluster.restart(member)
    return former


def settled(cluster):
    apply_count(cluster.leader(), 3)
    cluster.assert_same_state()
    others = len(cluster.members) - 1
    cluster.wait_for(
        lambda: all(
            len(m.node._core.incarnations.records) == others for m in cluster.members.values()
        )
    )
    return cluster.leader(), *cluster.followers()


@pytest.mark.parametrize("size", [3, 5])
def test_all_disks_can_be_replaced_in_turn_by_waiting_for_readiness(size):
    with Cluster(size) as cluster:
        for member in reversed(settled(cluster)):
            restart_on(cluster, member)
            cluster.wait_for(member.node.is_ready)
            apply_count(cluster.leader(), 1, member.id.encode())

        assert len(cluster.assert_same_state()) == 3 + size
        assert all(has_vote(cluster.leader(), each) for each in cluster.members.values())


@pytest.mark.parametrize("is_added", [False, True])
def test_another_leader_finishes_a_readmission(is_added):
    with Cluster(5) as cluster:
        leader, wiped, *others = settled(cluster)
        readmissions = leader.node._core.leadership.changes._readmissions
        choose = readmissions.next_change
        readmissions.next_change = lambda: (
            None if is_added or wiped.id in readmissions.demoted else choose()
        )
        leader.node._core.leadership.changes.on_peer_reached_index = lambda *_: None
        restart_on(cluster, wiped)
        if is_added:
            leader.node.add_voter(wiped.id, wiped.address)
        cluster.wait_for(
            lambda: not any(has_vote(each, wiped) for each in cluster.members.values())
        )
        assert not wiped.node.is_ready()

        cluster.stop(leader)
        for each in others:
            cluster.stop(each)
            cluster.restart(each)

        cluster.wait_for(wiped.node.is_ready)
        assert has_vote(cluster.leader(), wiped)


def test_a_readmission_ends_although_the_demoted_server_has_led():
    """It may lead until its demotion commits (thesis 4.2.2), and its disk is known from then on."""
    with Cluster(5, configure=setting(heartbeat_timeout=0.5, election_timeout=0.5)) as cluster:
        leader, wiped, *others = settled(cluster)
        leader.node._core.leadership.changes._commitment._recalculate = lambda *_: None
        demotion = leader.node.last_index() + 1
        restart_on(cluster, wiped)
        cluster.wait_for(lambda: all(m.node.last_index() >= demotion for m in (wiped, *others)))
        cluster.disconnect(leader)
        for source, target in permutations(others, 2):
            cluster.cut(source, target)

        cluster.wait_for(lambda: not wiped.node.leader_ch().empty())
        cluster.wait_for(lambda: wiped.node.commit_index() > demotion)
        cluster.stop(leader)
        cluster.heal()

        cluster.wait_for(wiped.node.is_ready)
        assert has_vote(cluster.leader(), wiped)


def test_two_disks_with_one_id_are_each_readmitted_once():
    with Cluster(3, configure=setting(heartbeat_timeout=0.5, election_timeout=0.5)) as cluster:
        leader, member, _ = settled(cluster)
        disk = None
        for text in (b"unmounted", b"mounted"):
            disk = restart_on(cluster, member, disk)
            cluster.wait_for(member.node.is_ready)
            apply_count(leader, 1, text)

        restart_on(cluster, member, disk)

        stays_so(cluster, "it is not ready", 2.0, lambda: not member.node.is_ready())
        assert len(cluster.assert_same_state()) == 5


def test_a_server_with_lost_writes_waits_for_a_person(monkeypatch):
    files = ["lost/4-9"]
    monkeypatch.setattr(CommitHistory, "saved_files", lambda _: files)
    with Cluster(3) as cluster:
        _, member, _ = settled(cluster)
        restart_on(cluster, member)
        cluster.assert_same_state()

        stays_so(cluster, "it is not ready", 10 * HEARTBEAT, lambda: not member.node.is_ready())
        assert "its vote does not count" in " ".join(member.node.explain())
        files.clear()
        cluster.wait_for(member.node.is_ready)


def test_a_demoted_server_that_is_wiped_is_ready_and_gets_no_vote():
    with Cluster(4) as cluster:
        leader, member, *_ = settled(cluster)
        leader.node.demote_voter(member.id).result(WAIT_TIMEOUT)

        restart_on(cluster, member)

        cluster.wait_for(member.node.is_ready)
        stays_so(cluster, "it has no vote", 10 * HEARTBEAT, lambda: not has_vote(leader, member))


def test_a_snapshot_does_not_make_a_wiped_voter_ready(monkeypatch):
    """Only the request after the snapshot tells the server that its vote does not count."""
    learn, readiness = append_entries._learn_from_leader, []

    def await_restore(core, request):
        if core.local_id == wiped.id and not readiness:
            if not core.state.applied_index or core.fsm.restores.failure:
                raise RemoteError("the request was lost")
            readiness.append(is_ready(core))
        learn(core, request)

    with Cluster(3, configure=setting(trailing_logs=0)) as cluster:
        leader, wiped, _ = settled(cluster)
        cluster.stop(wiped)
        wipe(cluster, wiped)
        apply_count(leader, 3, b"missed")
        # Until the leader has noticed the stop, it keeps the entries, and would send no snapshot.
        cluster.wait_for(lambda: len(leader.node._core.leadership.peers.indexes()) == 1)
        leader.node.snapshot().result(WAIT_TIMEOUT)
        monkeypatch.setattr(append_entries, "_learn_from_leader", await_restore)

        cluster.restart(wiped)

        cluster.wait_for(lambda: readiness and wiped.node.is_ready())
        assert readiness == [False]


def begin_readmission(cluster, leader, wiped):
    """Wipe a voter, and pause after its demotion. Return a function that permits the promotion."""
    readmissions = leader.node._core.leadership.changes._readmissions
    choose = readmissions.next_change
    readmissions.next_change = lambda: choose() if has_vote(leader, wiped) else None
    restart_on(cluster, wiped)
    cluster.wait_for(lambda: not has_vote(leader, wiped))
    return lambda: delattr(readmissions, "next_change")


def test_a_server_is_not_ready_when_the_record_of_its_disk_overtakes_its_promotion(monkeypatch):
    store_entries, readiness = append_entries._store_entries, []

    def await_record(core, logs, commit):
        if logs and not core.membership.latest.has_vote(core.local_id):
            if core.incarnations.proof.offered is None:
                raise RemoteError("the promotion was corrupted in transit")
            readiness.append(is_ready(core))
        store_entries(core, logs, commit)

    with Cluster(3) as cluster:
        leader, wiped, _ = settled(cluster)
        permit_promotion = begin_readmission(cluster, leader, wiped)
        apply_count(leader, 1, b"after the demotion")
        cluster.assert_same_state()
        wiped.node.snapshot().result(WAIT_TIMEOUT)  # which hides the mark on the demotion's entry
        cluster.stop(wiped)
        cluster.restart(wiped)
        monkeypatch.setattr(append_entries, "_store_entries", await_record)

        permit_promotion()

        cluster.wait_for(lambda: has_vote(wiped, wiped) and wiped.node.is_ready())
        assert set(readiness) == {False}


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_readmission_outlasts_snapshots_and_restarts_unless_a_person_demotes(is_cancelled):
    with Cluster(3) as cluster:
        leader, wiped, other = settled(cluster)
        begin_readmission(cluster, leader, wiped)
        if is_cancelled:
            leader.node.demote_voter(wiped.id).result(WAIT_TIMEOUT)
        apply_count(leader, 1, b"after the demotion")
        cluster.assert_same_state()
        for each in (wiped, other, leader):
            each.node.snapshot().result(WAIT_TIMEOUT)
            cluster.stop(each)

        for each in (wiped, other, leader):
            cluster.restart(each)

        apply_count(cluster.leader(), 1, b"after the restart")
        cluster.assert_same_state()
        cluster.wait_for(wiped.node.is_ready)
        stays_so(
            cluster, "its role", 10 * HEARTBEAT, lambda: has_vote(wiped, wiped) != is_cancelled
        )
