"""Test how a leader changes the settings of all members."""

import pytest

from raft.engine.lifecycle.reload_config import reload_all_members
from raft.errors import NotLeaderError, PeerUnreachableError
from raft.testing.script import ScriptedNode
from tests.unit.roles.fixtures import LeaderHarness

CHANGES = {"trailing_logs": 7}


def test_a_follower_changes_nothing():
    core = ScriptedNode().core

    with pytest.raises(NotLeaderError):
        reload_all_members(core, CHANGES)

    assert core.config.trailing_logs != 7


def test_each_member_gets_the_settings_and_only_failures_are_reported():
    harness, received = LeaderHarness(), {}

    def change_settings(server_id, _address, request, _timeout):
        if server_id == "n2":
            raise PeerUnreachableError("down")
        received[server_id] = dict(request.settings)

    harness.transport.change_settings = change_settings

    assert reload_all_members(harness.core, CHANGES) == {"n2": "down"}
    assert (harness.core.config.trailing_logs, received) == (7, {"n3": CHANGES})


def test_a_transport_without_settings_is_reported_for_each_peer():
    assert list(reload_all_members(LeaderHarness().core, CHANGES)) == ["n2", "n3"]
