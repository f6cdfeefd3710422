"""Test that a follower is not ready, and holds calls, only while its log is far behind."""

import pytest

from raft.engine.diagnostics.explain import is_ready
from raft.messages import AppendEntriesRequest, IncarnationRecord
from raft.testing.script import ScriptedNode, header
from raft.types import Log, LogType
from tests.unit.engine.cores import explain


def send(node, count, leader_commit):
    last = node.core.raft_log.last()
    logs = tuple(Log(last.index + 1 + i, 1, LogType.NOOP) for i in range(count))
    node.ask(AppendEntriesRequest(header("n2"), 1, last.index, last.term, logs, leader_commit))


@pytest.mark.parametrize(
    "notes", [(), (IncarnationRecord("n2", "disk", 1),)], ids=["heartbeat", "probe"]
)
def test_a_request_without_an_index_does_not_show_that_the_log_is_current(notes):
    node = ScriptedNode()
    node.ask(AppendEntriesRequest(header("n2"), 1, records=notes))
    assert not is_ready(node.core)
    send(node, 0, 1)
    assert is_ready(node.core)


def test_a_follower_is_not_ready_until_a_round_of_catching_up_is_short():
    node = ScriptedNode()
    send(node, 1, 10)
    assert "n1 is not ready, because it is catching up" in explain(node.core)[0]
    node.runtime.advance(30)
    send(node, 8, 20)
    send(node, 1, 20)
    assert not is_ready(node.core)
    send(node, 9, 22)
    send(node, 1, 25)
    assert is_ready(node.core)


def test_a_follower_that_trails_a_busy_leader_is_ready_until_it_falls_behind():
    node = ScriptedNode()
    send(node, 0, 1)
    for _ in range(20):
        node.runtime.advance(0.03)
        send(node, 5, node.core.raft_log.last_index() + 10)
        assert is_ready(node.core)
    send(node, 0, 5000)
    node.runtime.advance(1)
    assert not is_ready(node.core)


def test_a_server_that_has_caught_up_after_its_start_does_not_hold_calls():
    node = ScriptedNode()
    send(node, 1, 3)
    assert node.core.startup_replay.holds_calls()

    send(node, 1, 3)

    assert not node.core.startup_replay.holds_calls()


def test_a_server_that_stays_behind_after_its_start_holds_calls_only_for_a_few_seconds():
    node = ScriptedNode()
    send(node, 1, 1000)
    assert node.core.startup_replay.holds_calls()

    node.runtime.advance(3)

    assert not node.core.startup_replay.holds_calls()
