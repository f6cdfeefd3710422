"""Test the promises of the pages on durable functions. Each "never" and "once" there has a test."""

import asyncio
import enum
import re
import sqlite3
from array import array
from collections import ChainMap, Counter, OrderedDict, deque
from contextlib import closing, suppress
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
import requests
from markupsafe import Markup

from raft.shared import RunFailedError, changed, receive, sleep, step, step_key, wait_for
from raft.shared.fsm.commands import RemoveWorker, RenewWorker
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
PAGES = "docs/functions.md", "docs/replay-rules.md", "docs/django-tasks.md"

PROMISES = {
    "a recorded step never runs again": "test_a_recorded_step_never_runs_again",
    "That step runs once": "test_a_step_in_finally_runs_once_at_the_end",
    "The cleanup runs once": "test_a_cleanup_step_runs_once_after_the_last_try",
    "once and in order": "test_receive_returns_each_message_once_and_a_timeout_stays_a_timeout",
    "Each child run starts only once": (
        "test_children_start_once_and_their_parent_waits_without_a_thread"
    ),
    "never begins before the previous one has ended": (
        "test_a_run_begins_only_after_the_previous_one_has_ended"
    ),
    "decides once for each name": "test_an_old_run_keeps_the_old_branch_to_its_end",
}


def test_each_never_and_once_of_the_page_names_a_test():
    page = " ".join(word for name in PAGES for word in (ROOT / name).read_text().split())
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))

    assert [promise for promise in PROMISES if page.count(promise) != 1] == []
    assert [name for name in PROMISES.values() if f"def {name}(" not in tests] == []
    rest = re.sub("|".join(map(re.escape, PROMISES)), "", page)
    assert re.findall(r".{0,40}\b(?i:never|once)\b.{0,40}", rest) == []


@pytest.fixture
def driver():
    return Driver()


def test_a_recorded_step_never_runs_again(driver):
    act, fail = driver.steps()

    def function():
        step(act, "before a deployment")
        step(act, "before a wait")
        sleep(1)
        with suppress(ConnectionError):
            step(fail, "caught", 1)
        step(fail, "repeated", 2)

    run = driver.start(function, tries=2)
    assert driver.attempt(stop_after=1).state == "ready"
    assert driver.finish().state == "failed"
    run.repeat()

    assert driver.finish().state == "done"
    assert driver.acts == ["before a deployment", "before a wait", "caught", *["repeated"] * 3]


def test_with_one_try_neither_an_error_nor_a_crash_is_retried():
    failing, crashing = Driver(), Driver()
    assert failing.execute(lambda: step(failing.steps()[1], "a", 1), tries=1).state == "failed"

    crashing.start(lambda: step(crashing.steps()[0], "a"), tries=1)
    crashing.claim()
    crashing._send(RemoveWorker(-1))
    crashing._send(RenewWorker(-1, "", {"f": 0}, 10**18, 0, []))

    assert crashing.finish().state == "failed"
    assert (failing.acts, crashing.acts) == (["a"], [])


def fetch():
    response = requests.Response()
    response.status_code, response._content = 404, b'{"code": "gone"}'
    response.raise_for_status()


def test_a_handler_that_logs_an_unrecorded_attribute_goes_on(driver):
    def function():
        try:
            step(fetch)
        except requests.HTTPError as error:
            sleep(1)
            return [f"{error.response}", error.response.status_code]

    assert driver.execute(function).result == ["<Response [404]>", 404]


def read_code(response):
    with suppress(Exception):
        return response.json()["code"]


@pytest.mark.parametrize("read", [read_code, lambda response: step(read_code, response)])
def test_a_handler_cannot_swallow_an_unrecorded_attribute(driver, read):
    def function():
        try:
            step(fetch)
        except requests.HTTPError as error:
            sleep(1)
            step(driver.steps()[0], read(error.response))

    info = driver.execute(function)

    assert (info.state, driver.acts) == ("failed", [])
    assert "Response.json" in info.why
    assert [each.name for each in info.steps] == ["1 fetch", "2 sleep"]


def test_a_replay_repeats_what_a_step_changed_even_if_the_step_raised(driver):
    def discount(order, error=None):
        order["cents"] -= 300
        if error:
            raise error

    def function(order):
        step(discount, order)
        with suppress(KeyError):
            step(discount, order, KeyError)
        sleep(1)
        return order

    assert driver.execute(function, {"cents": 1000}).result == {"cents": 400}
    assert driver.findings == []


def mark_rows(rows):
    for row in rows:
        (row[1] if type(row) is tuple else row)["n"] += 1


@pytest.mark.parametrize("mapping", [dict, OrderedDict])
@pytest.mark.parametrize("view", ["values", "items"])
def test_a_replay_repeats_what_a_step_changed_through_a_dict_view(driver, mapping, view):
    def function():
        rows = mapping(b={"n": 1}, a={"n": 5})
        step(mark_rows, getattr(rows, view)())
        sleep(1)
        return rows

    assert driver.execute(function).result == {"b": {"n": 2}, "a": {"n": 6}}
    assert driver.findings == []


