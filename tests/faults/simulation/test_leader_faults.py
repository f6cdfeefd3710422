"""Test that each compound fault puts the simulated cluster into its intended state."""

import pytest

from raft.consensus import sender_check
from raft.consensus.disk_loss.incarnations import Incarnations, IncarnationVerdict
from raft.consensus.lease_promise import LeasePromise
from raft.consensus.read_lease import ReadLease
from tests.faults.simulation.campaign.faults import DiskFaults, ServerFaults
from tests.faults.simulation.campaign.leader_faults import LeaderFaults
from tests.faults.simulation.campaign.membership_faults import MembershipFaults
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.scenario import TIMEOUT
from tests.faults.simulation.worlds import in_led_cluster, occurs


def successions(cluster):
    return LeaderFaults(cluster, Operations(cluster), ServerFaults(cluster))


def quick(config):
    """Set the timeouts that faults are made for."""
    config.heartbeat_timeout = config.election_timeout = TIMEOUT
    config.leader_lease_timeout = TIMEOUT * 0.75


def in_quick_cluster(story, count=3, seed=1):
    return in_led_cluster(story, count, seed=seed, commands=5, configure=quick)


def test_a_restore_in_vain_is_often_lost_with_its_leader():
    def story(cluster, leader):
        assert successions(cluster).restore_in_vain()
        cluster.network.heal()
        successor = cluster.wait_for(cluster.leader, 60, "a leader")
        successor.call(lambda node: node.barrier(5).result(10), 10)
        assert successor is not leader
        return successor.fsm.mark == b""

    assert occurs(lambda seed: in_quick_cluster(story, seed=seed), 3, within=30)


def test_a_leader_that_was_outdated_needs_a_snapshot_where_it_has_entries_of_its_own():
    def story(cluster, leader):
        conflicts = []

        def look():
            for meta, _ in leader.disk.content.snapshots.values():
                log = leader.disk.content.logs.get(meta.index)
                conflicts.append(log is not None and log.term != meta.term)

        assert successions(cluster).outdate_leader()
        leader.disk.on_snapshot = look
        cluster.scheduler.sleep(5.0)
        return any(conflicts)

    assert occurs(lambda seed: in_quick_cluster(story, seed=seed), 5, within=12)


def test_a_deluded_leader_leads_beside_another_one():
    def story(cluster, leader):
        others = [server for server in cluster.servers.values() if server is not leader]
        faults, seen = successions(cluster), []
        cluster.on_leader = lambda server: seen.append(server in others and leader.is_leader())
        assert faults.delude_leader()
        assert not cluster.network.links.lag
        return any(seen)

    assert occurs(lambda seed: in_quick_cluster(story, seed=seed), 5, within=12)


def _forget(*_):
    """Stand in for what keeps a promise, or makes a leader count on it no more."""


@pytest.mark.parametrize("is_right", [True, False])
@pytest.mark.parametrize(
    ("fault", "rule"),
    [("break_promises", (LeasePromise, "load")), ("succeed_unheard", (ReadLease, "give_up"))],
)
def test_another_leader_is_elected_during_a_lease_only_if_a_rule_is_broken(
    fault, rule, is_right, monkeypatch
):
    leases, make = {}, ReadLease.__init__

    def promising(config):
        quick(config)
        config.lease_reads = True

    def note(lease, core, peers):
        make(lease, core, peers)
        leases[core.local_id] = lease

    def story(cluster, leader):
        cluster.scheduler.sleep(1.0)
        faults, lease = successions(cluster), leases[leader.id]
        seen = [not lease.holds()]
        cluster.on_leader = lambda server: seen.append(server is not leader and lease.holds())
        assert getattr(faults, fault)()
        return any(seen)

    monkeypatch.setattr(ReadLease, "__init__", note)
    if not is_right:
        monkeypatch.setattr(*rule, _forget)

    def is_broken(seed):
        return in_led_cluster(story, 5, seed=seed, configure=promising)

    assert not any(map(is_broken, range(6))) if is_right else occurs(is_broken, 3, within=20)


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("is_right", [True, False])
def test_an_emptied_voter_helps_to_elect_somebody_only_if_it_counts(count, is_right, monkeypatch):
    def story(cluster, leader):
        cluster.scheduler.sleep(1.0)  # until everybody has notes on all others
        others = [server for server in cluster.servers.values() if server is not leader]
        with monkeypatch.context() as patch:
            if not is_right:
                patch.setattr(Incarnations, "verdict", lambda *_: IncarnationVerdict.KNOWN)
                cluster.invariants.check = _forget
            has_struck = successions(cluster).forget_what_counted()
            return has_struck and any(server.is_leader() for server in others) is not is_right

    assert occurs(lambda seed: in_quick_cluster(story, count, seed), 5, within=12)


