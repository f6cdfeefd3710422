"""Test which objects a replay changes on behalf of a step, and what it leaves in them."""

import enum
import functools
import itertools
import logging
import types
from collections import namedtuple
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal

import pytest
from pydantic import HttpUrl, create_model

from raft.shared import sleep, step
from raft.testing import check_replay
from tests.integration.shared.replay_driver import Driver, record_no_fingerprints

pytestmark = pytest.mark.slow

QUEUES = {"mail": []}
SERVICE = types.SimpleNamespace(outbox=[])
PACKAGE = types.ModuleType("package")
PACKAGE.mail = types.ModuleType("package.mail")
PACKAGE.mail.outbox = []


class Mailer:
    outbox = []  # noqa: RUF012 - shared on purpose


@functools.cache
def cached_outbox():
    return []


@pytest.mark.parametrize(
    "get_outbox",
    [
        lambda: QUEUES["mail"],
        lambda: SERVICE.outbox,
        lambda: Mailer().outbox,
        lambda: PACKAGE.mail.outbox,
        cached_outbox,
    ],
)
def test_a_replay_changes_only_the_objects_of_its_own_execution(get_outbox):
    driver = Driver()

    def enqueue(outbox, sent):
        outbox.append(mail := {"to": "ann"})
        sent.append(mail)

    def function():
        step(enqueue, get_outbox(), sent := [])
        step(get_outbox().append, "second")
        sleep(1)
        return sent

    driver.start(function)
    driver.attempt()
    get_outbox().clear()

    assert (driver.finish().result, get_outbox(), driver.findings) == ([{"to": "ann"}], [], [])


def test_a_replay_repeats_a_change_to_a_list_inside_a_frozendict():
    def send(boxes):
        boxes["mail"]["sent"].append("ann")

    def function():
        step(send, boxes := frozendict(limit=1, mail=frozendict(sent=[])))
        sleep(1)
        return boxes["mail"]["sent"]

    assert Driver().execute(function).result == ["ann"]


def test_a_replay_warns_and_leaves_alone_a_shared_list_that_it_had_to_create():
    driver = Driver()

    def function():
        step(cached_outbox().append, "mail")
        sleep(1)

    driver.start(function)
    driver.attempt()
    cached_outbox.cache_clear()  # as in a new process

    assert (driver.finish().state, cached_outbox(), driver.kinds()) == ("done", [], ["record"])


def test_a_list_that_was_logged_still_belongs_to_the_execution(caplog):
    log = logging.getLogger(__name__)

    def function():
        log.warning("rows=%s", rows := [])
        step(rows.append, 1)
        return rows

    assert (check_replay(function), bool(caplog.records)) == ([1], True)


class Page(list):
    number = 1


class Context(dict):
    __slots__ = ("number",)


@pytest.mark.parametrize("cls", [Page, Context])
def test_a_replay_warns_of_an_attribute_that_a_step_assigned_on_a_container(cls):
    driver = Driver()

    def function():
        step(setattr, cls(), "number", 2)
        sleep(1)

    assert (driver.execute(function).state, driver.kinds()) == ("done", ["record"])


class AttributeDict(dict):
    def __init__(self):
        self.__dict__ = self


def test_a_replay_repeats_an_attribute_that_is_an_item_of_its_dict():
    driver = Driver()

    def function():
        step(setattr, context := AttributeDict(), "number", 2)
        sleep(1)
        return context.number

    assert (driver.execute(function).result, driver.findings) == (2, [])


MEMBERS = [[f"name {number}" for number in range(200)], [64, 8, 16, 0, 32, 24], [7, 15, 23]]


class MissingError(Exception):
    def __init__(self, names):
        super().__init__("missing")
        self.names = names


@pytest.mark.parametrize("cls", [set, frozenset])
@pytest.mark.parametrize("members", MEMBERS)
def test_a_set_that_a_step_puts_into_an_argument_keeps_its_order(cls, members):
    driver = Driver()

    def load(context):
        context["names"] = cls(members)
        return list(context["names"])

    def function():
        order = step(load, context := {})
        sleep(1)
        return order == list(context["names"]) and context["names"] == cls(members)

    assert (driver.execute(function).result, driver.findings) == (True, [])


