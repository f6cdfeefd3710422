"""Test that a replay is judged alike, however its entries fall into batches."""

import logging
import random
from types import SimpleNamespace

import pytest

from raft.engine.determinism.marks import mark_of
from raft.engine.determinism.replay_check import ReplayCheck
from raft.engine.determinism.result_checks import ResultChecks
from raft.engine.determinism.result_record import WINDOW, ResultRecord
from raft.engine.determinism.state_hash import StateHasher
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


def run_until_crash(fsm, path, batches, *, is_development=False):
    """Apply and acknowledge the batches of indexes, and return the finding."""
    logger, snapshots = logging.getLogger("raft"), InmemSnapshotStore()
    record, hasher = ResultRecord(path, "disk", logger), StateHasher(fsm, snapshots)
    replay = ReplayCheck("n1", record, hasher, logger, keep_copy=str, is_development=is_development)
    checks = ResultChecks("n1", record, hasher, replay, lambda: None, lambda index, mark: False)
    callers = SimpleNamespace(find_awaited=lambda logs: [True] * len(logs))
    machine = Applier(fsm, snapshots, None, checks=checks, callers=callers)
    replay.before_first_use(0)
    for batch in batches:
        logs = [Log(index, 1, LogType.COMMAND, b"tea") for index in batch]
        while logs:
            del logs[: len(machine.apply(machine.next_batch(logs)))]
    record.close()
    return str(replay.describe() or "")


@pytest.mark.parametrize("batches", [[[1, 2], [3]], [[1], [2, 3]], [[1, 2, 3]]])
def test_a_new_command_does_not_count_as_a_change_by_the_replay(tmp_path, caplog, batches):
    fsm, path = Orders(), tmp_path / "raft.results"
    run_until_crash(fsm, path, [[1, 2]])

    assert run_until_crash(fsm, path, batches) == ""
    assert "has changed results, but not the state" in caplog.text


@pytest.mark.parametrize("is_development", [False, True])
def test_a_changed_replay_is_a_finding_except_on_a_development_node(tmp_path, is_development):
    class Edited(Orders):
        def apply(self, log):
            return not super().apply(log)

    path = tmp_path / "raft.results"
    run_until_crash(Orders(), path, [[1, 2]])

    finding = run_until_crash(Edited(), path, [[1, 2]], is_development=is_development)

    assert ("entry 1 has another result" in finding) != is_development


def replay_random_history(seed):
    """Replay 40 entries with a rare difference, and return the state after each batch."""
    chance, logger = random.Random(seed), logging.getLogger("raft")
    first = WINDOW - 15 if seed % 20 == 0 else 1
    logs = [Log(index, 1, appended_at=index) for index in range(first, first + 40)]
    marks = [mark_of(log.index) for log in logs]
    share = chance.choice([0, 0.1, 1])
    acknowledged = [mark * (chance.random() < share) for mark in marks]
    before, at = list(marks), chance.randrange(len(logs))
    value = chance.choice([0, mark_of(-1)])
    for column in chance.sample([marks, before, acknowledged], chance.randrange(4)):
        column[at] = value
    record, hasher = ResultRecord(None, "disk", logger), StateHasher(Orders(), InmemSnapshotStore())
    record.add(logs, before, acknowledged)
    if chance.random() < 0.1:
        logs[at] = logs[at]._replace(appended_at=-1)
    finding = chance.choice(["changed", "disputed", "checked"])
    setattr(record.findings, finding, chance.choice(logs).index)
    replay = ReplayCheck("n1", record, hasher, logger, keep_copy=str, is_development=False)
    states = []
    checks = ResultChecks("n1", record, hasher, replay, lambda: None, lambda index, mark: False)
    for start in range(0, len(logs), 8):
        checks.on_applied(logs[start : start + 8], marks[start : start + 8], ())
        flags = [each for each in vars(replay).values() if isinstance(each, bool | list)]
        states.append(repr([flags, record.findings, checks.report(), record.columns(first, 40)]))
    return states


def test_comparing_a_whole_batch_has_the_same_effect_as_comparing_each_entry(monkeypatch):
    check, answers, seeds = ResultChecks._is_as_recorded, [], range(100)
    monkeypatch.setattr(
        ResultChecks, "_is_as_recorded", lambda *args: answers.append(check(*args)) or answers[-1]
    )
    in_batches = list(map(replay_random_history, seeds))
    assert sum(answers) > len(answers) / 3

    monkeypatch.setattr(ResultChecks, "_is_as_recorded", lambda *_: False)
    assert list(map(replay_random_history, seeds)) == in_batches
