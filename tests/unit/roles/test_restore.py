"""Test the leader's side of a user restore."""

import io

from raft.engine.inbox_messages import UserRestore
from raft.errors import AbortedByRestoreError, RestoreFailedError
from raft.futures import IndexFuture
from raft.messages import InstallSnapshotRequest
from raft.types import SnapshotMeta
from tests.unit.engine.test_pending_restore import BY_HAND, marks
from tests.unit.roles.fixtures import NOOP, THREE, Bench


def restore(bench, data=BY_HAND):
    meta = SnapshotMeta("", 1, 1, THREE, 1, len(data))
    return bench.ask(UserRestore(meta, io.BytesIO(data), IndexFuture(bench.node.host)))


def test_a_restore_is_sent_as_uncommitted_at_an_unused_index():
    bench = Bench(storing=["n2"])

    restore(bench)

    assert bench.core.raft_log.snapshot_boundary().index > NOOP
    assert [c.request.unsettled for c in bench.transport.open_calls(InstallSnapshotRequest)] == [
        True
    ]


def test_a_backup_that_the_fsm_cannot_read_is_refused_and_removed():
    bench = Bench(storing=["n2"])

    future = restore(bench, b"not a snapshot")

    assert (marks(bench.node), bench.node.store.first_index()) == ([], 1)
    assert isinstance(future.error(0), RestoreFailedError)


def test_a_restore_leaves_the_outcome_of_a_pending_command_unknown():
    bench = Bench(committed=1)
    pending = bench.node.apply(b"x")

    restore(bench)

    assert isinstance(pending.error(0), AbortedByRestoreError)


def test_commands_succeed_while_a_backup_is_copied():
    bench = Bench(storing=["n2"])
    bench.node.snapshots.create = lambda *_, **__: bench.runtime.event().wait()

    assert not restore(bench).done()

    assert bench.node.apply(b"x").error(0) is None
