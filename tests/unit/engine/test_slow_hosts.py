"""Test how a server measures its host, and which hosts the leader calls slow."""

from types import SimpleNamespace as Fake

import pytest

from raft.engine.diagnostics.explain import find_problems
from raft.engine.diagnostics.slow_hosts import DelayMeter
from raft.status.findings import Kind, problem_texts
from raft.status.release_state import ReleaseReport
from tests.unit.engine.cores import leader_with
from tests.unit.engine.host_delays import LOSSY, QUICK, SLOW_DISK, THROTTLED, delays_of, report_of

# The delays of a host's processor, disk and link.
BUSY = None, None, 0.05  # or of an earlier version


def findings(*hosts, leading_for=60.0):
    return find_problems(leader_of(*hosts, leading_for=leading_for))


def leader_of(own, *others, leading_for=60.0):
    names = [f"n{number + 2}" for number in range(len(others))]
    core = leader_with(**{name: {} for name in names})
    core.state.leader_since = core.runtime.monotonic() - leading_for
    core.status.delays, now = delays_of(own), core.runtime.wall_time_ns() / 1e9
    core.leadership.stats |= {i: report_of(h, now) for i, h in zip(names, others, strict=True)}
    return core


@pytest.mark.parametrize(
    ("hosts", "causes"),
    [
        ([QUICK, QUICK, QUICK], []),
        ([QUICK, THROTTLED, QUICK], ["processor of n2"]),
        ([QUICK, QUICK, SLOW_DISK], ["disk of n3"]),
        ([QUICK, LOSSY, QUICK], ["link of n2"]),
        ([THROTTLED, LOSSY, LOSSY], ["processor of n1"]),
        ([QUICK, THROTTLED, QUICK, SLOW_DISK, QUICK], ["processor of n2", "disk of n4"]),
        ([THROTTLED, THROTTLED, (0.03, 0.002, 0.0)], []),
        ([SLOW_DISK] * 3, []),
        ([LOSSY] * 3, []),
        ([BUSY, LOSSY, LOSSY], []),
        ([QUICK, BUSY, QUICK], []),
        ([THROTTLED, BUSY, BUSY], []),
    ],
)
def test_only_a_host_that_is_much_slower_than_the_others_is_named(hosts, causes):
    assert [each.cause for each in findings(*hosts)] == causes


def test_a_new_leader_does_not_judge_the_links_yet():
    assert findings(QUICK, LOSSY, QUICK, leading_for=3.0) == []


def test_a_slow_host_is_a_forecast_and_only_a_leader_is_advised_to_transfer():
    (leader,), (follower,) = findings(THROTTLED, QUICK, QUICK), findings(QUICK, THROTTLED, QUICK)

    assert (leader.kind, leader.servers, problem_texts([leader])) == (Kind.FORECAST, ["n1"], [])
    assert "`raft transfer`" in str(leader)
    assert "transfer" not in str(follower)


def test_a_slow_leader_is_not_advised_to_transfer_while_all_others_stand_by():
    core, standby = leader_of(THROTTLED, QUICK, QUICK), ReleaseReport("new", "standby")
    for name, stats in core.leadership.stats.items():
        core.leadership.stats[name] = stats._replace(report=stats.report._replace(release=standby))

    (forecast,) = [each for each in find_problems(core) if each.cause == "processor of n1"]

    assert "transfer" not in str(forecast)


@pytest.mark.parametrize(("host", "advice"), [(THROTTLED, "CPU quota"), (QUICK, "FSM.apply")])
def test_the_first_advice_about_a_backlog_depends_on_the_processor(host, advice):
    core = leader_of(host, QUICK, QUICK)
    core.fsm.backlog, core.fsm.seconds_per_entry = lambda: 500, 0.01

    (backlog,) = [each for each in find_problems(core) if each.kind == Kind.BACKLOG]

    assert advice in backlog.steps[0]


def measure(rounds):
    """Return the delays after rounds, each with a lateness and with the share of a core in use."""
    clock = Fake(now=0.0, used=0.0)
    core = Fake(
        runtime=Fake(monotonic=lambda: clock.now, random=lambda: 0.5),
        state=Fake(last_log_index=lambda: int(clock.now * 10)),
        disk=Fake(average_write_seconds=0.04),
        status=Fake(),
    )
    meter = DelayMeter(core, lambda: clock.used)
    for lateness, share in rounds:

        def wait(seconds, lateness=lateness, share=share):
            clock.now += seconds + lateness
            clock.used += share * (seconds + lateness)

        core.main_exited = Fake(wait=wait)
        assert meter.sleep(1.0)
    return core.status.delays


def test_a_throttled_process_reports_its_delays():
    assert measure([(0.03, 0.2)] * 60) == pytest.approx((0.03, 0.04), rel=0.01)


def test_one_long_pause_is_no_slow_processor():
    assert measure([(0.0, 0.1)] * 20 + [(5.0, 0.0)]).processor < 0.006


def test_a_busy_process_does_not_blame_its_host():
    busy, calm = [(0.05, 1.0)] * 30, [(0.0, 0.1)]

    assert measure(busy) is measure(busy + 10 * calm) is None
    assert measure(busy + 30 * calm).processor < 0.001
