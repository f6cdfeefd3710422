"""Test leadership transfer on live nodes (scenario area XFR)."""

import threading
from dataclasses import replace

import pytest

from raft import (
    InvalidConfigError,
    LeadershipLostError,
    LeadershipTransferInProgressError,
    Log,
    NotLeaderError,
)
from raft.metrics import InmemSink
from raft.testing.cluster import SCALE, Cluster, Member
from tests.integration.cluster.helpers import (
    HEARTBEAT,
    WAIT_TIMEOUT,
    apply_count,
    hand_over,
    leave_behind_snapshot,
    setting,
)
from tests.support.spies import record_calls


def transfer(cluster: Cluster, target: Member) -> None:
    leader = cluster.leader()
    leader.node.leadership_transfer_to_server(target.id, target.address).result(WAIT_TIMEOUT)


def test_another_voter_takes_over() -> None:
    """XFR-07, ETC-80, ETC-81: and gives it back; a fresh lease does not stand in the way."""
    with Cluster(3) as cluster:
        first = cluster.leader()
        cluster.followers()

        hand_over(cluster)
        second = cluster.leader()
        assert second is not first
        cluster.followers()
        hand_over(cluster, first)

        assert cluster.leader() is first


@pytest.mark.slow
@pytest.mark.real_time
def test_a_writer_sees_only_errors_that_tell_it_to_try_again() -> None:
    """XFR-09, XFR-10: while one of seven takes over that was named."""
    expected = (NotLeaderError, LeadershipTransferInProgressError, LeadershipLostError)
    with Cluster(7) as cluster:
        cluster.leader()
        target = cluster.followers()[0]
        stop, errors, written = threading.Event(), [], []

        def write() -> None:
            while not stop.is_set():
                node = cluster.leader().node
                error = node.apply(b"%d" % len(written)).error(WAIT_TIMEOUT)
                if error is None:
                    written.append(error)
                else:
                    errors.append(error)

        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        try:
            cluster.wait_for(lambda: len(written) > 20, what="the writer")
            hand_over(cluster, target)
            before = len(written)
            cluster.wait_for(lambda: len(written) > before + 20, what="writes after it")
        finally:
            stop.set()
            writer.join()

        assert cluster.leader() is target
        assert [error for error in errors if not isinstance(error, expected)] == []


def test_a_target_that_needs_a_snapshot_gets_it_first() -> None:
    """Covers ETC-83 of tests/scenarios.md."""

    with Cluster(3, configure=setting(trailing_logs=5, election_timeout=20 * HEARTBEAT)) as cluster:
        target = cluster.followers()[0]
        leave_behind_snapshot(cluster, target, [b"x"] * 50)
        cluster.heal()

        transfer(cluster, target)

        assert cluster.leader() is target
        # It may lead before its state machine has taken the snapshot over.
        cluster.wait_for(lambda: target.fsm.restores > 0, what="the snapshot")


# ---- other calls of the leader ----


def test_extensions_travel_with_a_command() -> None:
    with Cluster(3) as cluster:
        leader = cluster.leader()

        leader.node.apply_log(Log(7, 7, data=b"x", extensions=b"more")).result(WAIT_TIMEOUT)

        cluster.wait_for_commands(1)
        for member in cluster.running():
            (log,) = member.fsm.logs()
            assert (log.data, log.extensions) == (b"x", b"more")


# ---- settings of a running node ----


def test_settings_can_be_reloaded() -> None:
    """CFG-01, CFG-02: wrong ones change nothing."""
    with Cluster(1, configure=setting(leader_lease_timeout=0.04)) as cluster:
        node = cluster.leader().node
        now = node.reloadable_config()
        assert (now.trailing_logs, now.snapshot_interval, now.snapshot_threshold) == (
            10240,
            120.0,
            8192,
        )

        wanted = replace(
            now,
            trailing_logs=12345,
            snapshot_interval=234.0,
            snapshot_threshold=6789,
            heartbeat_timeout=0.045,
            election_timeout=0.046,
        )
        node.reload_config(wanted)

        assert node.reloadable_config() == wanted
        for wrong in ("snapshot_interval", "heartbeat_timeout", "election_timeout"):
            with pytest.raises(InvalidConfigError):
                node.reload_config(replace(wanted, trailing_logs=1, **{wrong: 0.0}))
        assert node.reloadable_config() == wanted


def test_a_shorter_snapshot_interval_counts_at_once() -> None:
    with Cluster(1, configure=lambda c: setattr(c, "snapshot_threshold", 5)) as cluster:
        leader = cluster.leader()
        apply_count(leader, 20)

        node = leader.node
        node.reload_config(replace(node.reloadable_config(), snapshot_interval=0.01))

        cluster.wait_for(lambda: leader.snapshots.list(), what="a snapshot")


def test_the_leader_keeps_its_followers_with_a_shorter_heartbeat_timeout() -> None:
    """The leader beats faster at once."""

    with Cluster(
        1, configure=setting(heartbeat_timeout=5.0 * SCALE, election_timeout=5.0 * SCALE)
    ) as cluster:
        leader = cluster.leader(30)
        followers = [cluster.add(), cluster.add()]
        for follower in followers:
            leader.node.add_voter(follower.id, follower.address).result(WAIT_TIMEOUT)
        term = leader.node.current_term()

        for member in (leader, *followers):
            faster = replace(
                member.node.reloadable_config(),
                heartbeat_timeout=0.3 * SCALE,
                election_timeout=0.3 * SCALE,
            )
            member.node.reload_config(faster)
        apply_count(leader, 20)

        assert leader.node.current_term() == term


# ---- handing over on the way out ----


@pytest.mark.virtual_time
@pytest.mark.parametrize("leave", ["shutdown", "with"])
def test_a_leader_that_is_shut_down_hands_over_first(leave: str, monkeypatch) -> None:
    sink = InmemSink()
    with Cluster(3, configure=setting(metrics=sink)) as cluster:
        leader, others = cluster.leader(), cluster.followers()
        apply_count(leader, 10)
        counters = record_calls(monkeypatch, sink, "incr_counter", lambda *given: given[:2])

        if leave == "with":
            with leader.node:
                pass
        else:
            leader.node.shutdown(transfer=True).result(WAIT_TIMEOUT)
        cluster.wait_for(lambda: any(m.is_leader() for m in others))

        assert counters
        assert ("raft.unplannedElections", 1) not in counters


def test_a_leader_without_anybody_else_is_shut_down_at_once() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node

        node.shutdown(transfer=True).result(WAIT_TIMEOUT)

        assert node.failure is None


def test_a_leader_that_nobody_answers_is_shut_down_within_a_bound() -> None:
    with Cluster(3) as cluster:
        leader = cluster.leader()
        cluster.disconnect(leader)

        leader.node.shutdown(transfer=True).result(WAIT_TIMEOUT)
