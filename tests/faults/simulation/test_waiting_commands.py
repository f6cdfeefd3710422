"""Test what happens to the commands that wait in the leader's line, on three simulated servers.

`run_program` fails if a refused command is applied, if one is applied twice, or if an import loses
its order.
"""

import re

import pytest

from raft import RaftState
from tests.faults.simulation.programs.world import (
    FOLLOWER,
    LEADER,
    PLACES,
    Group,
    Outcome,
    Setup,
    apply_within,
    random_arrivals,
    run_program,
)

COST = 0.02  # seconds, so the window has about a dozen commands

with_and_without_sessions = pytest.mark.parametrize(
    "setup", [Setup(is_exactly_once=False), Setup()], ids=["plain", "sessions"]
)


def waiting_commands(world):
    return world.hosts[LEADER].node._core.leadership.hooks.commands.waiting()


def start_import(world, rows, cost=COST, enqueue_timeout=None):
    """Start an import, and return once most of its rows wait in the line."""
    group = world.import_rows([cost] * rows, enqueue_timeout)
    world.scheduler.sleep(0.5)
    assert waiting_commands(world) > min(rows / 2, 500)
    return group


def on_leader(world, work):
    world.spawn(LEADER, work)
    world.join()


def ask(world, place, question):
    """Return what `question` returns for a host's node, on a thread of that host."""
    host, answers = world.hosts[place], []
    host.process.spawn("operator", lambda: answers.append(question(host.node))).join()
    return answers[0]


# ---- plain `apply` ----


def test_an_import_keeps_its_order_and_all_its_rows_while_others_are_refused():
    def program(world):
        rows, arrivals = start_import(world, 200), random_arrivals(100, 4.0, seed=1)
        views = world.stream(LEADER, arrivals, [COST] * len(arrivals), 1.0, apply_within)
        return rows, views, world.stream(FOLLOWER, arrivals, [COST] * len(arrivals), 1.0)

    rows, views, calls = run_program(program, Setup())

    assert (len(rows), rows.failures()) == (200, 0)
    for each in views, calls:
        assert each.successes() > 0
        assert each.count(Outcome.REFUSED) > 0


def test_an_import_that_never_blocks_leaves_no_gaps():
    rows = run_program(lambda world: start_import(world, 3000, 0.001, enqueue_timeout=0), Setup())

    assert (len(rows), rows.failures()) == (3000, 0)


@pytest.mark.parametrize("place", [LEADER, FOLLOWER], ids=["leader", "follower"])
def test_an_import_does_not_starve_a_call(place):
    def program(world):
        start_import(world, 400)
        return world.pool(place, 1, [COST] * 3, timeout=2.0)

    assert run_program(program, Setup()).successes() == 3


# ---- `apply(within=...)` ----


def test_a_burst_with_deadlines_ends_in_time_and_leaves_no_backlog():
    def program(world):
        burst = world.burst(LEADER, [COST] * 300, 1.0, apply_within)
        world.join()
        return burst, world.pool(LEADER, 1, [COST], 0.5, apply_within)

    burst, later = run_program(program, Setup())

    assert burst.longest() < 1.01
    assert burst.successes() >= 0.8 / COST
    assert burst.count(Outcome.REFUSED) >= 300 - 1.5 / COST
    assert later.failures() == 0


# ---- a leader that leaves ----


@pytest.mark.parametrize("transfer", [False, True], ids=["stop", "transfer and stop"])
def test_a_clean_stop_appends_the_waiting_commands(transfer):
    def program(world):
        rows = start_import(world, 200)
        on_leader(world, lambda node: node.shutdown(transfer=transfer).result())
        commands = world.hosts[FOLLOWER].machine.commands
        world.scheduler.sleep(10.0)
        return rows, commands

    rows, commands = run_program(program, Setup())

    assert commands == [each.payload for each in rows.requests]


def test_a_transfer_appends_the_waiting_commands():
    def program(world):
        rows = start_import(world, 200)
        on_leader(world, lambda node: node.leadership_transfer().result())
        assert world.hosts[LEADER].node.state() is RaftState.FOLLOWER
        return rows

    assert run_program(program, Setup()).successes() == 200


@with_and_without_sessions
def test_waiting_calls_move_to_the_next_leader_after_a_transfer(setup):
    def program(world):
        calls = [world.burst(place, [COST] * 50, timeout=20.0) for place in PLACES]
        world.scheduler.sleep(0.5)
        assert waiting_commands(world) > 50
        on_leader(world, lambda node: node.leadership_transfer().result())
        return Group.merge(calls)

    assert run_program(program, setup).successes() == 150


@with_and_without_sessions
def test_waiting_calls_move_to_the_next_leader_after_a_stop(setup):
    def program(world):
        calls = world.burst(FOLLOWER, [COST] * 150, timeout=20.0)
        world.scheduler.sleep(0.5)
        assert waiting_commands(world) > 50
        on_leader(world, lambda node: node.shutdown().result())
        return calls

    assert run_program(program, setup).successes() == 150


# ---- what the operator hears ----


def test_every_host_stays_ready_during_a_long_import():
    def program(world):
        rows, ready = start_import(world, 300, cost=0.1), set()
        world.pool(FOLLOWER, 1, [COST] * 20, timeout=1.0)
        for _ in range(25):
            world.scheduler.sleep(1.0)
            ready |= {ask(world, place, lambda node: node.is_ready()) for place in PLACES}
        assert waiting_commands(world) > 0
        return rows, ready

    rows, ready = run_program(program, Setup())

    assert (rows.failures(), ready) == (0, {True})


def test_the_leader_reports_a_backlog_that_waits_in_the_line():
    def program(world):
        start_import(world, 300)
        leader = world.hosts[LEADER].node
        assert leader.last_index() - leader.applied_index() < 0.5 / COST
        during = ask(world, LEADER, lambda node: node.explain())
        world.join()
        world.scheduler.sleep(2.0)
        return during, ask(world, LEADER, lambda node: node.explain())

    (finding,), afterwards = run_program(program, Setup())

    assert re.search(r"is 2\d\d entries behind, and takes 20 ms for each", finding)
    assert afterwards == []
