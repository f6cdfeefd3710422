"""Test generators, iterators and retry libraries in durable functions that are replayed."""

import csv
import gc
import importlib.util
import itertools
import sys
import threading

import pytest

from raft.shared import sleep, step
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow


def take_two(items):
    return list(itertools.islice(items, 2))


@pytest.mark.parametrize("make", [iter, lambda items: (each for each in items)])
def test_a_step_does_not_get_an_iterator_that_a_replay_has_rewound(make):
    driver = Driver()
    act, _ = driver.steps()

    def send_batches():
        items = make([1, 2, 3, 4])
        while batch := step(take_two, items):
            step(act, batch)
            sleep(1)

    driver.start(send_batches)
    info = driver.finish()
    assert (info.state, driver.acts) == ("failed", [[1, 2]])
    assert "Pass each step a list" in info.why
    with pytest.raises(ReplayError, match="Pass each step a list"):
        check_replay(send_batches)


def test_steps_may_get_iterators_of_their_own_or_share_one_that_outlives_the_run():
    lasting = iter(range(100))

    def function():
        own = [step(take_two, iter([n, n, n])) for n in (1, 2)]
        return own, step(take_two, lasting), step(take_two, lasting)

    assert check_replay(function) == [[[1, 1], [2, 2]], [0, 1], [2, 3]]


def test_a_generator_of_a_suspended_run_runs_no_step_in_another_run(monkeypatch):
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)
    first, second, kept = Driver(), Driver(), []
    act, _ = first.steps()

    def pages():
        try:
            yield step(act, "open")
        finally:
            step(act, "close")

    def reader():
        cycle = [pages()]
        cycle.append(cycle)
        kept.append(cycle)
        next(cycle[0])
        sleep(1)

    def bystander():
        kept.clear()
        gc.collect()

    first.start(reader)
    first.attempt()
    second.start(bystander)
    assert second.finish().state == "done"
    assert (first.acts, list(second.record.steps)) == (["open"], [])


def test_a_step_runs_while_another_thread_collects_garbage():
    collecting, done = threading.Event(), threading.Event()

    class Slow:
        def __del__(self):
            collecting.set()
            done.wait(30)

    def collect():
        cycle = [Slow()]
        cycle.append(cycle)
        del cycle
        gc.collect()

    def function():
        return step(abs, -1)

    thread = threading.Thread(target=collect)
    gc.disable()
    try:
        thread.start()
        assert collecting.wait(30)
        assert check_replay(function) == 1
    finally:
        done.set()
        thread.join()
        gc.enable()


def test_sleep_takes_a_subclass_of_float():
    class DoSleep(float):  # what tenacity passes to its `sleep`
        pass

    def function():
        sleep(DoSleep(0.5))
        return "rested"

    assert check_replay(function) == "rested"


@pytest.mark.parametrize("folder", ["site-packages", "dist-packages"])
def test_a_library_outside_the_environment_may_catch_everything_around_a_wait(tmp_path, folder):
    path = tmp_path / folder / "retrying.py"
    path.parent.mkdir()
    path.write_text(
        "def call(function, note):\n"
        "    try:\n"
        "        return function()\n"
        "    except BaseException as error:\n"
        "        note(error)\n"
        "        raise\n"
    )
    spec = importlib.util.spec_from_file_location("retrying", path)
    library = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(library)
    driver = Driver()
    driver.start(lambda: library.call(lambda: sleep(1), repr))
    assert driver.finish().state == "done"


@pytest.mark.parametrize("make", [iter, csv.reader, csv.DictReader, itertools.cycle])
@pytest.mark.parametrize("wrap", [iter, lambda rest: itertools.chain(itertools.islice(rest, 2))])
def test_a_rewound_iterator_is_also_found_inside_another(make, wrap):
    def function():
        items = make(list("abcde"))
        step(take_two, wrap(items))
        sleep(1)
        step(take_two, wrap(items))

    assert "Pass each step a list" in Driver().execute(function).why


def test_steps_may_get_the_groups_of_one_iterator():
    def function():
        return [step(list, group) for _, group in itertools.groupby(list("aabcc"))]

    assert check_replay(function) == [["a", "a"], ["b"], ["c", "c"]]


def test_steps_may_share_an_iterator_in_a_long_lived_object():
    settings = {"ids": itertools.count()}

    def function():
        return [step(next, settings["ids"]) for _ in range(2)]

    assert check_replay(function) == [0, 1]


def test_a_step_may_exhaust_zip_longest_and_change_its_items():
    def mark(pairs):
        for row, price in pairs:
            row["price"] = price

    def function():
        rows = [{}, {}]
        step(mark, itertools.zip_longest(rows, [3]))
        sleep(1)
        return rows

    assert Driver().execute(function).result == [{"price": 3}, {"price": None}]
