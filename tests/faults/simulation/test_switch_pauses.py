"""Kill one host at each stage of a switch, and measure the pause of writes in virtual time.

n1 and n2 get the new release, so n3 leads the switch. `pytest -s` prints the pauses.
"""

import pytest

from raft.engine.releases.labels import SEALED
from raft.types import RaftState
from tests.faults.simulation.switch import SEEDS, Switch


def has_state(core):
    return core.release_report().state == "sealed"


# Each stage begins when its condition first holds for the old host and the new ones.
STAGES = {
    "sealing": lambda old, _: old.leadership and "switching" in old.leadership.hooks.write_obstacle,
    "saving": lambda old, _: old.features.release.label == SEALED,
    "sending": lambda old, _: has_state(old) and not old.snapshotter.is_busy(),
    "restoring": lambda old, new: has_state(old) and any(i.fsm.restores.requested for i in new),
    "one restored": lambda _, new: any(map(has_state, new)),
    "both restored": lambda _, new: all(map(has_state, new)),
    "handover": lambda old, _: old.leadership and old.leadership.transfers.target(),
    "election": lambda _, new: any(i.state.role is RaftState.CANDIDATE for i in new),
    "opening": lambda _, new: any(i.leadership for i in new),
    "open": lambda _, new: any(i.release_report().state == "active" for i in new),
}
ONLY_COPY = {("sealing", "n3"), ("saving", "n3"), ("sending", "n3")}
CASES = [(s, host) for s in STAGES for host in ("n1", "n2", "n3") if (s, host) not in ONLY_COPY]


class InterruptedSwitch(Switch):
    def measure(self, stage, victim):
        """Return the election timeouts from a kill until each survivor has completed a write."""
        self.begin()
        *new, old = (host.node._core for host in self.hosts)

        def on_step(process):
            self.cluster.check(process)
            if STAGES[stage](old, new):
                self.scheduler.on_step = self.cluster.check
                self.kill(self.cluster.servers[victim])
                self.killed_at = self.scheduler.now

        self.scheduler.on_step = on_step
        self.cluster.wait_for(lambda: len(self.cluster.live_servers()) == 2, 10, stage)
        for host in self.cluster.live_servers():
            self.write(host)
        return (self.scheduler.now - self.killed_at) / old.config.election_timeout


def pause_after_kill(stage, victim, seed):
    switch, pauses = InterruptedSwitch(seed), []
    switch.scheduler.run(lambda: pauses.append(switch.measure(stage, victim)))
    return pauses[0]


@pytest.mark.parametrize(("stage", "victim"), CASES)
@pytest.mark.full(keep=4)
def test_writes_resume_within_two_election_timeouts_of_a_kill(stage, victim, monkeypatch):
    monkeypatch.setattr("raft.testing.simulation.runtime._STALL_PROBABILITY", 0.0)

    longest = max(pause_after_kill(stage, victim, seed) for seed in SEEDS)

    print(f"{stage}, {victim} killed: {longest:.2f} election timeouts")
    assert longest < 2


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("errors", "attempts", "state"), [(2, 2, "active"), (100, 5, "failed")])
@pytest.mark.full(keep=2)
def test_a_restore_that_meets_an_io_error_is_tried_a_few_times(seed, errors, attempts, state):
    switch, found = Switch(seed), []

    def story():
        switch.begin()
        for host in switch.hosts[:2]:
            host.fsm.restores_to_fail = errors
        switch.scheduler.sleep(40)
        for host in switch.hosts[:2]:
            switch.write(host)
            found.append((host.fsm.failed_restores, host.node._core.release_report().state))

    switch.scheduler.run(story)

    assert found == [(attempts, state)] * 2
