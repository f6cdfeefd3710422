"""Test the differences from hashicorp/raft (see docs/design-rules.md) on live clusters."""

import time
from pathlib import Path

import pytest

from raft import (
    CantBootstrapError,
    ClusterMismatchError,
    Configuration,
    Log,
    LogType,
    Raft,
    Server,
    bootstrap_cluster,
)
from raft.consensus.state import HardState
from raft.messages import AppendEntriesRequest
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import SCALE, Cluster, fast_config
from raft.testing.fsm import RecordingFSM
from raft.transport import InmemTransport, TCPTransport
from tests.integration.cluster.helpers import (
    WAIT_TIMEOUT,
    apply_count,
    leave_behind_snapshot,
    setting,
)


def tcp_node(server_id: str, store: InmemStore) -> tuple[Raft, TCPTransport]:
    transport = TCPTransport("127.0.0.1:0", timeout=2.0)
    snapshots = InmemSnapshotStore()
    return (
        Raft(fast_config(server_id), RecordingFSM(), store, store, snapshots, transport),
        transport,
    )


@pytest.mark.real_time
def test_a_node_of_another_cluster_gets_nothing_from_this_one() -> None:
    """Covers cluster id check: old data under a known id and address is not mixed in."""
    first, transport_of_first = tcp_node("n1", InmemStore())
    other, transport_of_other = tcp_node("n2", InmemStore())
    try:
        for node, transport in ((first, transport_of_first), (other, transport_of_other)):
            own = Server(node._config.local_id, transport.local_addr())
            node.bootstrap_cluster(Configuration([own])).result(WAIT_TIMEOUT)
            node.wait_for_leader(WAIT_TIMEOUT)
            node.apply(b"of its own").result(WAIT_TIMEOUT)
        last, term = other.last_index(), other.current_term()

        future = first.add_voter("n2", transport_of_other.local_addr())

        assert "n2 was not added" in str(future.error(WAIT_TIMEOUT))
        assert (other.last_index(), other.current_term()) == (last, term)
        header = first._core.header
        with pytest.raises(ClusterMismatchError):
            transport_of_first.append_entries(
                "n2", transport_of_other.local_addr(), AppendEntriesRequest(header, 99)
            )
    finally:
        for node in (first, other):
            node.shutdown().result(WAIT_TIMEOUT)


def test_a_member_with_a_spoiled_entry_gets_it_again_and_is_whole() -> None:
    """Covers entry checksums: it neither votes nor leads until its log is as long as it was."""
    with Cluster(3) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        apply_count(leader, 10)
        cluster.assert_same_state()
        cluster.stop(follower)
        store = follower.logs
        store.store_log(store.get_log(5)._replace(data=b"spoiled"))

        cluster.restart(follower)

        assert len(cluster.assert_same_state()) == 10
        assert store.get_log(5).is_intact()
        assert follower.node._core.corruption.is_intact()


@pytest.mark.slow
@pytest.mark.real_time
def test_a_voter_that_was_led_astray_stops_nobody() -> None:
    """Covers conflict truncation: its own looks newer than the others, so it is elected."""
    with Cluster(3) as cluster:
        leader, (other, astray) = cluster.leader(), cluster.followers()
        apply_count(leader, 5)
        cluster.wait_for_commands(5)
        cluster.stop(astray)
        term = astray.node.current_term() + 1
        HardState(term).save(astray.stable)
        last = astray.logs.last_index()
        false = [Log(last + n, term, LogType.COMMAND, b"false").sealed() for n in range(20)]
        InmemStore.store_logs(astray.logs, false)

        cluster.disconnect(leader)
        cluster.restart(astray)
        cluster.wait_for(lambda: other.node.stats()["replaced_voters"] == astray.id)
        cluster.wait_for(lambda: not leader.is_leader())  # a stall postpones its stepping down
        cluster.heal()

        cluster.wait_for(lambda: leader.is_leader() or other.is_leader())
        apply_count(leader if leader.is_leader() else other, 5)
        for member in (leader, other):
            cluster.wait_for(lambda fsm=member.fsm: len(fsm.logs()) == 10)
            assert b"false" not in member.fsm.commands()
        found = cluster.invariants.violations  # an honest leader has all that was committed
        assert found
        assert all("leader completeness" in text for text in found)
        found.clear()


@pytest.mark.slow
def test_a_limited_rate_slows_a_snapshot_and_nothing_else() -> None:
    """Covers large messages."""

    with Cluster(3, configure=setting(trailing_logs=0, snapshot_send_rate=200_000)) as cluster:
        leader, away = cluster.leader(), cluster.followers()[0]
        leave_behind_snapshot(cluster, away, [b"x" * 100_000] * 2)

        cluster.heal()
        began = time.monotonic()
        apply_count(leader, 20)
        written = time.monotonic() - began
        cluster.wait_for(lambda: away.fsm.restores == 1)

        assert time.monotonic() - began > 0.6
        assert written < 0.6 * SCALE
        assert len(cluster.assert_same_state()) == 22


@pytest.mark.real_time
def test_offline_bootstrap_needs_blank_stores(tmp_path: Path) -> None:
    store, snapshots = InmemStore(), InmemSnapshotStore()
    configuration = Configuration([Server("n1", "n1:1")])
    bootstrap_cluster(fast_config("n1"), store, store, snapshots, configuration)

    bootstrap_cluster(fast_config("n1"), store, store, snapshots, configuration)  # done already
    other = Configuration([Server("n1", "n1:2")])
    with pytest.raises(CantBootstrapError, match=r"not empty, they hold .*n1:1"):
        bootstrap_cluster(fast_config("n1"), store, store, snapshots, other)
    with pytest.raises(CantBootstrapError, match="not empty"):
        bootstrap_cluster(fast_config("n1"), store, store, snapshots, configuration, "another")

    fsm = RecordingFSM()
    with Raft(fast_config("n1"), fsm, store, store, snapshots, InmemTransport("n1:1")) as node:
        assert node.wait_for_leader(WAIT_TIMEOUT) == ("n1:1", "n1")
        assert node.apply(b"x").result(WAIT_TIMEOUT) == 1
