"""Test that a replayed step never gets the result of a call with other arguments."""

import traceback
from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from functools import partial
from itertools import count

import pytest

from raft.shared import changed, current_run, sleep, step, wait_for
from raft.shared.durable.values.fingerprints import take_fingerprint
from tests.integration.shared.replay_driver import Driver, record_no_fingerprints

pytestmark = pytest.mark.slow

CACHE = {}


@dataclass(frozen=True)
class Order:
    number: int
    notes: tuple[str, ...] = ()

    def charge(self):
        return "receipt"


def charge(order, currency="EUR"):
    return "receipt"


def replay(first, second):
    """Record what `first` calls, replay the run with `second`, and return the run's state."""
    driver = Driver()
    driver.execute(lambda: [first(), wait_for("go")][0])
    driver.deploy(lambda: [second(), wait_for("go")][0])
    driver.run.answer("go")
    return driver.finish()


def define(source, module):
    exec(source, names := {"__name__": module})
    return names["charge"]


@pytest.mark.parametrize(
    ("first", "second", "parameter"),
    [
        ((charge, 1), (charge, 2), "order"),
        ((charge, "order-12"), (charge, "order-21"), "order"),
        ((charge, [1, 2]), (charge, [2, 1]), "order"),
        ((charge, {"id": 1}), (charge, {"id": 2}), "order"),
        ((charge, date(2030, 1, 1)), (charge, date(2030, 1, 2)), "order"),
        ((charge, Order(1)), (charge, Order(2)), "order"),
        ((charge, 1), (charge, 1, "USD"), "currency"),
        ((charge, 1, "USD"), (charge, 1), "currency"),
        ((partial(charge, order=1),), (partial(charge, order=2),), "order"),
        ((Order(1).charge,), (Order(2).charge,), "self"),
        ((max, 1, 2), (max, 1, 3), "*args"),
    ],
)
def test_a_run_waits_and_names_the_argument_that_differs(first, second, parameter):
    # Each execution makes copies, because the test's own objects are long-lived.
    info = replay(lambda: step(*deepcopy(first)), lambda: step(*deepcopy(second)))

    assert info.state == "waiting"
    assert f"was recorded with another value for `{parameter}`" in info.why


@pytest.mark.parametrize("position", [0, 700])
@pytest.mark.parametrize(
    "wrap",
    [list, dict.fromkeys, lambda ids: list(map(Order, ids)), lambda ids: [{"id": i} for i in ids]],
    ids=["list", "dict", "dataclasses", "rows"],
)
def test_a_run_waits_if_one_item_of_a_large_argument_differs(wrap, position, monkeypatch):
    def in_other_process():
        monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)
        ids = list(range(1000, 2500))
        ids[position] = 9999
        return step(charge, wrap(ids))

    info = replay(lambda: step(charge, wrap(range(1000, 2500))), in_other_process)

    assert "was recorded with another value for `order`" in info.why


def test_a_waiting_run_goes_on_once_the_code_passes_the_recorded_argument():
    driver, orders = Driver(), count()

    assert driver.execute(lambda: [step(charge, next(orders)), sleep(1)]).state == "waiting"

    driver.deploy(lambda: [step(charge, 0), sleep(1)])
    assert driver.finish().result == ["receipt", None]


@pytest.mark.parametrize("has_id", [False, True])
def test_a_parent_does_not_get_the_child_of_another_order(has_id):
    driver, orders = Driver(), count(1)
    child = driver.shared.durable(charge)

    def parent():
        order = next(orders)
        (child.using(id=order) if has_id else child).start(order)
        sleep(1)

    assert "'1 start charge' was recorded with another value" in driver.execute(parent).why


@pytest.mark.parametrize(("has_ids", "parameter"), [(False, "order"), (True, "ids")])
def test_start_many_does_not_get_the_children_of_other_orders(has_ids, parameter):
    driver, orders = Driver(), count(2)
    child = driver.shared.durable(charge)

    def parent():
        numbers = [1, next(orders)]
        child.start_many(((each,) for each in numbers), numbers if has_ids else None)
        sleep(1)

    assert f"was recorded with another value for `{parameter}`" in driver.execute(parent).why


