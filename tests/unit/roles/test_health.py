"""Test that a leader with a nearly full disk rejects commands before writing or sending them."""

from raft.engine.diagnostics.apply_lag import ApplyLag
from raft.engine.diagnostics.explain import update_advertised_health
from raft.errors import DiskFullError, NotAppliedError, SnapshotError
from raft.messages import TimeoutNowRequest
from raft.testing.script import servers
from raft.types import ChangeKind, LogType, SnapshotMeta
from tests.unit.roles.fixtures import NOOP, LeaderHarness


def full(configuration=None, **config):
    """A leader whose store has said, after its last write, that the disk is almost full."""
    config = {"election_timeout": 0.1, "leader_lease_timeout": 0.05} | config
    harness = LeaderHarness(
        configuration or servers("n1", "n2", "n3"), storing=["n2", "n3"], **config
    )
    harness.is_full = True
    harness.core.disk._maintenance._reserving_stores = [Says(harness)]
    harness.core.disk.schedule_space_check()
    harness.runtime.run()
    return harness


class Says:
    def __init__(self, harness):
        self.harness = harness

    def is_full(self):
        return self.harness.is_full


def test_client_entries_are_refused_before_anything_is_written_or_sent():
    harness = full()

    for refused in (harness.node.apply(b"x"), harness.node.apply(b"", LogType.BARRIER)):
        error = refused.error(0)
        assert isinstance(error, DiskFullError)
        assert isinstance(error, NotAppliedError)
        assert "n1" in str(error)

    assert harness.core.raft_log.last_index() == NOOP
    assert harness.sent_to("n2") == {(NOOP, 2)}


def test_memberships_and_reads_go_on():
    harness = full()

    assert harness.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1").result(0) is None
    assert harness.read().result(0) >= NOOP


def test_it_ends_when_space_is_back_without_a_write():
    """Until then others do not prefer this server: it would hand leadership back at once."""
    harness = full(priority=7)
    update_advertised_health(harness.core)
    assert harness.core.report.priority == 0
    harness.is_full = False

    harness.runtime.advance(0.05)
    update_advertised_health(harness.core)

    assert harness.core.report.priority == 7
    assert harness.node.apply(b"x").result(0) == 2


def asked(harness):
    return [
        c.server_id for c in harness.transport.calls if isinstance(c.request, TimeoutNowRequest)
    ]


def test_after_some_time_in_office_leadership_is_handed_over():
    """It is tried again, but not all the time."""
    harness = full()

    harness.runtime.advance(0.9)
    assert asked(harness) == []
    harness.runtime.advance(0.2)
    assert asked(harness) == ["n2"]
    harness.runtime.advance(1.4)

    assert len(asked(harness)) == 2


def test_a_server_with_room_is_asked_before_another_full_one():
    """Two full ones would hand leadership to each other for ever, and no command would work."""
    harness = full()
    harness.lagging.add("n2")

    harness.runtime.advance(1.1)

    assert asked(harness) == ["n3"]


def test_a_lone_voter_keeps_its_office():
    harness = full(servers("n1"))

    harness.runtime.advance(2.0)

    assert harness.is_leading()
    assert asked(harness) == []


def test_a_full_disk_compacts_entries_covered_by_a_snapshot():
    """It had stayed until the next snapshot, for which there was no room: no write for ever."""
    harness = full()
    harness.is_full = False
    harness.core.disk.schedule_space_check()
    harness.runtime.advance(0.1)
    for _ in range(20):
        harness.node.apply(b"x")
    assert harness.node.store.first_index() == 1
    harness.node.core.snapshotter._capture_and_write = lambda **_: None

    harness.core.on_snapshot_taken(SnapshotMeta("s", NOOP + 10, 2, harness.node.configuration, 1))
    harness.is_full = True
    harness.core.disk.schedule_space_check()
    harness.runtime.advance(0.1)

    assert harness.node.store.first_index() == NOOP + 11


def failing_snapshots(harness):
    """Let snapshots fail as for lack of room; return the list that has an item for each try."""
    tries = []

    def fail(**_):
        tries.append(harness.runtime.monotonic())
        raise SnapshotError("no room")

    harness.core.snapshotter._capture_and_write = fail
    harness.runtime.spawn("snapshots", harness.core.snapshotter.run)
    return tries


def test_a_snapshot_that_found_no_room_is_taken_as_soon_as_there_is_some():
    harness = full(servers("n1"))
    tries = failing_snapshots(harness)
    harness.runtime.advance(0.5)
    assert len(tries) == 1

    harness.is_full = False
    harness.runtime.advance(2.0)

    assert len(tries) == 2


def test_a_disk_that_stays_full_gets_further_snapshots():
    """The state machine may have been late, so that the first one covered little."""
    harness = full(servers("n1"))
    tries = failing_snapshots(harness)

    harness.runtime.advance(2.5)

    assert len(tries) == 3


def test_a_leader_with_a_lagging_fsm_transfers_leadership():
    """Others read and write on, but clients of this host get no answer while it leads."""
    harness = LeaderHarness(
        storing=["n2", "n3"], election_timeout=0.1, disk_stall_timeout=1.0, priority=7
    )
    harness.node.fsm.watch(lambda _: harness.runtime.event().wait(), lambda _: None)
    harness.node.apply(b"hangs")

    harness.runtime.advance(0.9)
    assert asked(harness) == []
    update_advertised_health(harness.core)
    assert (harness.core.report.is_unhealthy, harness.core.report.priority) == (True, 0)
    harness.runtime.advance(0.3)

    assert asked(harness) == ["n2"]


def test_where_all_are_late_the_leader_stays():
    """They may be at one slow command, and an election would not help."""
    harness = LeaderHarness(storing=["n2", "n3"], election_timeout=0.1, disk_stall_timeout=1.0)
    harness.lagging |= {"n2", "n3"}
    harness.node.fsm.watch(lambda _: harness.runtime.event().wait(), lambda _: None)
    harness.node.apply(b"hangs")

    harness.runtime.advance(5.0)

    assert asked(harness) == []


def beside_a_replica():
    """Return a leader whose voters both report lag, and whose only healthy peer is a non-voter."""
    members = servers("n1", "n2", "n3", nonvoters=["n4"])
    harness = LeaderHarness(members, storing=["n2", "n3", "n4"], disk_stall_timeout=1.0)
    harness.lagging = {"n2", "n3"}
    harness.runtime.advance(0.05)
    return harness


def test_a_healthy_nonvoter_does_not_hide_lagging_voters_from_a_transfer():
    harness = beside_a_replica()

    harness.transfer()

    assert asked(harness) == ["n2"]


def test_a_healthy_nonvoter_is_no_reason_for_a_lagging_leader_to_hand_over(caplog):
    harness = beside_a_replica()
    harness.node.fsm.watch(lambda _: harness.runtime.event().wait(), lambda _: None)
    harness.node.apply(b"hangs")

    harness.runtime.advance(1.5)

    assert asked(harness) == []
    assert "own state machine lags" not in caplog.text


def test_a_slow_machine_that_has_just_got_somewhere_is_still_slow():
    runtime = LeaderHarness().runtime
    lateness = ApplyLag(runtime)
    assert lateness.measure(10, 0) == 0.0
    runtime.advance(3.0)
    assert lateness.measure(20, 9) == 3.0
    assert lateness.measure(20, 10) == 3.0  # now it waits for the next
    runtime.advance(1.0)
    assert lateness.measure(20, 15) == 3.0
    assert lateness.measure(20, 20) == 1.0
