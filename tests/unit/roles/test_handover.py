"""Test to whom a caretaker passes its log, and when an unhealthy leader may hand over."""

import pytest

from raft.engine.autopilot.handover import CaretakerHandover, HealthHandover
from raft.status.release_state import ReleaseReport
from tests.unit.fake_node import Fake, FakeCore, FakeTransfers


def standby(needs):
    return ReleaseReport("new", "standby", needs)


@pytest.mark.parametrize(
    ("own", "second", "third", "asked"),
    [
        (5, standby(9), ReleaseReport("old", "active"), ["n3"]),
        (5, standby(5), standby(6), ["n3"]),
        (5, standby(5), standby(4), []),
        (0, standby(5), standby(6), []),
    ],
)
def test_a_caretaker_asks_a_server_that_applies_or_else_one_that_has_come_further(
    own, second, third, asked
):
    core, transfers = FakeCore(), FakeTransfers()
    core.fsm.restores.failure, core.own_release = OSError(), standby(own)
    core.state.commit_index = 0
    core.others.say("n2", release=second)
    core.others.say("n3", release=third)
    caretaker = CaretakerHandover(core, core.others, transfers)
    for now in (0.0, 0.5):
        caretaker.on_tick(now)
    assert transfers.asked == asked


@pytest.mark.parametrize(
    ("is_full", "reason"), [(True, "own disk is full"), (False, "own state machine lags")]
)
def test_an_unhealthy_leader_interrupts_no_restore_and_pauses_between_attempts(is_full, reason):
    core, transfers = FakeCore(), FakeTransfers()
    core.disk = Fake(is_full=is_full, schedule_space_check=lambda: None)
    core.compaction, core.leadership = Fake(free_disk_space=lambda _: None), None
    core.peer_indexes = list
    core.is_apply_lagging = lambda: not is_full
    health = HealthHandover(core, core.others, transfers)
    for seconds, is_busy, attempts in [(11, True, 0), (0, False, 1), (9, False, 1), (2, False, 2)]:
        core.runtime.advance(seconds)
        health.on_tick(core.runtime.now, is_busy=is_busy)
        assert transfers.asked == [reason] * attempts
