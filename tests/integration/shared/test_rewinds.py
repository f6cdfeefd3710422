"""After a rewind, no call silently gets the step key of another."""

import pytest

from raft.shared import receive, step, step_key
from tests.integration.shared.replay_driver import Driver

WARNING = "this step key belonged to a call with other arguments"


def rewind(driver):
    assert driver.run.repeat(after=0)
    return driver.finish()


def fail():
    raise ConnectionError


@pytest.mark.parametrize(
    ("rows_after", "uses_key", "warnings"), [("ab", True, 0), ("b", True, 1), ("b", False, 0)]
)
def test_a_step_that_gets_the_key_of_another_item_logs_a_warning(
    caplog, rows_after, uses_key, warnings
):
    driver, rows = Driver(), ["a", "b"]

    def charge(_row):
        return uses_key and step_key()

    def function():
        for row in step(rows.copy):
            step(charge, row)
        step(fail)

    driver.execute(function, tries=1)
    rows[:] = rows_after
    rewind(driver)
    assert caplog.text.count(WARNING) == warnings
    rewind(driver)  # the service still knows the key from the first execution
    assert caplog.text.count(WARNING) == warnings


@pytest.mark.parametrize(("amount", "is_stopped"), [(-5, False), (500, True)])
def test_another_message_after_a_rewind_stops_the_run(amount, is_stopped):
    driver, amounts = Driver(), [amount, -5]
    ledger = driver.shared.durable(lambda: receive("m"), name="ledger").start()

    def function():
        ledger.send("m", step(amounts.pop))
        step(fail)

    driver.execute(function, tries=1)
    assert ("Pass send() an id" in rewind(driver).error) == is_stopped
    assert len(driver.fsm.runs.store.runs[ledger.number].answers) == 1


def test_a_child_with_other_arguments_after_a_rewind_names_the_way_out():
    driver, amounts, children = Driver(), [500, 500, -5], []
    charge = driver.shared.durable(lambda _amount: None, name="charge")

    def function():
        children.append(charge.start(step(amounts.pop)))
        step(fail)

    driver.execute(function, tries=1)
    assert "free_id=True" in rewind(driver).error
    assert children[0].cancel()
    assert children[0].delete(free_id=True)
    rewind(driver)
    assert children[1].look().args == [500]


def test_a_new_run_with_a_freed_id_sends_its_own_messages():
    driver = Driver()
    ledger = driver.shared.durable(lambda: receive("m"), name="ledger").start()
    driver.execute(lambda: ledger.send("m"))

    for _ in range(2):
        driver.run = driver._function.using(id="again").start()
        driver.finish()
        assert driver.run.delete(free_id=True)

    assert len(driver.fsm.runs.store.runs[ledger.number].answers) == 3