@pytest.mark.parametrize("members", MEMBERS)
def test_a_loop_over_a_set_in_a_caught_error_finishes(members):
    driver = Driver()
    act, _ = driver.steps()

    def check():
        raise MissingError(set(members))

    def function():
        try:
            step(check)
        except MissingError as error:
            names = error.names
        for name in names:
            step(act, name)
        sleep(1)
        return [names.pop() for _ in members]

    order = list(set(members))
    assert (driver.execute(function).result, driver.acts, driver.findings) == (order, order, [])


@pytest.mark.parametrize("members", MEMBERS)
def test_a_set_that_a_step_fills_keeps_its_order_or_the_replay_warns(members):
    driver = Driver()

    def collect(names):
        names.update(members)
        return list(names)

    def function():
        order = step(collect, names := set())
        sleep(1)
        return order == list(names), names == set(members)

    is_in_order, is_equal = driver.execute(function).result
    assert (is_equal, driver.kinds()) == (True, [] if is_in_order else ["record"])


@pytest.mark.parametrize(
    "hand_over",
    [
        lambda rows: (row for row in rows if row),
        lambda rows: filter(None, rows),
        lambda rows: map(lambda row: row, reversed(rows)),  # noqa: C417 - the case under test
        lambda rows: (row for _, row in enumerate(rows)),
        lambda rows: (row for row, _ in zip(rows, "ab", strict=True)),
    ],
)
def test_a_change_through_an_iterator_is_repeated(hand_over):
    def mark(rows):
        for row in rows:
            row["seen"] = True

    def function():
        rows = [{"id": 1}, {"id": 2}]
        step(mark, hand_over(rows))
        sleep(1)
        return rows

    driver = Driver()

    assert driver.execute(function).result == [{"id": 1, "seen": True}, {"id": 2, "seen": True}]
    assert driver.findings == []


@pytest.mark.parametrize(
    "callback", [lambda e: e.append, lambda e: functools.partial(list.append, e)]
)
def test_a_change_through_a_callback_is_repeated(callback):
    def import_rows(on_error):
        on_error("row 2")

    def function():
        errors = []
        step(import_rows, on_error=callback(errors))
        sleep(1)
        return errors

    assert Driver().execute(function).result == ["row 2"]


@dataclass(eq=False)
class Invoice:
    number: int
    is_paid: bool = False
    related: set = field(default_factory=set, repr=False)


def pay(invoices):
    for invoice in invoices:
        invoice.is_paid = True


def unpaid(invoices):
    yield from (each for each in invoices if not each.is_paid)


@pytest.mark.parametrize(
    "wrap",
    [
        set,
        frozenset,
        dict.fromkeys,
        unpaid,
        lambda rows: dict.fromkeys(rows).keys(),
        lambda rows: (rows[at] for at in range(2)),
        lambda rows: map(dict(enumerate(rows)).get, range(2)),
        lambda rows: next(itertools.groupby(rows, bool))[1],
        lambda rows: itertools.takewhile(bool, reversed(tuple(rows))),
    ],
)
def test_a_replay_repeats_changes_to_members_keys_and_the_items_of_any_iterator(wrap):
    def function():
        invoices = [Invoice(1), Invoice(2)]
        step(pay, wrap(invoices))
        sleep(1)
        return [each.is_paid for each in invoices]

    driver = Driver()
    assert (driver.execute(function).result, driver.findings) == ([True, True], [])


@pytest.mark.timeout(30)
def test_objects_may_refer_to_each_other_through_sets():
    def function():
        invoices = [Invoice(number) for number in range(8)]
        for each in invoices:
            each.related.update(invoices)
        step(pay, invoices)
        sleep(1)
        return all(each.is_paid for each in invoices)

    assert Driver().execute(function).result is True


CET = timezone(timedelta(hours=1), "CET")


@pytest.mark.parametrize(
    "value", [Decimal("inf"), Decimal("-0.00"), datetime(2026, 1, 2, tzinfo=CET), range(1, 9, 2)]
)
def test_a_value_that_a_step_has_stored_is_exactly_the_same_in_a_replay(value):
    def store(row):
        row["value"] = value

    def function():
        step(store, row := {})
        sleep(1)
        return repr(row["value"])

    assert Driver().execute(function).result == repr(value)


def receipt(*names):
    cls = make_dataclass("Kind", [(name, bool, False) for name in names])
    cls.__module__ = __name__
    return cls


def members(base, names):
    return base("Kind", names, module=__name__)


