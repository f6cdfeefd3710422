"""Test loops over a set whose calls cannot be told apart, in a process with another hash seed."""

import importlib
import sys
from collections import deque
from functools import partial

import pytest

from raft.shared import sleep, step
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver
from tests.integration.shared.set_order import Name

pytestmark = pytest.mark.slow

NAMES = [Name(each) for each in "abcd"]
mailed = []


class User:
    def __init__(self, name):
        self.name = name

    def mail(self):
        return mail(self)


def mail(user, *_):
    mailed.append(user.name)
    return f"receipt of {user.name}"


def ping():
    mailed.append("ping")
    return len(mailed)


def with_object(_, name):
    return step(mail, User(name))


def with_method(_, name):
    return step(User(name).mail)


def with_partial(_, name):
    return step(partial(mail, User(name)))


def with_closure(_, name):
    def send():
        return mail(User(name))

    return step(send)


def with_number(number, name):
    return step(mail, User(name), number, name)


each_call = pytest.mark.parametrize(
    "call", [with_object, with_method, with_partial, with_closure, with_number]
)


@pytest.fixture
def resume(monkeypatch):
    """Return a function that executes one attempt here, and the others under another seed."""
    mailed.clear()

    def resume(function, stop_after=None):
        driver = Driver()
        driver.start(function)
        driver.attempt(stop_after)
        monkeypatch.setattr(Name, "order", "dcba")
        monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)
        return driver.finish()

    return resume


def collect(call):
    receipts = {}
    for number, name in enumerate(set(NAMES)):
        receipts[name] = call(number, name)
    sleep(1)
    return receipts


@each_call
@pytest.mark.parametrize("recorded", [1, 3])
def test_a_loop_stops_before_it_repeats_an_item(resume, call, recorded):
    assert "loop over sorted(...)" in resume(partial(collect, call), recorded).why.lower()
    assert mailed == NAMES[:recorded]


def test_a_finished_loop_waits_if_its_arguments_show_that_results_would_be_swapped(resume):
    assert "was recorded with another value" in resume(partial(collect, with_number)).why


@pytest.mark.parametrize("call", [with_object, with_method, with_partial, with_closure])
def test_a_finished_loop_that_only_gathers_its_results_ends_with_a_warning(resume, call, caplog):
    info = resume(lambda: sorted(collect(call).values()))

    assert info.result == [f"receipt of {name}" for name in "abcd"]
    assert "may have got each other's results" in caplog.text


@each_call
def test_check_replay_reports_the_loop(call):
    def function():
        collect(call)

    with pytest.raises(ReplayError, match="Loop over sorted"):
        check_replay(function)


def test_a_failed_try_does_not_pass_its_key_to_another_object(resume):
    def refuse(user):
        raise ConnectionError(mail(user))

    def function():
        for name in set(NAMES):
            step(refuse, User(name))

    assert "Loop over sorted(...)" in resume(function).why
    assert mailed == ["a"]


@each_call
def test_finished_loops_that_ignore_their_results_go_on(resume, call):
    def function():
        for _ in range(2):
            for number, name in enumerate(set(NAMES)):
                call(number, name)
            sleep(1)

    assert (resume(function).state, sorted(mailed)) == ("done", sorted(NAMES * 2))


def test_a_finished_loop_with_equal_results_goes_on(resume):
    info = resume(partial(collect, lambda _, name: step(bool, User(name))))

    assert info.result == dict.fromkeys("abcd", True)


def test_a_call_that_names_its_item_gets_its_own_result(resume):
    info = resume(partial(collect, lambda _, name: step(mail, User(name), name)))

    assert info.result == {name: f"receipt of {name}" for name in "abcd"}


def test_a_half_finished_loop_of_identical_calls_goes_on(resume):
    info = resume(partial(collect, lambda *_: step(ping)), 2)

    assert sorted(info.result.values()) == [1, 2, 3, 4]


def test_a_half_finished_loop_over_numbers_goes_on(resume):
    def function():
        for number in {1, 2, 3}:
            step(mail, User(number))

    assert (resume(function, 2).state, mailed) == ("done", [1, 2, 3])


