"""Test how a replay is judged when its last entry shares a batch with new commands."""

import logging
from types import SimpleNamespace

import pytest

from raft.engine.fsm.replay_check import ReplayCheck
from raft.engine.fsm.result_checks import ResultChecks
from raft.engine.fsm.result_record import ResultRecord
from raft.engine.fsm.state_hash import StateHasher
from raft.engine.fsm.state_machine import Applier
from raft.snapshots import InmemSnapshotStore
from raft.types import Log, LogType


class Orders:
    """Keeps its rows across restarts, and answers whether a command was new to it."""

    def __init__(self):
        self.rows = set()

    def apply(self, log):
        is_new = log.index not in self.rows
        self.rows.add(log.index)
        return is_new

    def snapshot(self):
        return repr(sorted(self.rows)).encode()

    def restore(self, reader):
        raise NotImplementedError


def run_until_crash(fsm, path, batches):
    """Apply and acknowledge the batches of indexes, and return the finding."""
    logger, snapshots = logging.getLogger("raft"), InmemSnapshotStore()
    record, hasher = ResultRecord(path, "disk", logger), StateHasher(fsm, snapshots)
    replay = ReplayCheck("n1", record, hasher, logger, keep_copy=str, is_development=False)
    checks = ResultChecks("n1", record, hasher, replay, lambda: None, lambda index, mark: False)
    callers = SimpleNamespace(find_awaited=lambda logs: [True] * len(logs))
    machine = Applier(fsm, snapshots, None, checks=checks, callers=callers)
    replay.before_first_use(0)
    for batch in batches:
        machine.apply([Log(index, 1, LogType.COMMAND, b"tea") for index in batch])
    record.close()
    return str(replay.describe() or "")


@pytest.mark.parametrize("batches", [[[1, 2], [3]], [[1], [2, 3]], [[1, 2, 3]]])
def test_a_new_command_does_not_count_as_a_change_by_the_replay(tmp_path, caplog, batches):
    fsm, path = Orders(), tmp_path / "raft.results"
    run_until_crash(fsm, path, [[1, 2]])

    assert run_until_crash(fsm, path, batches) == ""
    assert "has changed results, but not the state" in caplog.text
