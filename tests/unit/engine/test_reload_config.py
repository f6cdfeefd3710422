"""Test how a node handles the settings that the leader sends for `Raft.reload_all`."""

from dataclasses import replace

import pytest

from raft.engine.lifecycle.reload_config import reload_all_members
from raft.errors import DeadlockError, InvalidConfigError, NotLeaderError
from raft.messages import AppendEntriesRequest, SettingsRequest, SettingsResponse
from raft.testing.script import ScriptedNode, entries, header
from raft.types import RaftState


def request(sender, **settings):
    return SettingsRequest(header(sender), tuple(settings.items()))


def with_settings():
    """A follower of n2 whose settings can change."""
    node = ScriptedNode(log=entries(2, terms=(1,)))
    node.ask(AppendEntriesRequest(header("n2"), 1))
    return node, node.core.settings


def test_only_the_leader_may_change_settings_of_others():
    node, _ = with_settings()

    assert isinstance(node.ask(request("n3", trailing_logs=7)).error, NotLeaderError)
    assert node.core.config.trailing_logs != 7
    assert isinstance(node.ask(request("n2", trailing_logs=7)).response, SettingsResponse)
    assert node.core.config.trailing_logs == 7


@pytest.mark.parametrize(
    "wrong",
    [
        {"local_id": 7},
        {"a_later_setting": 7},
        {"trailing_logs": 1.5},
        {"priority": 10**6},
        {"heartbeat_timeout": float("nan")},
    ],
)
def test_settings_that_are_wrong_are_refused_and_the_node_goes_on(wrong):
    node, _ = with_settings()
    before = replace(node.core.config)

    asked = node.ask(request("n2", snapshot_interval=2.0, **wrong))

    assert isinstance(asked.error, InvalidConfigError)
    assert node.core.config == before
    assert node.core.state.role is RaftState.FOLLOWER


def test_a_leader_among_go_servers_changes_its_own_settings_and_says_so():
    """Their protocol has no such message, and so the transport has no such method."""
    node, _ = with_settings()
    with pytest.raises(NotLeaderError):
        reload_all_members(node.core, {"trailing_logs": 7})
    node.core.state.set_role(RaftState.LEADER)

    refusals = reload_all_members(node.core, {"trailing_logs": 7})

    why = "the transport cannot send settings to other servers"
    assert refusals == {"n2": why, "n3": why}
    assert node.core.config.trailing_logs == 7


def test_consensus_does_not_wait_for_a_change_that_was_interrupted():
    node, settings = with_settings()

    with settings._lock:
        asked = node.ask(request("n2", trailing_logs=7))

    assert isinstance(asked.error, DeadlockError)
