"""Test in virtual time that the leader's holds end, whatever else it is doing."""

import pytest

from raft import Config, Configuration, Raft, RaftState, Server, bootstrap_cluster
from raft.shared import Shared, SharedMachine
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.fsm import RecordingFSM
from raft.testing.simulation.runtime import SimRuntime
from raft.transport import InmemTransport
from tests.faults.simulation.worlds import first_task

pytestmark = pytest.mark.quick

NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def no_stalls(monkeypatch):
    monkeypatch.setattr("raft.testing.simulation.runtime._STALL_PROBABILITY", 0.0)


def start_nodes(scheduler):
    """Start a cluster with `raft.shared`, and return its nodes with the leader first."""
    members = Configuration([Server(name, name) for name in NAMES])
    runtimes = {name: SimRuntime(scheduler, name) for name in NAMES}
    transports = {name: InmemTransport(name, 2.0, runtimes[name]) for name in NAMES}
    nodes = []
    for name, runtime in runtimes.items():
        for other in NAMES:
            transports[name].connect(other, transports[other])
        config, store = Config(local_id=name), InmemStore(runtime=runtime)
        stores = (store, store, InmemSnapshotStore(runtime=runtime))
        bootstrap_cluster(config, *stores, members)
        machine = SharedMachine(RecordingFSM())
        nodes.append(Raft(config, machine, *stores, transports[name], runtime=runtime))
    scheduler.sleep(5)
    return sorted(nodes, key=lambda node: node.state() is not RaftState.LEADER)


@first_task(lambda scheduler: scheduler)
def test_a_loop_of_applies_on_the_leader_does_not_hold_back_another_host(scheduler):
    leader, busy, quiet = start_nodes(scheduler)
    users, function = SimRuntime(scheduler, "users"), Shared(quiet).durable(abs)
    function.start(0)
    busy.call(b"opens a session")
    for caller in [users.spawn("caller", lambda: busy.call(b"x")) for _ in range(8)]:
        caller.join()  # the leader now expects more commands from that host

    def import_rows():
        for _ in range(200):
            leader.apply(b"row").result()
            scheduler.sleep(0.005)

    users.spawn("import", import_rows)
    scheduler.sleep(0.002)
    began = scheduler.now
    function.start(1)

    assert scheduler.now - began < 0.03
