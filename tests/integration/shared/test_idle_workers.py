"""One idle worker is told of a run, and the others only if that one does not claim it."""

import threading

import pytest

from raft.shared.fsm.commands import StartRun, encode, head_of
from raft.shared.fsm.queries import Reminder
from raft.shared.fsm.work_exchange import ExchangeWork
from tests.integration.shared.tables import MOSTS, TTL, Machine

TIMEOUT = 20.0  # seconds
WORKERS = -1, -2, -3


@pytest.fixture
def machine(monkeypatch):
    """Return a machine with a worker on each host, whose reminder never fires by itself."""
    monkeypatch.setattr(Reminder, "request", lambda _: None)
    machine = Machine()
    for number in WORKERS:
        machine.do("work", number, "me", MOSTS, TTL, 0, [], session=f"n{-number}/1-aa")
    return machine


def start(machine, host):
    return machine.do("start", "g", "", b"", b"", 0, 0, 0, 0, session=f"{host}/2-bb")


def told(polls):
    return [number for number, poll in polls.items() if poll.done()]


@pytest.mark.parametrize("waiting", WORKERS)
@pytest.mark.parametrize(("host", "chosen"), [("n1", -1), ("n2", -2), ("n4", -3)])
def test_each_server_chooses_the_same_worker(machine, waiting, host, chosen):
    poll = machine.ask("look", waiting)
    start(machine, host)
    assert poll.done() == (waiting == chosen)


def test_a_busy_worker_is_not_chosen(machine):
    start(machine, "n1")
    machine.do("next", -1, None)
    polls = {number: machine.ask("look", number) for number in WORKERS}
    start(machine, "n1")
    assert told(polls) == [-3]


@pytest.mark.parametrize(("is_claimed", "expected"), [(True, [-1]), (False, [-1, -2, -3])])
def test_the_reminder_tells_the_others_of_a_run_that_is_still_ready(machine, is_claimed, expected):
    polls = {number: machine.ask("look", number) for number in WORKERS}
    start(machine, "n1")
    if is_claimed:
        machine.do("next", -1, None)
    machine.table.run_queries._remind_idle_workers()
    assert told(polls) == expected


@pytest.mark.slow
def test_a_paused_worker_does_not_hold_up_a_run():
    machine = Machine()
    for number in WORKERS:
        machine.do("work", number, "me", MOSTS, TTL, 0, [], session=f"n{-number}/1-aa")
    poll = machine.ask("look", -2)
    start(machine, "n1")
    assert poll.result(TIMEOUT)


@pytest.mark.parametrize("idle_seconds", [0.0, 1.0])
def test_no_request_for_a_reminder_is_lost(monkeypatch, idle_seconds):
    monkeypatch.setattr("raft.shared.fsm.queries._REMINDER_IDLE_SECONDS", idle_seconds)
    calls = threading.Semaphore(0)
    reminder = Reminder("raft-shared-remind", 0.0, calls.release)
    for _ in range(300):
        reminder.request()
        assert calls.acquire(timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("function", "delay", "expected"), [("g", 0, [-1]), ("g", 1, []), ("f", 0, []), ("h", 0, [])]
)
def test_one_free_worker_is_told_of_a_start_that_its_node_forwards(
    machine, function, delay, expected
):
    polls = {number: machine.ask("look", number) for number in WORKERS}
    is_due = machine.table.anticipate(encode(StartRun(function, "", b"", b"", delay, 0, 0, 0)))
    assert (told(polls), is_due) == (expected, bool(expected))


def test_a_malformed_command_is_left_to_the_state_machine(machine):
    poll = machine.ask("look", -1)
    machine.table.anticipate(encode(StartRun([], "", b"", b"", 0, 0, 0, 0)))
    machine.table.anticipate(head_of(StartRun))
    assert not poll.done()
    assert not machine.table.is_from_busy_worker(head_of(ExchangeWork))