def mail_all(names):
    mailed.extend(names)


def chunks(items, size):
    for at in range(0, len(items), size):
        yield items[at : at + size]


def unique(names):
    return list(set(names))


def by_pop(names):
    todo = set(names)
    while todo:
        step(mail, User(todo.pop()))


def by_next(names):
    todo = set(names)
    while todo:
        name = next(iter(todo))
        step(mail, User(name))
        todo.remove(name)


def by_queue(names):
    todo: deque = deque(set(names))
    while todo:
        step(mail, User(todo.popleft()))


def by_index(names):
    listed = [*set(names)]
    for at in range(len(listed)):
        step(mail, User(listed[at]))


def by_slices(names):
    listed = list(set(names))
    for at in range(0, len(listed), 2):
        step(mail_all, listed[at : at + 2])


def by_chunks(names):
    for chunk in chunks(list(set(names)), 2):
        step(mail_all, chunk)


def by_dict(names):
    users = {name: User(name) for name in set(names)}
    for user in users.values():
        step(mail, user)


def by_helper(names):
    for name in unique(names)[:4]:
        step(mail, User(name))


each_loop = pytest.mark.parametrize(
    "loop", [by_pop, by_next, by_queue, by_index, by_slices, by_chunks, by_dict, by_helper]
)


@each_loop
def test_a_loop_in_the_order_of_a_set_stops_at_its_first_new_step(resume, loop):
    assert "Loop over sorted(...)" in resume(partial(loop, NAMES), 1).why
    assert mailed == NAMES[: 2 if loop in (by_slices, by_chunks) else 1]


@each_loop
def test_such_a_loop_goes_on_if_it_had_finished(resume, loop):
    assert (resume(lambda: (loop(NAMES), sleep(1))).state, mailed) == ("done", NAMES)


@each_loop
def test_such_a_loop_goes_on_if_its_set_holds_numbers(resume, loop):
    assert (resume(partial(loop, [1, 2, 3, 4]), 1).state, mailed) == ("done", [1, 2, 3, 4])


@each_loop
def test_check_replay_reports_such_a_loop_only_for_strings(loop):
    check_replay(loop, [1, 2, 3, 4])
    with pytest.raises(ReplayError, match="Loop over sorted"):
        check_replay(loop, list("abcd"))


def test_a_loop_goes_on_if_a_helper_sorts_the_set(resume):
    def in_order(names):
        return sorted(names)

    def function():
        for name in in_order(set(NAMES)):
            step(mail, User(name))

    assert (resume(function, 1).state, mailed) == ("done", NAMES)


def test_a_loop_goes_on_if_it_only_looks_things_up_in_a_set_or_its_dict(resume):
    def function():
        known = set(NAMES)
        users = {name: User(name) for name in known}
        todo = sorted(known)
        while todo:
            if (name := todo.pop(0)) in known:
                step(mail, users.pop(name))

    assert (resume(function, 1).state, mailed) == ("done", NAMES)


def without_duplicates(names):
    """Hide a set from the check of the source."""
    found = []
    found.extend(set(names))
    return found


def collect_hidden(call):
    receipts = {name: call(0, name) for name in without_duplicates(NAMES)}
    sleep(1)
    return receipts


each_hiding_call = pytest.mark.parametrize(
    "call", [with_object, with_method, with_partial, with_closure]
)


@each_hiding_call
@pytest.mark.parametrize("recorded", [1, 2, 3])
def test_a_loop_over_a_hidden_set_stops_before_it_repeats_an_object(resume, call, recorded):
    assert "Loop over sorted(...)" in resume(partial(collect_hidden, call), recorded).why
    assert len(mailed) == len(set(mailed))


def test_the_last_item_of_an_emptied_set_is_not_repeated(resume):
    assert "Loop over sorted(...)" in resume(partial(by_pop, NAMES), 3).why
    assert mailed == NAMES[:3]


@each_hiding_call
def test_a_finished_loop_over_a_hidden_set_warns_of_swapped_results(resume, call, caplog):
    assert resume(partial(collect_hidden, call)).state == "done"
    assert caplog.text.count("may have got each other's results") == 1
    assert f"at={__file__}" in caplog.text


