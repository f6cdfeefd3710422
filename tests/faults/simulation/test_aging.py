"""Test that an old cluster keeps no more than a young one."""

import pytest

from benchmarks.fleet.simulated import Fleet, Total
from raft.sessions import ExactlyOnce
from tests.faults.simulation.aging import AgingCluster

EVENTS = 3  # of each kind in the young cluster

# What grows only up to a limit gets one that the young cluster reaches.
SMALL_LIMITS = {
    "raft.consensus.disk_loss.commit_history.MAX_TERM_RANGES": 4,
    "raft.consensus.disk_loss.incarnations._EPOCHS_KEPT": 4,
    "raft.engine.determinism.result_record.WINDOW": 64,
    "raft.engine.releases.code_record._KEPT_RELEASES": 2,
    "raft.consensus.configurations._MAX_REMOVED_ADDRESSES": 4,
    "raft.engine.releases.kept_states._KEPT_SWITCHES": 1,
    "raft.consensus.state._MAX_HISTORY_EVENTS": 4,
}


def grown(young, old, slack):
    return {key: (young[key], count) for key, count in old.items() if count > young[key] + slack}


@pytest.mark.full
@pytest.mark.timeout(900)
def test_nothing_grows_with_ten_times_as_many_events(tmp_path, monkeypatch):
    def story(cluster):
        cluster.age(EVENTS)
        young = cluster.measure()
        cluster.age(10 * EVENTS)
        old = cluster.measure()
        assert len(cluster.hosts_with_receipts) > 10 * EVENTS
        for name in list(cluster.nodes):
            cluster.stop(name)
        return young, old

    for name, limit in SMALL_LIMITS.items():
        monkeypatch.setattr(name, limit)

    (young_items, young_bytes), (old_items, old_bytes) = AgingCluster(tmp_path).run(story)

    # A leak costs an item, or several bytes, for each of at least `9 * EVENTS` further events.
    leaks = grown(young_items, old_items, 4 * EVENTS) | grown(young_bytes, old_bytes, 30 * EVENTS)
    assert not leaks, f"these have grown: {leaks}"
    assert {"metrics", "files", "Membership._voting_since"} <= old_items.keys()
    assert {"folder: snapshots"} <= old_bytes.keys()


def test_an_operation_id_lasts_for_its_lifetime_in_a_quiet_cluster():
    def story(fleet):
        def call_after(seconds):
            fleet.scheduler.sleep(seconds)
            return fleet.on(fleet.followers[0], lambda node: node.call(b"x", operation_id="daily"))

        results = [call_after(seconds) for seconds in (0, 290, 20, 400)]
        fleet.scheduler.sleep(400)
        last_index = fleet.nodes["n1"].last_index()
        fleet.scheduler.sleep(200)
        return results, fleet.nodes["n1"].last_index() - last_index

    slow_timers = dict.fromkeys(
        ["heartbeat_timeout", "election_timeout", "leader_lease_timeout"], 3
    )
    fleet = Fleet(lambda: ExactlyOnce(Total(), lifetime=300), **slow_timers)

    results, entries_without_ids = fleet.run(story)

    assert results == [2, 2, 3, 4]
    assert entries_without_ids == 0
