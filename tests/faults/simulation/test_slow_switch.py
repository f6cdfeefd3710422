"""Test that a switch of releases does not wait long for a slow server."""

import pytest

from raft.engine.releases.deployments import Deployments
from raft.engine.releases.labels import SEALED
from tests.faults.simulation.switch import SEEDS, Switch

pytestmark = pytest.mark.quick


def switch_with(seed, slow_down):
    """Return how long a switch pauses the writes, and who has led since the seal."""
    switch, pauses, leaders = Switch(seed), [], []

    def story():
        switch.begin()
        slow, quick, old = switch.hosts
        release = old.node._core.features.release
        switch.cluster.wait_for(lambda: release.label == SEALED, 5, "the seal")
        slow_down(slow)
        switch.cluster.on_leader = lambda host: leaders.append(host.id)
        began = switch.scheduler.now
        switch.write(quick)
        pauses.append(switch.scheduler.now - began)
        switch.write(slow)

    switch.scheduler.run(story)
    return pauses[0], leaders


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.full(keep=3)
def test_a_switch_waits_one_election_timeout_for_a_slow_restore(seed):
    pause, leaders = switch_with(seed, lambda host: setattr(host.fsm, "delay", 8.0))

    assert 1.0 < pause < 2.0
    assert leaders == ["n2"]


@pytest.mark.parametrize("seed", SEEDS)
def test_leadership_does_not_go_back_while_a_slow_host_stores_the_new_term(seed):
    pause, leaders = switch_with(seed, lambda host: setattr(host.disk, "vote_seconds", 3.0))

    assert leaders[-1:] == ["n2"]
    assert "n3" not in leaders
    assert pause < 3.0


def test_a_long_snapshot_is_polled_less_often_and_still_noticed_soon(monkeypatch):
    switch, ticks, on_tick = Switch(0), [], Deployments.on_tick

    def story():
        switch.begin()
        new, _, old = switch.hosts
        snapshot = old.fsm.snapshot
        old.fsm.snapshot = lambda: switch.scheduler.sleep(6.0) or snapshot()
        switch.cluster.wait_for(
            lambda: old.node._core.features.release.label == SEALED, 5, "a seal"
        )
        monkeypatch.setattr(Deployments, "on_tick", lambda self: ticks.append(1) or on_tick(self))
        began = switch.scheduler.now
        switch.write(new)
        assert 6.0 <= switch.scheduler.now - began < 6.5
        assert len(ticks) < 200  # at the shortest interval, there would be over 300

    switch.scheduler.run(story)