def test_objects_in_another_order_only_warn_if_no_set_is_in_sight(resume, caplog):
    def function():
        for mirror in Name.order:  # like a random choice, which was right with 0.1.0
            step(mail, User(mirror))

    assert resume(function, 1).state == "done"
    assert "was already recorded for an object with the same content" in caplog.text


def test_an_object_whose_state_goes_round_is_not_taken_for_a_repeated_item(resume, caplog):
    client = User("a")

    def switch(client):
        client.name = "b" if client.name == "a" else "a"

    def function():
        for _ in sorted(set(NAMES)):
            step(switch, client)

    assert resume(function, 1).state == "done"
    assert "replay may differ" not in caplog.text


def sorted_in_comprehension(names):
    return [step(mail, User(name)) for name in sorted(name for name in set(names))]


def sorted_in_argument(names):
    for name in sorted(names):
        step(mail, User(name), sorted(name.upper() for name in set(names)))


def sorted_in_place(names):
    listed = list(set(names))
    listed.sort()
    for name in listed:
        step(mail, User(name))


@pytest.mark.parametrize("loop", [sorted_in_comprehension, sorted_in_argument, sorted_in_place])
def test_a_sorted_loop_is_neither_stopped_nor_reported(resume, loop):
    assert (resume(partial(loop, NAMES), 1).state, mailed) == ("done", NAMES)
    check_replay(loop, list("abcd"))


def test_check_replay_reports_a_loop_in_a_function_that_pytest_has_rewritten():
    def function(names):
        assert names
        for name in set(names):
            step(mail, User(name))

    with pytest.raises(ReplayError, match="Loop over sorted"):
        check_replay(function, list("abcd"))


# ---- source files ----

HELPER = """
def mail_each(step, mail, users, names):
    for number, name in enumerate(set(names)):
        step(mail, users(name), number)
"""
SORTED_HELPER = HELPER.replace("set(names)", "sorted(set(names))")


@pytest.fixture
def application(tmp_path, monkeypatch):
    """Return a started run whose function imports `mail_each` from a file, and that file."""
    (tmp_path / "mailing").mkdir()
    (tmp_path / "mailing" / "__init__.py").write_text(HELPER)
    (tmp_path / "campaign.py").write_text(
        "def send(*args):\n    from mailing import mail_each\n    mail_each(*args)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    mailed.clear()
    driver = Driver()
    campaign = importlib.import_module("campaign")
    driver.start(lambda: [campaign.send(step, mail, User, NAMES), sleep(1)])
    yield driver, tmp_path / "mailing" / "__init__.py"
    del sys.modules["campaign"], sys.modules["mailing"]


def finish_under_another_seed(driver, monkeypatch):
    monkeypatch.setattr(Name, "order", "dcba")
    monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)
    return driver.finish()


@pytest.mark.parametrize("text", ["", "# A comment.\n" + HELPER, SORTED_HELPER])
def test_a_loop_in_a_helper_stops_although_its_file_was_replaced(application, monkeypatch, text):
    driver, path = application
    driver.attempt(stop_after=1)
    path.write_text(text)

    assert "Loop over sorted(...)" in finish_under_another_seed(driver, monkeypatch).why
    assert (mailed, driver.findings[-1].location) == (["a"], f"{path}:3")


def test_a_helper_that_was_imported_later_is_not_judged_by_its_old_text(application, monkeypatch):
    driver, path = application
    path.write_text(SORTED_HELPER)
    driver.attempt(stop_after=1)

    assert (finish_under_another_seed(driver, monkeypatch).state, mailed) == ("done", NAMES)


def test_a_replay_opens_no_file(application, monkeypatch):
    driver, _ = application
    driver.attempt()
    opened = []
    monkeypatch.setattr("tokenize.open", opened.append)
    monkeypatch.setattr("linecache.getlines", lambda path, *_: opened.append(path))

    assert (finish_under_another_seed(driver, monkeypatch).state, opened) == ("done", [])