def test_a_replay_repeats_what_a_step_changed_through_a_special_method(driver):
    def fetch(on_price):
        on_price("tea", 3)

    def function():
        prices = {}
        step(fetch, prices.__setitem__)
        step(prices.__setitem__, "milk", 2)
        sleep(1)
        return prices

    assert (driver.execute(function).result, driver.findings) == ({"tea": 3, "milk": 2}, [])


def test_a_replay_does_not_change_a_lasting_dict_again_through_its_view(driver):
    rows = {"a": {"n": 1}}

    def function():
        step(mark_rows, rows.values())
        sleep(1)

    driver.start(function)
    driver.attempt()
    rows["a"]["n"] = 1

    assert (driver.finish().state, rows) == ("done", {"a": {"n": 1}})


def test_a_replay_does_not_fill_a_lasting_list_again(driver):
    outbox = []

    def function():
        step(outbox.append, "mail")
        sleep(1)

    driver.start(function)
    driver.attempt()
    assert outbox.pop() == "mail"

    assert (driver.finish().state, outbox) == ("done", [])


def test_sets_in_arguments_results_answers_and_messages_are_sorted(driver):
    letters = "abcdefghijklmnop"

    def function(given):
        found = given, step(set, letters), wait_for("answer"), receive("message")
        return ["".join(each) for each in found]

    run = driver.start(function, set(letters))
    run.answer("answer", set(letters))
    run.send("message", set(letters))

    assert driver.finish().result == [letters] * 4


class Status(enum.StrEnum):
    PAID = "paid"


def test_values_change_on_their_way_through_the_log_as_the_page_says(driver):
    zone = ZoneInfo("Europe/Berlin")
    values = [(1,), Status.PAID, datetime(2026, 3, 28, 12, tzinfo=zone), Counter("a")]
    seen = []

    def function(given):
        seen.extend([given, step(values.copy)])

    driver.execute(function, values)
    driver.shared.durable(function)(values)

    assert seen.pop(2) is values  # the argument of the direct call
    for each in seen:
        assert list(map(type, each)) == [list, str, datetime, dict]
        assert (each[2], each[2].tzinfo.utcoffset(None)) == (values[2], timedelta(hours=1))


def test_a_parent_that_repeats_its_child_stops_instead_of_getting_the_old_failure(driver):
    child = driver.shared.durable(lambda: 1, name="child")

    def parent():
        run = child.start()
        step(run.cancel)
        with suppress(RunFailedError):
            run.result()
        step(run.repeat)
        with suppress(RunFailedError):
            run.result()

    info = driver.execute(parent)
    assert info.state == "failed"
    assert "Start a new run" in info.why


def test_a_frozenset_becomes_a_set_and_an_infinite_decimal_a_float(driver):
    def function(*values):
        return [type(each).__name__ for each in values]

    values = frozenset({1}), Decimal("Infinity"), Decimal("NaN")
    assert driver.execute(function, *values).result == ["set", "float", "float"]


def fetch_row():
    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        return database.execute("select 1 as a").fetchone()


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (fetch_row, [1]),
        (lambda: range(2), [0, 1]),
        (lambda: deque([1], maxlen=1), [1]),
        (lambda: array("i", [1]), [1]),
        (lambda: memoryview(b"a"), [97]),
        (lambda: bytearray(b"a"), b"a"),
        (lambda: ChainMap({"a": 1}, {"a": 2}), {"a": 1}),
        (lambda: Markup("<b>"), "<b>"),
        (lambda: Decimal("-0"), Decimal(0)),
    ],
)
def test_other_types_become_the_plain_types_that_the_page_names(driver, make, expected):
    def convert():
        return make()

    assert driver.execute(lambda: repr(step(convert))).result == repr(expected)


@pytest.mark.parametrize("member", [(1, 2), UUID(int=1), Decimal(1), 2**70])
def test_a_set_that_cannot_be_recorded_says_which_members_are_allowed(driver, member):
    info = driver.execute(lambda: step(set, [member]))

    assert info.state == "failed"
    assert "set members must be strings, bytes, floats or 64-bit integers" in info.why


def test_a_retry_keeps_its_key_if_new_code_inserts_a_step_of_another_name(driver):
    act, fail = driver.steps()

    def new():
        step(act, "fee")
        step(fail, "order", 1)

    driver.start(lambda: step(fail, "order", 1))
    driver.attempt()
    driver.deploy(new)

    assert (driver.finish().state, driver.acts) == ("done", ["order", "fee", "order"])
    assert driver.keys[0] == driver.keys[2] != driver.keys[1]


def test_concurrent_tasks_of_a_step_see_the_same_key_at_each_try(driver):
    keys = []

    async def charge(item):
        await asyncio.sleep(0)
        keys.append(f"{step_key()}-{item}")

    async def charge_all():
        await asyncio.gather(*map(charge, "ba" if keys else "ab"))
        if len(keys) == 2:
            raise ConnectionError

    assert driver.execute(lambda: step(charge_all)).state == "done"
    assert keys[:2] == keys[:1:-1]


def test_changed_in_a_handler_counts_as_handling_the_error(driver):
    def function():
        try:
            step(driver.steps()[1], "a", 1)
        except ConnectionError:
            changed("alert")
            raise

    assert (driver.execute(function).state, driver.acts) == ("failed", ["a"])