def test_no_disk_is_emptied_while_strangers_may_take_its_server_for_theirs():
    def story(cluster, leader):
        cluster.scheduler.sleep(1.0)
        cluster.network.foreign_servers["stranger1"] = None
        return successions(cluster).forget_what_counted()

    assert in_quick_cluster(story) is False


@pytest.mark.parametrize("is_right", [True, False])
def test_a_voter_follows_a_newcomer_that_it_missed_only_if_its_patience_ends(is_right, monkeypatch):
    def story(cluster, leader):
        assert MembershipFaults(cluster, Operations(cluster), lambda: True).hand_over_to_newcomer()
        cluster.scheduler.sleep(2 * sender_check.LEADERLESS_TRUST_TIMEOUTS * TIMEOUT)
        leaders = {server.node.leader_with_id()[1] for server in cluster.servers.values()}
        return leaders == {"n4"}

    if not is_right:
        monkeypatch.setattr(sender_check, "is_trusted_sender", sender_check.is_known_voter)

    assert all(in_quick_cluster(story, seed=seed) for seed in range(8)) is is_right


def test_a_leader_that_lost_the_snapshot_that_is_needed_takes_another():
    def story(cluster, leader):
        assert successions(cluster).lose_needed_snapshots()
        snapshots = leader.disk.content.snapshots
        if snapshots:
            return False  # nobody needed them in time
        cluster.scheduler.sleep(5.0)
        ends = {server.node.applied_index() for server in cluster.servers.values()}
        return bool(snapshots) and len(ends) == 1

    assert occurs(lambda seed: in_quick_cluster(story, seed=seed), 5, within=12)


def test_nobody_restores_anything_in_vain_while_a_server_is_to_be_rebuilt():
    def story(cluster, leader):
        cluster.servers["n1"].disk.content.was_replaced = True
        return successions(cluster).restore_in_vain()

    assert in_quick_cluster(story) is False


@pytest.mark.parametrize("seed", range(3))
def test_corruption_from_a_power_cut_is_repaired_after_an_election(seed):
    def story(cluster, leader):
        faults = DiskFaults(cluster, lambda: True)
        disks = [server.disk for server in cluster.servers.values()]
        # Without the first entry, which has the members, a node does not start.
        cluster.wait_for(lambda: all(len(d.content.logs) > 3 for d in disks), 60, "the log")
        assert faults.spoil_in_power_cut()
        state = (
            [s.incarnation for s in cluster.live_servers()],
            [s.disk.is_damaged() for s in cluster.live_servers()],
        )
        assert cluster.leader() is None
        cluster.wait_for(cluster.leader, 60, "a leader")
        return *state, cluster.wait_for(
            lambda: not any(s.disk.is_damaged() for s in cluster.live_servers()), 60, "healing"
        )

    incarnations, damaged, is_healed = in_quick_cluster(story, seed=seed)

    assert set(incarnations) <= {2, 3}
    assert sum(damaged) == 1
    assert is_healed
