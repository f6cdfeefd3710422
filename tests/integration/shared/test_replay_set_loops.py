"""Test loops over a set whose calls cannot be told apart, in a process with another hash seed."""

from collections import deque
from functools import partial

import pytest

from raft.shared import sleep, step
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver
from tests.integration.shared.test_replay import Name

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
        monkeypatch.setattr("raft.shared.durable.history._HASH_SEED", -1)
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
    assert "Loop over sorted(...)" in resume(partial(collect, call), recorded).why
    assert mailed == NAMES[:recorded]


@each_call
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


@pytest.mark.parametrize(("members", "warnings"), [(NAMES, 1), ([1, 2], 0)])
def test_a_list_that_a_step_has_made_of_a_set_of_strings_warns(resume, caplog, members, warnings):
    def function():
        unique = set(members)
        found = step(list, unique)
        sleep(1)
        return dict(zip(unique, found, strict=True))

    assert resume(function).state == "done"
    assert caplog.text.count("Pass sorted(...)") == warnings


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


def fetch(names):
    return {"prices": list(getattr(names, "name", names))}


def fetch_in_closure(names):
    def load():
        return fetch(names)

    return step(load)


@pytest.mark.parametrize(
    ("call", "warnings"),
    [
        (lambda names: step(fetch, names), 1),
        (lambda names: step(fetch, (each for each in names)), 1),
        (lambda names: step(fetch, User(names)), 1),
        (fetch_in_closure, 1),
        (lambda names: step(fetch, sorted(names)), 0),
    ],
)
@pytest.mark.parametrize("is_dict", [False, True])
def test_a_list_from_a_set_warns_however_the_step_gets_it(resume, caplog, call, warnings, is_dict):
    def function():
        members = set(NAMES)
        counts = dict.fromkeys(members)
        call(counts if is_dict else members)
        sleep(1)

    assert resume(function).state == "done"
    assert caplog.text.count("Pass sorted(...)") == warnings
