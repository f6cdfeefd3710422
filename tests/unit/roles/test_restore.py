"""Test the leader's side of a user restore."""

import io

from raft.engine.inbox_messages import UserRestore
from raft.errors import AbortedByRestoreError, RestoreFailedError
from raft.futures import IndexFuture
from raft.messages import InstallSnapshotRequest
from raft.types import SnapshotMeta
from tests.unit.engine.test_pending_restore import BY_HAND, marks
from tests.unit.roles.fixtures import NOOP, THREE, LeaderHarness


def restore(harness, data=BY_HAND):
    meta = SnapshotMeta("", 1, 1, THREE, 1, len(data))
    return harness.ask(UserRestore(meta, io.BytesIO(data), IndexFuture(harness.node.host)))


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

    assert (marks(harness.node), harness.node.store.first_index()) == ([], 1)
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
