"""Large changes that steps make to their arguments, and the cost of long arguments in a replay."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from itertools import count, cycle

import pytest

from raft.shared import sleep, step
from raft.shared.durable.replay import execution
from raft.shared.durable.values import arguments
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow


def make_rows(length):
    return [{"id": n, "email": f"user{n}@example.org"} for n in range(length)]


def extend(state):
    state["rows"].extend(make_rows(5000))


def assign(state):
    state["rows"] = make_rows(5000)


def extend_and_fail(state):
    extend(state)
    raise ConnectionError


def fill(cache, size):
    cache.extend(bytes([n]) * 1000 for n in range(size // 5000) for _ in range(5))


def use_cache(size):
    cache = []
    step(fill, cache, size)
    sleep(1)
    return step(len, cache)


@pytest.mark.parametrize("read_into", [extend, assign, extend_and_fail])
def test_a_replay_repeats_a_change_of_5000_rows(read_into):
    def function():
        state = {"rows": []}
        with suppress(ConnectionError):
            step(read_into, state)
        sleep(1)
        return state["rows"] == make_rows(5000)

    info = (driver := Driver()).execute(function)

    assert (info.result, info.why, driver.findings) == (True, "", [])


def test_a_change_that_is_too_large_is_shown_and_does_not_stop_the_run():
    info = (driver := Driver()).execute(use_cache, 1_200_000)

    assert (info.state, info.result, driver.kinds()) == ("done", 0, ["dropped"])
    assert "step '1 fill' has made a change to an argument that is too large to record" in info.why


def test_check_replay_fails_on_a_change_that_is_too_large_even_if_nothing_reads_it():
    def function():
        step(fill, [], 1_200_000)

    with pytest.raises(ReplayError, match="too large to record"):
        check_replay(function)


def test_the_large_changes_of_a_run_share_one_allowance():
    def function():
        for _ in range(60):
            step(fill, [], 300_000)

    info = (driver := Driver()).execute(function)

    assert (info.state, driver.record.estimated_size() < 1 << 20) == ("done", True)
    assert "step '4 fill'" in info.why


def test_large_changes_leave_a_run_the_room_that_it_had(monkeypatch):
    monkeypatch.setattr(execution, "MAX_RUN_BYTES", 4 << 20)

    def function():
        step(fill, [], 900_000)
        for _ in range(68):
            step(fill, [], 60_000)
            step(bytes, 60_000)
        return step(int)

    assert Driver().execute(function).state == "done"


def test_a_large_cache_is_left_empty_and_not_filled_with_stand_ins():
    def connect(pool):
        pool.extend([object(), bytes(200)] for _ in range(1000))

    def function():
        pool = []
        step(connect, pool)
        sleep(1)
        return len(pool)

    assert Driver().execute(function).result == 0


# ---- long arguments ----


class Client:
    name = "mail"


@dataclass
class Batch:
    rows: list


def send(*_, **__) -> date:
    return date(2026, 1, 2)


@dataclass(slots=True)
class Price:
    amount: Decimal


WRAPPERS = [list, tuple, Batch, lambda rows: dict(enumerate(rows)), lambda rows: [Client(), rows]]


@pytest.mark.parametrize("wrap", WRAPPERS)
def test_a_replay_takes_no_snapshots_of_the_items_of_unchanged_long_arguments(wrap, monkeypatch):
    examined, examine = [], arguments.StepArguments._examine
    monkeypatch.setattr(
        arguments.StepArguments,
        "_examine",
        lambda self, value, path: examined.append(value) or examine(self, value, path),
    )

    def function():
        rows = make_rows(300)
        rows[150]["price"] = Price(Decimal(1))
        for batch in range(3):
            step(send, batch, rows=wrap(rows))
            sleep(1)

    info = (driver := Driver()).execute(function)

    assert (info.state, driver.findings) == ("done", [])
    assert examined.count(Price(Decimal(1))) == 3  # once for each new step, and in no replay


@pytest.mark.parametrize(("wrap", "kind"), list(zip(WRAPPERS, cycle([int, Decimal, Price]))))
def test_a_change_in_the_middle_of_a_late_long_argument_stops_the_run(wrap, kind):
    prices = count()

    def function():
        rows = make_rows(300)
        for batch in range(25):
            step(send, batch, rows=wrap(rows))
        rows[150]["price"] = kind(next(prices))
        step(send, rows=wrap(rows))
        sleep(1)

    info = Driver().execute(function)

    assert info.state != "done"
    assert "`rows`" in info.why


def test_calls_that_differ_only_in_the_middle_of_a_list_are_told_apart():
    orders = iter(["ab", "ba", "ba"])

    def middle(rows):
        return rows[150]

    def function():
        found = {each: step(middle, [0] * 150 + [each] + [0] * 150) for each in next(orders)}
        sleep(1)
        return found

    assert Driver().execute(function).result == {"a": "a", "b": "b"}


def test_a_replay_repeats_a_change_in_the_middle_of_a_long_list():
    def mark(rows):
        rows[150]["sent"] = True

    def function():
        step(mark, rows := make_rows(300))
        sleep(1)
        return rows[150]

    assert Driver().execute(function).result["sent"]


@pytest.mark.parametrize(
    "arrange",
    [
        lambda rows: [rows],
        lambda rows: [rows, rows[3], list(rows)],
        lambda rows: [rows[3], rows],
        lambda rows: [rows + rows[:1]],
        lambda rows: [[*rows, {"id": 1}], make_rows(70)],
        lambda rows: [[*rows, {"id": 1, "name": ""}]],
        lambda rows: [rows, make_rows(59), [[1]]],
        lambda rows: [rows, make_rows(58), [[1]]],
    ],
)
@pytest.mark.parametrize(
    "change",
    [
        len,
        list.reverse,
        lambda rows: rows[5].update(id=5.0),
        lambda rows: rows[5].update(id=rows[5].pop("id")),
        lambda rows: rows[-1].update(first=rows[0]),
    ],
)
def test_the_fast_path_for_rows_changes_no_record(monkeypatch, arrange, change):
    def record():
        examined = arguments.StepArguments(None, arrange(rows := make_rows(40)), {})
        change(rows)
        return examined.digest, examined.changes()

    monkeypatch.setattr(arguments, "_MAX_OBJECTS", 100)
    fast = record()
    monkeypatch.setattr(arguments, "_read_table", lambda *_: None)

    assert fast == record()