def test_the_calls_of_start_many_may_gain_an_argument():
    driver = Driver()
    child = driver.shared.durable(define("def charge(order, *tips): ...", "payments"))
    driver.execute(lambda: [child.start_many([(1,), (2,)]), wait_for("go")][1])

    driver.deploy(lambda: [child.start_many([(1, 5), (2, 5)]), wait_for("go")][1])
    driver.run.answer("go")

    assert driver.finish().state == "done"


def test_a_run_that_began_without_fingerprints_keeps_its_rule_for_later_steps(monkeypatch):
    driver, clock = Driver(), count()

    def function():
        for _ in range(3):
            step(charge, next(clock))
            sleep(1)

    driver.start(function)
    record_no_fingerprints(monkeypatch)
    driver.attempt()
    monkeypatch.undo()

    assert driver.finish().state == "done"


@pytest.mark.parametrize(
    ("signature", "args", "named"),
    [
        ("order, currency='EUR'", (1,), {}),
        ("order, currency='USD'", (1,), {}),
        ("order, currency='EUR'", (1, "EUR"), {}),
        ("order, currency='EUR'", (), {"order": 1}),
        ("order, currency='EUR', tip=0", (1,), {"tip": 5}),
        ("client, order", (object(), 1), {}),
    ],
)
def test_a_step_may_move_and_gain_parameters(signature, args, named):
    moved = define(f"def charge({signature}): ...", "payments")

    info = replay(lambda: step(charge, 1), lambda: step(moved, *args, **named))

    assert info.result == "receipt"


def test_a_dataclass_may_gain_fields_with_defaults_and_another_name():
    new_fields = [("tip", int, 5), ("tags", list, field(default_factory=list))]
    purchase = make_dataclass("Purchase", [("number", int), *new_fields])

    info = replay(lambda: step(charge, Order(1)), lambda: step(charge, purchase(1)))

    assert info.result == "receipt"


@pytest.mark.parametrize("convert", [list, ", ".join, "\n".join, dict.fromkeys])
@pytest.mark.parametrize("size", [2, 20_000])
def test_an_argument_may_have_the_order_of_a_set_in_another_process(convert, size, monkeypatch):
    names = [f"sku{n}" for n in range(size)]

    def in_other_process():
        monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)
        return step(charge, convert(names[::-1]))

    info = replay(lambda: step(charge, convert(names[:])), in_other_process)

    assert info.result == "receipt"


def fail():
    raise ConnectionError


def fill(cache):
    cache[len(cache)] = 1


def with_traceback():
    try:
        step(fail)
    except ConnectionError:
        step(charge, traceback.format_exc())


def with_try():
    step(charge, current_run().is_replaying)


@pytest.mark.parametrize(
    "call",
    [with_traceback, with_try, lambda: step(charge, current_run()), lambda: step(fill, CACHE)],
)
def test_a_difference_that_the_replay_itself_causes_does_not_stop_the_run(call):
    assert Driver().execute(lambda: [call(), sleep(1)]).state == "done"


def test_the_stored_form_of_a_fingerprint_does_not_change():
    order = {"order": Order(1, ("gift",)), "day": date(2030, 1, 1), "tags": {"a", "b"}}

    assert take_fingerprint((charge, [order], None)).hex() == "9398db9c7da9b6ce883f000000000000"


def test_the_advice_for_an_edited_argument_lets_the_run_continue():
    driver = Driver()
    act, _ = driver.steps()

    def mail(text):
        step(act, text)
        sleep(1)

    driver.start(lambda: mail("Recieve"))
    driver.attempt()
    driver.deploy(lambda: mail("Receive"))
    assert '`new if changed("name") else old`' in driver.finish().why

    driver.deploy(lambda: mail("Receive" if changed("typo") else "Recieve"))

    assert (driver.finish().state, driver.acts) == ("done", ["Recieve"])
