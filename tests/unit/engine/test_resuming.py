"""Test that a state on disk stays in step with the log, through restarts and recoveries."""

import pytest

from raft.consensus.state import mark_restore_started
from raft.engine.fsm.resuming import PersistentState
from raft.errors import FSMFailedError, SnapshotError, StateMismatchError
from raft.persistent import Position
from raft.types import Log
from tests.unit.sole_server import OnDisk, SoleServer, raiser

COMMANDS = [b"in the snapshot", b"in the log"]


@pytest.fixture
def server():
    server = SoleServer()
    node = server.start(OnDisk())
    node.apply(COMMANDS[0]).result(1)
    node.snapshot().result(1)
    node.apply(COMMANDS[1]).result(1)
    server.stop()
    return server


def restart(server):
    """Return how often the state has been restored, after two starts."""
    for _ in range(2):
        assert server.run(fsm=server.fsm) == ""
        assert server.fsm.commands() == COMMANDS
    return server.fsm.restores


def test_a_current_state_is_neither_restored_nor_replayed(server):
    assert restart(server) == 0


def test_a_lost_state_is_rebuilt_once(server):
    server.fsm = OnDisk()
    assert restart(server) == 1


def test_the_position_of_a_half_restored_state_is_not_trusted(server):
    mark_restore_started(server.store, server.snapshots.list()[0].last)
    assert restart(server) == 1


@pytest.mark.parametrize(
    "change",
    [{"cluster_id": "c2"}, {"index": 5}, {"term": 9}, {"checksum": 1}, {"term": 9, "index": 2}],
)
def test_a_state_from_another_log_is_refused_and_left_alone(server, change):
    disk = server.fsm
    disk.position = position = Position.decode(disk.position)._replace(**change).encode()
    with pytest.raises(StateMismatchError):
        server.recover(disk)
    with pytest.raises(StateMismatchError):
        server.start(disk)
    assert (disk.position, disk.restores) == (position, 0)


def test_a_recovery_without_a_snapshot_refuses_a_state_that_is_ahead_of_the_log(server):
    with pytest.raises(StateMismatchError):
        SoleServer().recover(server.fsm)


def test_a_recovery_closes_the_state_at_a_position_that_the_node_resumes_from(server):
    server.recover(server.fsm)
    assert server.fsm.closings == 2
    assert Position.decode(server.fsm.position).cluster_id != "c1"
    restores = server.fsm.restores
    assert restart(server) == restores


def test_after_an_interrupted_recovery_the_node_goes_back_to_its_snapshot(server):
    server.fsm.snapshot = raiser(KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        server.recover(server.fsm)
    restores = server.fsm.restores
    assert restart(server) == restores + 1


def test_a_restore_that_fails_halfway_at_startup_is_repeated(server):
    disk, position = OnDisk(), server.fsm.position

    def write_only_the_position(_):
        disk.position = position
        raise OSError("no space")

    disk.restore = write_only_the_position
    with pytest.raises(SnapshotError):
        server.start(disk)
    del disk.restore
    assert restart(server) == 1


def resumed_at(position, disk):
    disk.position, state = position.encode(), PersistentState(disk, None)
    state.load(lambda: None, (), is_valid=True)
    return state


@pytest.mark.parametrize("log", [Log(5, 1), Log(5, 3), Log(4, 3)])
def test_an_entry_that_the_state_cannot_include_is_not_skipped(log):
    with pytest.raises(FSMFailedError, match="another log"):
        resumed_at(Position(5, 2), OnDisk()).before_apply([log])


def test_a_migration_is_not_repeated_and_one_that_fails_halts_the_node():
    state = resumed_at(Position(5, 2), disk := OnDisk())
    disk.migrate = raiser(ValueError())
    state.migrate(Log(5, 2), 1)
    with pytest.raises(FSMFailedError, match="version 2"):
        state.migrate(Log(6, 2), 2)


def test_a_machine_whose_migrations_would_never_run_is_refused():
    class Unversioned(OnDisk):
        def migrate(self, log, version):
            pass

    with pytest.raises(TypeError, match="never be called"):
        SoleServer().start(Unversioned())


def test_a_restarted_node_reports_the_snapshot_that_it_has(server):
    assert server.start(server.fsm).stats()["last_snapshot_index"] == "3"


def test_the_commands_that_a_restart_skips_are_not_reported_as_changed(tmp_path):
    server = SoleServer(tmp_path)
    server.run(b"x", fsm=OnDisk())
    assert server.run(fsm=server.fsm) == ""