@pytest.mark.parametrize("is_in_error", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "make", "read", "expected"),
    [
        (members(enum.Enum, "A B"), members(enum.Enum, "A C B"), lambda c: c.B, "name", "B"),
        (members(enum.Flag, "A B"), members(enum.Flag, "C A B"), lambda c: ~c(0), "name", "A|B"),
        (
            members(enum.Enum, {"A": "a"}),
            members(enum.Enum, {"B": "a"}),
            lambda c: c.A,
            "name",
            "B",
        ),
        (members(enum.Enum, "A B"), members(enum.Enum, "B"), lambda c: c.A, "_value_", None),
        (receipt("paid", "old"), receipt("paid"), lambda c: c(True), "paid", True),
        (receipt("paid"), receipt("new", "paid"), lambda c: c(True), "paid", True),
        (receipt("paid"), receipt("is_paid"), lambda c: c(True), "is_paid", None),
        (
            namedtuple("Kind", "net tax"),
            namedtuple("Kind", "tax net"),
            lambda c: c(9, 1),
            "net",
            None,
        ),
    ],
)
def test_a_deployment_does_not_change_the_meaning_of_a_recorded_object(
    monkeypatch, caplog, old, new, make, read, expected, is_in_error
):
    def fill(found):
        if is_in_error:
            raise LookupError(make(old))
        found.append(make(old))

    def function():
        found = []
        try:
            step(fill, found)
        except LookupError as error:
            found = error.args
        sleep(1)
        return getattr(found[0], read)

    driver = Driver()
    monkeypatch.setitem(globals(), "Kind", old)
    driver.start(function)
    driver.attempt()
    monkeypatch.setitem(globals(), "Kind", new)
    info = driver.finish()

    assert ("class has changed" in caplog.text) == (expected is None)
    assert "StepError" in info.why if expected is None else info.result == expected


# ---- calls that a replay makes in another order ----


def append_item(state, name):
    state["items"].append(name)


def replace_list(state, name):
    state["items"] = [*state["items"], name]


def add_decimal(state, name):
    state["total"] += Decimal(ord(name))


def fill_replaced_dict(state, name):
    state["prices"] = state["prices"] or {}
    state["prices"][name] = 1


def add_then_discard(state, name):
    (state["seen"].add if name == "a" else state["seen"].discard)(1)


def add_key(state, name):
    state["prices"][name] = ord(name)


def add_member(state, name):
    state["seen"].add(ord(name))


def new_state():
    return {"items": [], "total": Decimal(0), "prices": {}, "seen": set()}


def state_after(change, names):
    state = new_state()
    for name in names:
        change(state, name)
    return state


def loop_with(change, orders):
    def function():
        state = new_state()
        for name in next(orders):
            step(str, name)
            step(change, state, name)
        sleep(1)
        return state

    return function


@pytest.mark.parametrize(
    "change", [append_item, replace_list, add_decimal, fill_replaced_dict, add_then_discard]
)
def test_changes_that_build_on_each_other_wait_for_the_recorded_order(change, monkeypatch):
    record_no_fingerprints(monkeypatch)
    driver = Driver()
    function = loop_with(change, itertools.chain(["ab"], itertools.repeat("ba")))

    assert "come in another order" in driver.execute(function).why

    driver.deploy(loop_with(change, itertools.repeat("ab")))
    assert driver.finish().result == state_after(change, "ab")


@pytest.mark.parametrize("change", [add_key, add_member])
def test_new_keys_and_members_are_repeated_in_any_order(change, monkeypatch):
    record_no_fingerprints(monkeypatch)
    function = loop_with(change, itertools.chain(["abc"], itertools.repeat("cab")))

    assert Driver().execute(function).result == state_after(change, "abc")


def test_changes_to_separate_objects_are_repeated_in_any_order():
    orders = itertools.chain(["ab"], itertools.repeat("ba"))

    def function():
        states = {name: new_state() for name in "ab"}
        for name in next(orders):
            step(append_item, states[name], name)
        sleep(1)
        return [each["items"] for each in states.values()]

    assert Driver().execute(function).result == [["a"], ["b"]]


def test_changes_to_the_owner_of_a_method_wait_for_the_recorded_order():
    orders = itertools.chain(["ab"], itertools.repeat("ba"))

    def function():
        names = []
        for name in next(orders):
            step(names.append, name)
        sleep(1)
        return names

    assert "come in another order" in Driver().execute(function).why


@dataclass
class Order:
    name: str
    paid: int = 0

    def charge(self):
        self.paid = ord(self.name)


