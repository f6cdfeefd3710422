"""Test the snapshot of the state that a user restore replaces."""

import pytest

from raft.consensus.restore.replaced_state import snapshot_whole_log
from raft.errors import SnapshotError
from raft.types import EntryID
from tests.unit.sole_server import SoleServer, raiser


@pytest.fixture
def server():
    server = SoleServer()
    server.start().apply(b"paid").result(1)
    yield server
    server.stop()


def save(server, ahead=0, *, is_forced=False, stopped=None):
    end = server.core.raft_log.last()
    last, stopped = EntryID(end.term, end.index + ahead), stopped or server.runtime.event()
    return snapshot_whole_log(server.core, last, stopped, is_forced=is_forced)


def test_a_snapshot_is_reused_only_if_it_is_current_and_intact(server):
    first = save(server)
    assert save(server) == first

    server.node.apply(b"shipped").result(1)
    second = save(server)
    assert second.index == first.index + 1

    server.snapshots.open = raiser(SnapshotError("corrupt"))
    assert save(server).id != second.id


def test_an_interim_snapshot_is_not_reused_because_the_restored_one_displaces_it(server):
    first = save(server)
    server.core.snapshotter.is_interim = lambda meta: meta.id == first.id
    assert save(server).id != first.id


def test_a_broken_snapshot_refuses_a_restore_unless_that_is_forced(server, caplog):
    server.fsm.snapshot = raiser(ValueError("broken"))

    with pytest.raises(SnapshotError, match=r"nothing was replaced.*broken"):
        save(server)
    assert save(server, is_forced=True) is None
    assert "without saving the state" in caplog.text


def test_the_wait_ends_without_progress_and_at_once_with_the_leadership(server, caplog):
    began, stopped = server.runtime.monotonic(), server.runtime.event()
    stopped.set()
    assert save(server, 1, stopped=stopped) is None
    assert (server.runtime.monotonic(), "without saving" in caplog.text) == (began, False)

    assert save(server, 1) is None
    assert server.runtime.monotonic() - began == pytest.approx(5, abs=0.1)


def test_the_wait_lasts_while_commands_are_applied(server):
    def apply_slowly():
        for _ in range(2):
            server.runtime.event().wait(3)
            server.node.apply(b"slow")

    server.runtime.spawn("client", apply_slowly)

    assert save(server, 2).last == server.core.raft_log.last()
