"""Test what a guest does while the log lacks the effect of its next command."""

import pytest

import raftsqlite
from raft.engine.releases.effect_log import EffectLog
from raft.engine.releases.effects import Effects
from raft.engine.releases.labels import ENTRY_PREFIX
from raft.engine.versions.tracker import make_release_entry
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.testing.script import ScriptedNode
from raft.types import Log, LogType
from tests.unit.fake_node import Fake, FakeCore, FakeTransfers


@pytest.mark.parametrize(("is_awaited", "successors"), [(True, ["n3"]), (False, [])])
def test_a_guest_that_leads_hands_over_to_a_host_if_it_lacks_an_effect(is_awaited, successors):
    core, transfers = FakeCore(release="new"), FakeTransfers()
    core.hard_state = Fake(term=1)
    core.features.release.applied("old", "", 2)
    core.others.say("n2", release=ReleaseReport("new", ReleaseState.GUEST))
    core.others.say("n3", release=ReleaseReport("old", ReleaseState.ACTIVE))
    effects = Effects("", core.features.release, lambda _: True)
    effects.is_awaited = is_awaited

    EffectLog(core, effects, core.others, transfers, core.dispatch, lambda: False).on_tick()

    assert transfers.asked == successors


def test_a_guest_stands_by_after_five_timeouts_in_a_row_without_a_leader_that_applies(tmp_path):
    entries = make_release_entry(ENTRY_PREFIX + b"old"), (LogType.COMMAND, b"tea")
    log = [Log(index, 1, *entry).sealed() for index, entry in enumerate(entries, 2)]
    fsm = raftsqlite.SQLiteFSM(tmp_path / "data", lambda db, command: None)
    node = ScriptedNode(log=log, fsm=fsm, config={"release": "new"})
    node.core.fsm.commit(3)

    def stands_by_after(timeouts, *, leader_applies):
        node.core.features.effects.may_arrive = lambda: leader_applies
        node.runtime.advance(timeouts * node.core.config.election_timeout)
        return node.core.fsm.standby() is not None

    try:
        assert not stands_by_after(4, leader_applies=False)
        assert not stands_by_after(20, leader_applies=True)
        assert not stands_by_after(4, leader_applies=False)
        assert stands_by_after(4, leader_applies=False)
    finally:
        fsm.close()