@pytest.mark.parametrize(("stop_after", "finding"), [(1, "arguments"), (None, "swapped")])
def test_a_replay_notices_that_a_method_belongs_to_another_dataclass(stop_after, finding):
    driver, orders = Driver(), itertools.chain(["ab"], itertools.repeat("ba"))

    def function():
        for name in next(orders):
            step(Order(name).charge)
        sleep(1)

    driver.start(function)
    driver.attempt(stop_after)
    driver.finish()

    assert finding in driver.kinds()


def test_a_url_identifies_its_call_and_is_replayed_in_an_argument():
    orders = itertools.chain(["ab"], itertools.repeat("ba"))

    def follow(url, page):
        page["url"] = HttpUrl(f"{url}/moved")

    def function():
        pages = {"a": {}, "b": {}}
        for name in next(orders):
            step(follow, HttpUrl(f"http://shop.invalid/{name}"), pages[name])
        sleep(1)
        return [page["url"].path for page in pages.values()]

    assert Driver().execute(function).result == ["/a/moved", "/b/moved"]


def test_a_url_that_its_text_does_not_rebuild_is_reported_as_lost():
    link = create_model("Link", url=HttpUrl, __config__={"url_preserve_empty_path": True})
    driver = Driver()

    def store(row):
        row["url"] = link(url="http://shop.invalid").url

    driver.execute(lambda: [step(store, {}), sleep(1)])

    assert driver.kinds() == ["record"]


# ---- a stored object whose class a deployment has changed ----


def replay_stored_payment(monkeypatch, extra="ignore", **new_fields):
    def deploy(**fields):
        model = create_model("Payment", __module__=__name__, __config__={"extra": extra}, **fields)
        monkeypatch.setitem(globals(), "Payment", model)

    def store(row):
        row["payment"] = globals()["Payment"](state="paid", discount=9)

    def function():
        step(store, row := {})
        sleep(1)
        return dict(row["payment"])

    deploy(state=str)
    driver = Driver()
    driver.start(function)
    driver.attempt()
    deploy(**new_fields)
    return driver.finish()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"state": str, "currency": (str, "EUR")}, {"state": "paid", "currency": "EUR"}),
        ({"state": str | None}, {"state": "paid"}),
        ({}, {}),
    ],
)
def test_a_stored_object_has_the_fields_of_the_new_code(monkeypatch, caplog, fields, expected):
    assert replay_stored_payment(monkeypatch, **fields).result == expected
    assert caplog.text == ""


def test_a_stored_object_that_lacks_a_required_field_stops_the_run(monkeypatch):
    assert "StepError" in replay_stored_payment(monkeypatch, state=str, currency=str).why


def test_a_stored_object_whose_field_has_another_type_logs_a_warning(monkeypatch, caplog):
    replay_stored_payment(monkeypatch, state=enum.StrEnum("State", "paid"))

    assert "class=Payment field=state" in caplog.text


def test_a_stored_extra_that_has_become_a_field_stops_the_run(monkeypatch):
    info = replay_stored_payment(monkeypatch, extra="allow", state=str, discount=(int, 0))

    assert "StepError" in info.why


@pytest.mark.parametrize("retyped", ["cents", "fees", "untouched"])
def test_a_change_to_a_field_that_has_another_type_logs_a_warning(caplog, retyped):
    annotations = dict.fromkeys(["cents", "fees", "untouched"], list[str])

    def fill(bill):
        bill.cents = ["12"]
        bill.fees.append("1")

    def function():
        step(fill, make_dataclass("Bill", annotations.items())([], [], []))
        sleep(1)

    driver = Driver()
    driver.start(function)
    driver.attempt()
    annotations[retyped] = list[int]
    driver.finish()

    assert (f"class=Bill field={retyped}" in caplog.text) == (retyped != "untouched")


@dataclass
class CountingClient:
    calls: int = 0

    def price(self, name):
        self.calls += 1
        return ord(name)


def test_the_counter_of_a_client_does_not_stop_a_reordered_loop():
    """Release 0.1.0 finished such a run."""
    driver, orders = Driver(), itertools.chain(["abc"], itertools.repeat("cab"))

    def function():
        client = CountingClient()
        prices = {name: step(client.price, name) for name in next(orders)}
        sleep(1)
        return prices

    assert driver.execute(function).result == {"a": 97, "b": 98, "c": 99}
    assert "record" in driver.kinds()
