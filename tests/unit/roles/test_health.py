"""Test that a leader with a nearly full disk rejects commands before writing or sending them."""

from dataclasses import replace

from raft.engine.diagnostics.explain import update_advertised_health
from raft.engine.fsm.apply_lag import ApplyLag
from raft.errors import DiskFullError, NotAppliedError, SnapshotError
from raft.messages import TimeoutNowRequest
from raft.testing.script import servers
from raft.types import ChangeKind, LogType, SnapshotMeta
from tests.unit.roles.fixtures import NOOP, Bench


def full(configuration=None, **config):
    """A leader whose store has said, after its last write, that the disk is almost full."""
    config = {"election_timeout": 0.1, "leader_lease_timeout": 0.05} | config
    bench = Bench(configuration or servers("n1", "n2", "n3"), storing=["n2", "n3"], **config)
    bench.is_full = True
    bench.core.disk._maintenance._reserving_stores = [Says(bench)]
    bench.core.disk.schedule_space_check()
    bench.runtime.run()
    return bench


class Says:
    def __init__(self, bench):
        self.bench = bench

    def is_full(self):
        return self.bench.is_full


def test_client_entries_are_refused_before_anything_is_written_or_sent():
    bench = full()

    for refused in (bench.node.apply(b"x"), bench.node.apply(b"", LogType.BARRIER)):
        error = refused.error(0)
        assert isinstance(error, DiskFullError)
        assert isinstance(error, NotAppliedError)
        assert "n1" in str(error)

    assert bench.core.raft_log.last_index() == NOOP
    assert bench.sent_to("n2") == {(NOOP, 2)}


def test_memberships_and_reads_go_on():
    bench = full()

    assert bench.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1").result(0) is None
    assert bench.read().result(0) >= NOOP


def test_it_ends_when_space_is_back_without_a_write():
    """Until then others do not prefer this server: it would hand leadership back at once."""
    bench = full(priority=7)
    update_advertised_health(bench.core)
    assert bench.core.header.priority == 0
    bench.is_full = False

    bench.runtime.advance(0.05)
    update_advertised_health(bench.core)

    assert bench.core.header.priority == 7
    assert bench.node.apply(b"x").result(0) == 2


def asked(bench):
    return [c.server_id for c in bench.transport.calls if isinstance(c.request, TimeoutNowRequest)]


def test_after_some_time_in_office_leadership_is_handed_over():
    """It is tried again, but not all the time."""
    bench = full()

    bench.runtime.advance(0.9)
    assert asked(bench) == []
    bench.runtime.advance(0.2)
    assert asked(bench) == ["n2"]
    bench.runtime.advance(1.4)

    assert len(asked(bench)) == 2


def test_a_server_with_room_is_asked_before_another_full_one():
    """Two full ones would hand leadership to each other for ever, and no command would work."""
    bench = full()
    heart = bench.leader.peers._replicators["n2"].heartbeats
    heart.record_contact = lambda peer, at: type(heart).touch(
        heart, replace(peer, lacks_room=True), at
    )

    bench.runtime.advance(1.1)

    assert asked(bench) == ["n3"]


def test_a_lone_voter_keeps_its_office():
    bench = full(servers("n1"))

    bench.runtime.advance(2.0)

    assert bench.is_leading()
    assert asked(bench) == []


def test_what_a_snapshot_covers_gives_way_to_commands():
    """It had stayed until the next snapshot, for which there was no room: no write for ever."""
    bench = full()
    bench.is_full = False
    bench.core.disk.schedule_space_check()
    bench.runtime.advance(0.1)
    for _ in range(20):
        bench.node.apply(b"x")
    assert bench.node.store.first_index() == 1
    bench.node.core.snapshotter._capture_and_write = lambda: None

    bench.core.on_snapshot_taken(SnapshotMeta("s", NOOP + 10, 2, bench.node.configuration, 1))
    bench.is_full = True
    bench.core.disk.schedule_space_check()
    bench.runtime.advance(0.1)

    assert bench.node.store.first_index() == NOOP + 11


