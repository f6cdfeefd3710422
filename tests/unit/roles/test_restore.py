"""Test the leader's side of a user restore."""

import io

from raft.consensus.inbox_messages import UserRestore
from raft.errors import AbortedByRestoreError, RestoreFailedError, RestoreInProgressError
from raft.futures import IndexFuture
from raft.messages import InstallSnapshotRequest
from raft.testing.fsm import RecordedSnapshot
from raft.types import SnapshotMeta
from tests.unit.engine.restores import BY_HAND, marks
from tests.unit.roles.fixtures import NOOP, THREE, LeaderHarness

POLL = 0.02  # seconds in which the leader notices that the replaced state is saved


def restore(harness, data=BY_HAND):
    harness.core.threads.spawn("snapshots", harness.core.snapshotter.run)
    meta = SnapshotMeta("", 1, 1, THREE, 1, len(data))
    future = harness.ask(UserRestore(meta, io.BytesIO(data), IndexFuture(harness.node.host)))
    harness.runtime.advance(POLL)
    return future


def test_a_restore_is_sent_as_uncommitted_at_an_unused_index():
    harness = LeaderHarness(storing=["n2"])

    restore(harness)

    assert harness.core.raft_log.snapshot_boundary().index > NOOP
    assert [c.request.unsettled for c in harness.transport.open_calls(InstallSnapshotRequest)] == [
        True
    ]


def test_a_backup_that_the_fsm_cannot_read_is_refused_and_removed():
    harness = LeaderHarness(storing=["n2"])

    future = restore(harness, b"not a snapshot")

    assert (marks(harness.node), harness.node.store.first_index()) == ([False], 1)
    assert isinstance(future.error(0), RestoreFailedError)


def test_a_restore_leaves_the_outcome_of_a_pending_command_unknown():
    harness = LeaderHarness(committed=1)
    pending = harness.node.apply(b"x")

    restore(harness)

    assert isinstance(pending.error(0), AbortedByRestoreError)


def test_commands_succeed_while_a_backup_is_copied():
    harness = LeaderHarness(storing=["n2"])
    harness.node.snapshots.create = lambda *_, **__: harness.runtime.event().wait()

    assert not restore(harness).done()

    assert harness.node.apply(b"x").error(0) is None


def test_the_replaced_state_includes_an_entry_that_commits_after_the_upload():
    harness = LeaderHarness(storing=["n2"])
    harness.storing.clear()
    harness.node.apply(b"a follower may acknowledge this")
    last = harness.core.raft_log.last()
    restore(harness)

    harness.store("n2")
    harness.runtime.advance(POLL)

    assert harness.core.snapshotter.kept_states.replaced.last == last


def test_a_snapshot_that_hangs_delays_a_restore_for_a_limited_time(monkeypatch):
    monkeypatch.setattr("raft.consensus.restore.replaced_state._SNAPSHOT_TIMEOUT", 2 * POLL)
    harness = LeaderHarness(storing=["n2"])
    monkeypatch.setattr(RecordedSnapshot, "persist", lambda *_: harness.runtime.event().wait())
    restore(harness)
    assert isinstance(harness.node.apply(b"x").error(0), RestoreInProgressError)

    harness.runtime.advance(2 * POLL)

    assert harness.core.pending_restore.meta is not None
    assert harness.core.snapshotter.kept_states.replaced is None


def test_a_leader_that_steps_down_while_it_saves_the_state_removes_the_backup():
    harness = LeaderHarness(committed=1)
    restore(harness)
    assert marks(harness.node) == [True]

    harness.beating.clear()
    harness.runtime.advance(3 * harness.core.config.election_timeout)

    assert (harness.is_leading(), marks(harness.node)) == (False, [])
