"""Test which counts of silent members a new leader takes over."""

from types import SimpleNamespace

import pytest

from raft import Config
from raft.consensus.leader import Leader
from raft.consensus.replication.silences import Silences
from raft.consensus.state import HardState
from raft.errors import PeerUnreachableError
from raft.testing.manual import ManualRuntime
from raft.testing.script import ScriptedNode
from tests.unit.roles.fixtures import LeaderHarness


@pytest.mark.parametrize(("seconds", "taken_over"), [(1.0, 38.0), (5.0, 0.0)])
def test_counts_end_when_heartbeats_no_longer_repeat_them(seconds, taken_over):
    """A leader of 0.8.0 says nothing about a silence that ended at the start of its term."""
    runtime = ManualRuntime()
    silences = Silences(SimpleNamespace(runtime=runtime, config=Config("n1")))
    silences.learn(b'{"n4": 38.0}')

    runtime.advance(seconds)
    silences.learn(b"")
    silences.begin_term()

    assert silences.seconds("n4") == taken_over


def test_a_new_leader_reports_an_inherited_silence_only_once_its_own_call_has_failed():
    """The member may have returned during the election, and must not be removed as dead."""
    node = ScriptedNode(hard_state=HardState(2, "n1", "n1:1"))
    node.core.silences.learn(b'{"n3": 38.0}')

    def silence():
        return next(peer.last_contact for peer in node.core.peers() if peer.id == "n3")

    node.start(Leader)
    assert silence() == 0.0

    for call in node.transport.open_calls():
        call.answer(PeerUnreachableError("connection refused"))
    node.runtime.run()
    assert silence() == 38.0


def test_a_member_is_silent_only_from_a_failed_heartbeat_until_its_next_response():
    leader = LeaderHarness(storing=["n2", "n3"])
    leader.runtime.advance(0.1)
    silences = leader.core.silences
    assert silences.silent_members() == 0

    leader.beating.remove("n3")
    leader.runtime.advance(0.5)
    assert silences.seconds("n2") == 0.0 < silences.seconds("n3")

    leader.beating.add("n3")
    leader.runtime.advance(0.3)
    assert silences.silent_members() == 0
