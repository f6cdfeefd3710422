"""Test the model of slow hosts: stalls, slow starts, and what a peer can see of them."""

import io

import pytest

from raft.errors import PeerUnreachableError, RPCTimeoutError
from raft.testing.simulation.cluster import Durations, SimCluster
from raft.testing.simulation.machine import pack_state
from raft.testing.simulation.runtime import SimRuntime
from raft.types import Configuration, SnapshotMeta
from tests.faults.simulation.combined.dialing import DialingTransport
from tests.faults.simulation.worlds import first_task, in_quick_cluster, quick

pytestmark = pytest.mark.quick


def start_slowly(server):
    server.crash()
    server.durations = Durations(start=10)
    SimRuntime(server.cluster.scheduler, "operator").spawn("start", server.start)


@pytest.mark.parametrize(
    ("fault", "error", "seconds", "is_listening"),
    [
        (lambda server: server.crash(), PeerUnreachableError, 0, False),
        (lambda server: server.cluster.cut_off([server]), PeerUnreachableError, 2, False),
        (lambda server: server.process.pause(), RPCTimeoutError, 2, True),
        (start_slowly, RPCTimeoutError, 2, True),
    ],
    ids=["down", "no route", "paused", "starting"],
)
@first_task(lambda scheduler: SimCluster(scheduler, quick))
def test_a_dial_tells_a_busy_peer_from_an_absent_one(cluster, fault, error, seconds, is_listening):
    cluster.make_transport = DialingTransport
    caller, peer = cluster.add(), cluster.add()
    cluster.revive()
    fault(peer)
    transport, began = cluster.network.host(caller.address), cluster.scheduler.now

    with pytest.raises(error):
        transport.check_peer(peer.id, peer.address, 2)

    assert round(cluster.scheduler.now - began) == seconds
    assert transport._is_listening(peer.id) is is_listening


def test_a_stall_in_a_snapshot_stops_the_heartbeats():
    def story(cluster, leader):
        leader.durations = Durations(snapshot=20)
        leader.call(lambda node: node.snapshot().result(), 10)
        return cluster.leader() not in (leader, None)

    assert in_quick_cluster(story)


@pytest.mark.parametrize("seed", range(6))
@first_task(lambda scheduler: SimCluster(scheduler, lambda _: None))
def test_a_backup_is_restored_although_its_leader_stalls_twice_in_a_row(cluster, seed):
    cluster.make_transport = DialingTransport
    cluster.bootstrap([cluster.add() for _ in range(6)])
    cluster.revive()
    leader = cluster.wait_for(cluster.leader, 60, "a leader")
    leader.call(lambda node: node.apply(b"replaced").result(), 10)
    leader.durations = Durations(snapshot=1, restore=3)
    data = pack_state(b"backup", [])
    meta = SnapshotMeta("backup", 1, 1, Configuration(), 0, len(data))

    assert leader.call(lambda node: node.restore(meta, io.BytesIO(data)), 60) == (True, None)


@pytest.mark.parametrize(("resumed_after", "expected"), [(1, 3), (5, 5)])
@first_task(lambda scheduler: scheduler)
def test_a_process_runs_once_both_its_stall_and_its_pause_are_over(
    scheduler, resumed_after, expected
):
    process, began = SimRuntime(scheduler, "host"), scheduler.now
    scheduler.call_later(0.5, process.pause)
    scheduler.call_later(resumed_after, process.resume)

    process.spawn("restore", lambda: process.stall(3)).join()

    assert round(scheduler.now - began) == expected
