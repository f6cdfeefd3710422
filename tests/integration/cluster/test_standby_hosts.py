"""Test replication, readmission and restarts while servers stand by for another release."""

import pytest

from raft.consensus.storage import size_index
from raft.engine.releases.labels import RELEASE_KEY
from raft.errors import NotAppliedError
from raft.persistent import PersistentFSM
from raft.snapshots import FileSnapshotStore
from raft.testing.cluster import wait_for
from raft.transport.inmem import InmemTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.integration.cluster.releases import Journal, findings, running, state_of, unwrapped
from tests.integration.cluster.wiping import has_vote, wipe

pytestmark = pytest.mark.slow


def test_a_leader_that_stands_by_readmits_the_only_host_of_the_open_release():
    with running() as site:
        cluster, (first, second, replaced) = site.cluster, site
        wait_for(lambda: all(len(m.node._core.incarnations.records) == 2 for m in site))
        site.crash(*site)
        site.deploy(first, "b")
        site.deploy(second, "b")
        with pytest.raises(NotAppliedError, match="stands by"):
            cluster.leader().node.remove_server(replaced.id).result(WAIT_TIMEOUT)

        wipe(cluster, replaced)
        site.deploy(replaced, "a")

        site.await_states("active", "active", "standby")
        assert site.write() == "b"
        assert has_vote(first, replaced)


def test_a_host_that_only_lacks_a_snapshot_does_not_blame_its_release(monkeypatch):
    def refuse(*_, **__):
        raise ConnectionError("the request is lost")

    with running() as site:
        *others, late = site
        site.roll_out("b", others)
        site.await_states("active", "active", "standby")
        wait_for(lambda: "release a, and the cluster does not" in findings(late))
        site.crash(late)
        site.roll_out("c", others)
        site.await_states("active", "active")

        with monkeypatch.context() as patch:
            patch.setattr(InmemTransport, "install_snapshot", refuse)
            patch.setattr(InmemTransport, "read_index", refuse)  # or the leader gives the reason
            site.deploy(late, "c")
            wait_for(lambda: "release c, as the leader does" in findings(late))

        site.await_states("active", "active", "active")


def test_a_host_that_stands_by_limits_the_size_of_its_log(monkeypatch):
    monkeypatch.setattr(size_index, "MIB", 1000)
    with running(trailing_logs=1000) as site:
        standby = site.cluster.followers()[0]
        site.roll_out("b", [standby])
        leader = site.cluster.leader()
        for _ in range(60):
            site.acknowledged.append(leader.node.call(b"x" * 1000, WAIT_TIMEOUT))
        wait_for(lambda: standby.node.last_index() == leader.node.last_index())

        leader.node.snapshot().result(WAIT_TIMEOUT)

        wait_for(lambda: standby.logs.last_index() - standby.logs.first_index() < 35)


def test_a_leader_replaces_the_unreadable_snapshot_that_a_standby_host_needs(tmp_path):
    with running(trailing_logs=1000, snapshot_interval=3600) as site:
        cluster, (*others, late) = site.cluster, site
        site.crash(*site)
        for member in others:
            member.snapshots = FileSnapshotStore(tmp_path / member.id, retain=5)
            site.deploy(member, "a")
        site.write()
        for member in others:
            member.node.snapshot().result(WAIT_TIMEOUT)
        older = set(tmp_path.glob("*/snapshots/*/state.bin"))
        for member in others:
            site.deploy(member, "b")
        site.await_states("active", "active")
        site.write()
        for state in set(tmp_path.glob("*/snapshots/*/state.bin")) - older:
            state.write_bytes(bytes(state.stat().st_size))

        site.deploy(late, "b")

        cluster.wait_for(lambda: state_of(late) == "active")


def test_sealed_state_on_disk_is_restored_by_the_release_that_takes_it_over():
    """A release that was never opened may have converted the files, and dropped data."""
    disk = {"rows": [], "position": None}

    class OnDisk(Journal, PersistentFSM):
        def load_position(self):
            self.rows = disk["rows"]
            return disk["position"]

        def store_position(self, position):
            disk.update(rows=self.rows, position=position)

    with running(1, wrap=unwrapped, kind=OnDisk) as site:
        (member,) = site
        site.cluster.stop(member)
        disk["rows"] = []

        site.deploy(member, "a", kind=OnDisk)

        assert member.node.query(b"", WAIT_TIMEOUT) == site.acknowledged


def test_a_leader_that_never_had_a_name_sends_its_snapshot_to_a_host_that_stands_by():
    """The log may still have the entries of a release, long after the cluster has left releases."""
    with running(1, trailing_logs=1000) as site:
        cluster, (first,) = site.cluster, site
        site.roll_out("", code="a")
        first.node.snapshot().result(WAIT_TIMEOUT)
        cluster.stop(first)
        first.stable.set(RELEASE_KEY, b"")  # as on a server that has joined since
        site.deploy(first, "", code="a")
        newcomer = cluster.add()
        site.deploy(newcomer, "", code="a")

        cluster.leader().node.add_nonvoter(newcomer.id, newcomer.address).result(WAIT_TIMEOUT)

        wait_for(lambda: newcomer.node.applied_index() == first.node.last_index())
        assert site.write(newcomer) == "a"


def test_a_host_that_lacks_sessions_says_so_although_its_snapshot_has_a_label():
    with running() as site:
        member = site.cluster.followers()[0]
        member.make_fsm = lambda: Journal("a")

        site.cluster.restart(member)

        wait_for(lambda: "wrong state machine" in " ".join(member.node.explain()))
        site.roll_out("a", [member])
