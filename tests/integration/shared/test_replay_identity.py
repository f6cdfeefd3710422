"""A replay does not silently take one class, row or inner step for another."""

import decimal
import itertools
from contextvars import ContextVar, copy_context
from dataclasses import make_dataclass
from functools import cache
from types import SimpleNamespace

import pytest

from raft.shared import sleep, step, step_key
from raft.shared.durable.context import current_context
from raft.shared.durable.task_starts import TaskStarts, task_starts
from tests.integration.shared.replay_driver import Driver

_numbers = itertools.count()


class ClientError(Exception):
    pass


def error_factory(name):
    """Return a function that creates its class at the first call, as boto3 does."""
    return cache(lambda: type(name, (ClientError,), {"__module__": "errorfactory"}))


def raise_error(get_class):
    raise get_class()


@pytest.mark.parametrize("fallback", [ClientError, KeyError])
def test_a_class_that_the_except_clause_creates_matches_in_a_new_process(fallback):
    name = f"NoSuchKey{next(_numbers)}"
    process = SimpleNamespace(get_class=error_factory(name))

    def function():
        try:
            step(raise_error, process.get_class)
        except process.get_class():
            outcome = "missing"
        except fallback:
            outcome = "outage"
        sleep(1)
        return outcome

    driver = Driver()
    driver.start(function)
    driver.attempt()
    process.get_class().__name__ = "OfAnEndedProcess"
    process.get_class = error_factory(name)

    assert driver.finish().result == "missing"
    assert driver.findings == []


def test_two_classes_with_the_name_of_an_error_cause_a_warning():
    name = f"NotFound{next(_numbers)}"
    no_secret, no_table = error_factory(name), error_factory(name)

    def function():
        try:
            step(raise_error, no_table)
        except no_secret(), no_table():
            sleep(1)

    driver = Driver()
    driver.execute(function)

    assert driver.kinds() == ["class"]


def test_objects_of_two_classes_with_the_same_fields_are_different_calls():
    driver = Driver()
    send, _ = driver.steps()
    mail, sms = (make_dataclass(name, ["to"])(1) for name in ("Mail", "Sms"))
    driver.start(lambda: [step(send, "hello", mail), sleep(1), step(send, "hello", sms)])
    driver.attempt()
    driver.deploy(lambda: [step(send, "hello", sms), sleep(1), step(send, "hello", mail)])

    assert "come in another order" in driver.finish().why
    assert driver.acts == ["hello"]


class User:
    """Has what the library reads of a Django model."""

    _meta = SimpleNamespace(pk=SimpleNamespace(attname="id"))

    def __init__(self, number):
        self._state, self.id = None, number


def test_a_replay_notices_that_a_query_has_returned_other_rows():
    active = [1, 2]

    def deactivate(user):
        active.remove(user.id)

    def function():
        for user in [User(number) for number in active]:
            step(deactivate, user)
            sleep(1)

    driver = Driver()
    driver.execute(function)

    assert (driver.kinds(), active) == (["mismatch"], [2])


@pytest.mark.parametrize("failures", [0, 1])
def test_the_key_of_an_inner_step_causes_a_warning_only_in_a_retry(caplog, failures):
    keys = []

    def charge():
        keys.append(step_key())

    def charge_all():
        step(charge)
        if len(keys) <= failures:
            raise ConnectionError

    assert Driver().execute(lambda: step(charge_all)).state == "done"
    assert caplog.text.count("has inner steps") == failures


def test_a_task_that_gets_the_child_of_an_earlier_try_logs_a_warning(caplog):
    driver, children = Driver(), []
    charge = driver.shared.durable(lambda customer: None, name="charge")

    def task():
        task_starts.set(TaskStarts(current_context.get()))
        children.append(charge.start("ann").number)
        assert ("of an earlier try" in caplog.text) == (len(children) == 2)
        if len(children) == 1:
            raise ConnectionError

    assert copy_context().run(driver.execute, task).state == "done"
    assert children == children[:1] * 2


def test_a_start_with_an_id_does_not_renumber_the_other_children_of_a_task():
    driver, children = Driver(), []
    charge = driver.shared.durable(lambda customer: None, name="charge")

    def task():
        task_starts.set(TaskStarts(current_context.get()))
        if not children:
            charge.using(id="fee").start("ann")
        children.append(charge.start("ann").number)
        if len(children) == 1:
            raise ConnectionError

    assert copy_context().run(driver.execute, task).state == "done"
    assert children == children[:1] * 2


def test_a_second_call_in_one_attempt_does_not_see_the_context_of_the_first():
    driver, language, seen = Driver(), ContextVar("language", default="en"), []
    act, fail = driver.steps()

    def function():
        seen.append((language.get(), decimal.getcontext().prec))
        language.set("de")
        decimal.getcontext().prec = 3
        try:
            try:
                step(fail, "charge", 1)
            finally:
                step(act, "release")
        except ConnectionError:
            step(act, "report")

    assert driver.execute(function).state == "done"
    assert seen == [("en", 28)] * 2


def test_a_step_that_returns_a_run_is_told_what_to_write():
    driver = Driver()

    @driver.shared.durable
    def child():
        pass

    assert "Call start(...) without step" in driver.execute(lambda: step(child.start)).why


def test_a_run_that_starts_its_own_id_logs_a_warning(caplog):
    driver = Driver()
    driver.execute(lambda: driver._function.using(id="poll").start().number)
    assert "its own id" not in caplog.text

    driver.attempt()
    assert "its own id" in caplog.text


def test_a_durable_method_warns_that_it_does_not_get_its_object(caplog):
    class Mailer:
        @Driver().shared.durable
        def send(self, to):
            pass

    assert "shared.durable(instance.send)" in caplog.text


def raise_new(cls):
    raise cls


def test_a_replayed_error_has_the_class_that_its_own_execution_has_defined():
    classes = []

    def function():
        class SkipError(Exception):
            pass

        classes.append(SkipError)
        try:
            step(raise_new, SkipError)
        except SkipError as error:
            sleep(1)
            return type(error) is SkipError

    assert Driver().execute(function).result is True


def test_a_replayed_error_does_not_keep_all_classes_of_its_name_alive():
    classes = [type("Throttled", (Exception,), {}) for _ in range(200)]

    def function():
        try:
            step(raise_new, classes[0])
        except classes[0] as error:
            sleep(1)
            return isinstance(error, classes[-1]), len(type(error).__bases__)

    assert Driver().execute(function).result == [True, 32]


def test_a_set_of_runs_has_the_same_order_in_each_replay():
    driver, sets = Driver(), []
    child = driver.shared.durable(lambda: None, name="child")

    def function():
        sets.append({child.start() for _ in range(20)})
        sleep(1)

    driver.execute(function)

    assert [run.number for run in sets[0]] == [run.number for run in sets[1]]


@pytest.mark.parametrize(("is_renamed", "kinds"), [(False, []), (True, ["renamed"])])
def test_a_retry_that_calls_another_step_logs_a_warning(is_renamed, kinds):
    driver = Driver()
    act, fail = driver.steps()
    driver.start(lambda: step(fail, "charge", 1))
    driver.attempt()
    driver.deploy(lambda: [step(act if is_renamed else fail, "charge", 1), step(act, "ship")])
    assert (driver.finish().state, driver.kinds()) == ("done", kinds)
