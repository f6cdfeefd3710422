"""Test the version 4 commands on runs, on a state machine without a node.

RAFT_TEST_SEEDS sets the number of random histories.
"""

import os
import random
from collections import Counter

import pytest

from raft.encoding.results import decode_result
from raft.encoding.values import load_value
from raft.shared import SharedFullError
from raft.shared.fsm import commands as c
from raft.shared.fsm.run_commands import CANCEL_STEP, MAX_STEPS, message_signal
from tests.integration.shared.tables import (
    DAY,
    MOSTS,
    TTL,
    MachineV4,
    check_invariants,
    draw_command,
    packed,
    restored,
)


@pytest.fixture
def machine():
    return MachineV4()


# ---- cancel ----

ENDINGS = {
    "its step is recorded": lambda machine, run: machine.record(run),
    "the worker confirms its ownership": lambda machine, run: machine.record(run, ""),
    "the function returns": lambda machine, run: machine.report(run, "done"),
    "the step raises": lambda machine, run: machine.report(run, "waiting"),
    "the worker quits": lambda machine, _: machine.do("quit", -1),
    "the worker's lease expires": lambda machine, _: machine.tick(15),
    "the worker has forgotten it": lambda machine, _: machine.do(
        "work", -1, "me", MOSTS, TTL, 0, [], after=3
    ),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_cancelled_run_keeps_its_place_until(ending, machine):
    run, following = machine.begin("f"), machine.start("f")

    assert machine.stop(run.number)
    assert machine.ask("result", run.number) == b"cancelled"
    assert machine.take(-2) is None
    assert not machine.do("repeat", run.number, None)
    assert not machine.send(c.DeleteRun(run.number, free_id=False))

    assert not ENDINGS[ending](machine, run)
    assert machine.take(-2).number == following
    stored = machine.run(run.number)
    assert (stored.state, stored.result, stored.error) == ("failed", b"cancelled", "cancelled")


def test_the_last_step_of_a_cancelled_run_is_recorded_and_no_other(machine):
    run = machine.begin()
    machine.stop(run.number)

    assert not machine.record(run, "charge")
    assert not machine.record(run, "ship", 1)
    assert machine.do("repeat", run.number, None)
    assert machine.steps(machine.take()) == ["charge"]


def test_an_earlier_worker_cannot_end_a_cancelled_run(machine):
    stale = machine.begin()
    machine.do("quit", -1)
    run = machine.take(-2)
    machine.stop(run.number)

    assert not machine.record(stale)
    assert machine.steps(run) == []
    assert not machine.run(run.number).has_ended


def test_the_end_of_a_cancelled_step_wakes_an_idle_worker(machine):
    run = machine.begin("f")
    machine.start("f")
    machine.stop(run.number)
    machine.take(-2)
    poll = machine.ask("look", -2)

    machine.record(run)

    assert poll.result(20) is True


# ---- cancel with cleanup ----


def test_a_run_that_has_not_begun_needs_no_cleanup(machine):
    number = machine.send(c.StartRun("g", "", b"", b"", DAY, 0, 0, 0))

    assert machine.interrupt(number)
    assert machine.run(number).state == "failed"
    assert not machine.interrupt(number)


def test_a_late_answer_does_not_move_the_place_of_a_cancel(machine):
    run = machine.begin()
    machine.do("answer", run.number, "answer early", b"")
    machine.report(run, "waiting", DAY, "answer late", "wait_for late")

    assert machine.interrupt(run.number)
    machine.do("answer", run.number, "answer late", b"")

    [(name, _, signals)] = machine.take().steps
    assert (name, decode_result(signals)) == (CANCEL_STEP, ["answer early"])


@pytest.mark.parametrize("ending", [each for each in ENDINGS if each != "the function returns"])
def test_an_executing_run_gets_its_cancel_when(ending, machine):
    run = machine.begin()

    assert machine.interrupt(run.number)
    assert (machine.run(run.number).state, machine.steps(run)) == ("running", [])
    ENDINGS[ending](machine, run)

    assert not machine.record(run, "ship", len(machine.steps(run)))
    assert machine.steps(machine.take(-2)) == ["charge"] * ("recorded" in ending) + [CANCEL_STEP]


@pytest.mark.parametrize(
    ("ending", "tries"),
    [("its step is recorded", 1), ("the step raises", 1), ("the worker's lease expires", 2)],
)
def test_only_a_crash_uses_up_a_try_of_the_cleanup(ending, tries, machine):
    run = machine.begin()
    machine.interrupt(run.number)
    ENDINGS[ending](machine, run)

    assert machine.take(-2).tries == tries


def test_a_run_that_ends_before_it_gets_its_cancel_forgets_it(machine):
    run = machine.begin()
    machine.interrupt(run.number)
    machine.report(run, "failed")
    machine.do("repeat", run.number, None)

    assert machine.steps(machine.take()) == []


def test_a_cleanup_may_wait_and_only_a_plain_cancel_ends_it(machine):
    run = machine.begin()
    machine.interrupt(run.number)
    machine.record(run)
    machine.report(machine.take(), "waiting", DAY, alarm="sleep")

    assert machine.interrupt(run.number)
    assert (machine.run(run.number).state, machine.steps(run)[1:]) == ("waiting", [CANCEL_STEP])
    assert machine.stop(run.number)
    assert machine.run(run.number).has_ended


def test_clients_get_the_23_fields_that_0_1_0_expects(machine):
    number = machine.start()
    machine.send(c.SendMessage(number, "user", b"", b"key"))
    machine.do("work", -1, "me", MOSTS, TTL, 0, [])
    claimed = machine.do("next", -1, None)
    machine.interrupt(number)

    rows = [claimed, machine.ask("run", number), *machine.ask("runs", "", "", 10)]
    assert [len(row) for row in rows] == [23, 23, 23]


def test_a_snapshot_omits_the_new_fields_while_they_are_empty(machine):
    machine.start()

    [(_, data)] = machine.table.runs.store.snapshot_rows()()
    assert len(load_value(data)) == 23


# ---- messages ----


def test_messages_are_numbered_per_name_and_a_repeated_key_is_dropped(machine):
    number = machine.start()
    sent = [("a", b"1", b"k"), ("a 1", b"2", b""), ("a", b"3", b"k"), *[("a", b"4", b"")] * 2]

    assert all(machine.send(c.SendMessage(number, *each)) for each in sent)
    assert machine.run(number).answers == {
        message_signal("a", 1): b"1",
        message_signal("a 1", 1): b"2",
        message_signal("a", 2): b"4",
        message_signal("a", 3): b"4",
    }


def test_an_ended_run_confirms_a_repeated_message_and_takes_no_new_one(machine):
    run = machine.begin()
    machine.send(c.SendMessage(run.number, "a", b"", b"old"))
    machine.report(run, "done")

    assert machine.send(c.SendMessage(run.number, "a", b"", b"old")) is True
    assert machine.send(c.SendMessage(run.number, "a", b"", b"new")) is False


def test_a_full_run_takes_only_the_message_that_it_waits_for(machine):
    run = machine.begin()
    answers = {message_signal("a", n + 1): b"" for n in range(MAX_STEPS)}
    machine.table.runs.store.put(run._replace(answers=answers))
    message = c.SendMessage(run.number, "a", b"", b"key")

    assert machine.send(message) is None
    machine.report(run, "waiting", None, message_signal("a", MAX_STEPS + 1), "receive")
    assert machine.send(message) is True
    assert machine.run(run.number).state == "ready"


# ---- making room ----


@pytest.mark.parametrize("free_id", [False, True])
def test_a_deleted_run_frees_its_space_and_on_request_its_id(free_id, machine):
    run = machine.begin(key="order")
    assert not machine.send(c.DeleteRun(run.number, free_id))
    machine.report(run, "failed", DAY)

    assert machine.send(c.DeleteRun(run.number, free_id))
    assert machine.table.runs.store.bytes == 0
    assert (machine.start(key="order") != run.number) == free_id


def test_deleting_a_run_does_not_free_the_id_of_its_successor(machine):
    run = machine.begin(key="order")
    machine.report(run, "done", DAY)
    machine.send(c.DeleteKeys("runs/g", ["order"], None))
    successor = machine.start(key="order")

    assert machine.send(c.DeleteRun(run.number, free_id=True))
    assert machine.start(key="order") == successor


def test_a_full_cluster_accepts_what_runs_wait_for_and_what_ends_them(machine, monkeypatch):
    asking, listening, sleeping = (machine.begin() for _ in range(3))
    machine.report(asking, "waiting", None, "answer a", "wait_for a")
    machine.report(listening, "waiting", None, message_signal("a", 1), "receive")
    machine.report(sleeping, "waiting", DAY, alarm="sleep")
    monkeypatch.setattr("raft.shared.fsm.machine._MAX_STATE_BYTES", 1000)

    assert machine.send(c.SignalWaitingRun(asking.number, "answer a", b""))
    for _ in range(2):  # a retry gets the same result
        assert machine.send(c.SendMessage(listening.number, "a", b"", b"key"))
    for command in (
        c.SignalWaitingRun(sleeping.number, "", b""),
        c.SignalWaitingRun(asking.number, "answer b", b""),
        c.SendMessage(listening.number, "a", b"", b""),
    ):
        with pytest.raises(SharedFullError, match="or runs that have ended"):
            machine.send(command)
    assert machine.interrupt(sleeping.number)
    assert machine.stop(sleeping.number)
    assert machine.send(c.DeleteRun(sleeping.number, free_id=True))


@pytest.mark.parametrize(
    ("state", "is_enabled", "kept"), [("failed", False, 2), ("failed", True, 4), ("done", True, 2)]
)
def test_failed_runs_are_not_limited_once_version_4_is_enabled(
    state, is_enabled, kept, machine, monkeypatch
):
    monkeypatch.setattr("raft.shared.fsm.run_commands._MAX_FINISHED_RUNS", 2)
    if is_enabled:
        machine.send(c.EnableV4())
    machine.table = restored(machine.table)
    for _ in range(4):
        machine.report(machine.begin(), state, DAY)

    assert len(machine.table.runs.store.runs) == kept


# ---- random histories ----


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("RAFT_TEST_SEEDS", "5"))))
def test_a_server_that_restores_every_few_commands_agrees_with_one_that_never_does(
    seed, machine, monkeypatch
):
    monkeypatch.setattr("raft.shared.fsm.run_commands._MAX_FINISHED_RUNS", 2)
    chance, store, reached = random.Random(seed), machine.table.runs.store, Counter()
    other = restored(machine.table)
    for _ in range(1000):
        command = draw_command(chance, list(store.runs.values())[-8:], machine.now)
        result = machine.send(command, after=chance.choice([0, 0, 0.5, 1]))
        assert other.apply(machine.log) == result, command
        check_invariants(store)
        if chance.random() < 0.2:
            assert packed(other) == packed(machine.table)
            other = restored(other)
            assert other.runs.store.runs == store.runs
            for run in store.runs.values():
                reached["cancelling"] += run.state == "failed" and not run.has_ended
                reached["pending"] += run.cancel_pending
                reached["keys"] += bool(run.message_keys)

    assert len(+reached) == 3, reached