def failing_snapshots(bench):
    """Let snapshots fail as for lack of room; return the list that has an item for each try."""
    tries = []

    def fail():
        tries.append(bench.runtime.monotonic())
        raise SnapshotError("no room")

    bench.core.snapshotter._capture_and_write = fail
    bench.runtime.spawn("snapshots", bench.core.snapshotter.run)
    return tries


def test_a_snapshot_that_found_no_room_is_taken_as_soon_as_there_is_some():
    bench = full(servers("n1"))
    tries = failing_snapshots(bench)
    bench.runtime.advance(0.5)
    assert len(tries) == 1

    bench.is_full = False
    bench.runtime.advance(2.0)

    assert len(tries) == 2


def test_a_disk_that_stays_full_gets_further_snapshots():
    """The state machine may have been late, so that the first one covered little."""
    bench = full(servers("n1"))
    tries = failing_snapshots(bench)

    bench.runtime.advance(2.5)

    assert len(tries) == 3


def test_who_is_late_with_its_state_machine_lets_somebody_lead_who_is_not():
    """Others read and write on, but clients of this host get no answer while it leads."""
    bench = Bench(storing=["n2", "n3"], election_timeout=0.1, disk_stall_timeout=1.0, priority=7)
    bench.node.fsm.watch(lambda _: bench.runtime.event().wait(), lambda _: None)
    bench.node.apply(b"hangs")

    bench.runtime.advance(0.9)
    assert asked(bench) == []
    update_advertised_health(bench.core)
    assert (bench.core.header.lacks_room, bench.core.header.priority) == (True, 0)
    bench.runtime.advance(0.3)

    assert asked(bench) == ["n2"]


def test_where_all_are_late_the_leader_stays():
    """They may be at one slow command, and an election would not help."""
    bench = Bench(storing=["n2", "n3"], election_timeout=0.1, disk_stall_timeout=1.0)
    for replicator in bench.leader.peers._replicators.values():
        replicator.heartbeats.record_contact(
            replace(replicator.heartbeats.peer_header, lacks_room=True), bench.runtime.now
        )
        replicator.heartbeats.record_contact = lambda *_: None
    bench.node.fsm.watch(lambda _: bench.runtime.event().wait(), lambda _: None)
    bench.node.apply(b"hangs")

    bench.runtime.advance(5.0)

    assert asked(bench) == []


def beside_a_replica():
    """Return a leader whose voters both report lag, and whose only healthy peer is a non-voter."""
    members = servers("n1", "n2", "n3", nonvoters=["n4"])
    bench = Bench(members, storing=["n2", "n3", "n4"], disk_stall_timeout=1.0)
    bench.lagging = {"n2", "n3"}
    bench.runtime.advance(0.05)
    return bench


def test_a_healthy_nonvoter_does_not_hide_lagging_voters_from_a_transfer():
    bench = beside_a_replica()

    bench.transfer()

    assert asked(bench) == ["n2"]


def test_a_healthy_nonvoter_is_no_reason_for_a_lagging_leader_to_hand_over(caplog):
    bench = beside_a_replica()
    bench.node.fsm.watch(lambda _: bench.runtime.event().wait(), lambda _: None)
    bench.node.apply(b"hangs")

    bench.runtime.advance(1.5)

    assert asked(bench) == []
    assert "own state machine lags" not in caplog.text


def test_a_slow_machine_that_has_just_got_somewhere_is_still_slow():
    runtime = Bench().runtime
    lateness = ApplyLag(runtime)
    assert lateness.measure(10, 0) == 0.0
    runtime.advance(3.0)
    assert lateness.measure(20, 9) == 3.0
    assert lateness.measure(20, 10) == 3.0  # now it waits for the next
    runtime.advance(1.0)
    assert lateness.measure(20, 15) == 3.0
    assert lateness.measure(20, 20) == 1.0
