"""Test `check_replay`, which needs no node."""

import asyncio
import collections
import inspect
import itertools
import os
import random
import sys
import tempfile
import threading
import tracemalloc
from functools import partial

import pytest

from raft.shared import (
    RunFailedError,
    Shared,
    changed,
    receive,
    sleep,
    step,
    step_key,
    wait_for,
)
from raft.testing import ReplayError, check_replay

pytestmark = pytest.mark.slow

YEAR = 365 * 86400


@pytest.fixture
def shared():
    shared = Shared(
        f"unix://{tempfile.gettempdir()}/absent-{os.getpid()}.sock"
    )  # no node listens there
    yield shared
    shared.close()


def echo(value):
    return value


def error_of(function, *args, **named):
    with pytest.raises(ReplayError) as caught:
        check_replay(function, *args, **named)
    return str(caught.value)


def assert_blames_the_marked_line(message, function):
    lines, first = inspect.getsourcelines(inspect.unwrap(function))
    [(number, line)] = [each for each in enumerate(lines, first) if "# here" in each[1]]
    assert f" at {__file__}:{number}\n    {line.strip()}\n" in message


def test_a_faithful_function_returns_its_result_and_runs_each_step_once(shared):
    keys, calls = [], []

    def note():
        keys.append(step_key())

    @shared.durable
    def sell(order, *, cents):
        calls.append(order)
        step(note)
        sleep(YEAR)
        step(note)
        return [order, cents, wait_for("approved"), wait_for("thanked", timeout=YEAR)]

    assert check_replay(sell, 17, cents=900, answers={"approved": "yes"}) == [17, 900, "yes", None]
    assert len(set(keys)) == len(keys) == 2
    assert len(calls) == 1 + 1 + 5  # the first execution; replays at the start, and after each call


def test_messages_arrive_in_order_and_then_time_out(shared):
    @shared.durable
    def chat():
        replies = []
        while (text := receive("user", timeout=60)) is not None:
            replies.append(step(str.upper, text))
        return replies

    assert check_replay(chat, messages={"user": ["a", "b"]}) == ["A", "B"]


def test_messages_must_be_lists():
    with pytest.raises(TypeError, match=r"write \{'user': \['hi'\]\}"):
        check_replay(echo, 1, messages={"user": "hi"})


def test_a_wait_that_never_ends_is_named(shared):
    @shared.durable
    def sell():
        return wait_for("approved")

    assert "waits for answer approved. Pass what it waits for" in error_of(sell)


def test_a_changing_value_is_traced_to_the_line_that_made_it(shared):
    @shared.durable
    def sell():
        step(echo, 1)
        coupon = random.random()  # here
        sleep(60)
        step(echo, coupon)

    message = error_of(sell)

    assert_blames_the_marked_line(message, sell)
    assert "`coupon` was 0." in message
    assert "The replay calls the step echo(" in message


def test_a_branch_on_state_that_a_step_changes_is_blamed(shared):
    sent = set()

    @shared.durable
    def welcome(user):
        if user not in sent:  # here
            step(sent.add, user)
        sleep(60)

    assert_blames_the_marked_line(error_of(welcome, "ada"), welcome)


def test_a_changing_argument_is_blamed_at_its_step(shared):
    numbers = itertools.count()

    @shared.durable
    def sell():
        step(partial(echo, next(numbers)))  # here

    assert_blames_the_marked_line(error_of(sell), sell)


def test_a_changing_result_is_blamed_at_the_return(shared):
    @shared.durable
    def draw():
        step(echo, 1)
        return random.random()  # here

    assert_blames_the_marked_line(error_of(draw), draw)


def test_a_lost_change_of_a_closure_is_found_even_beyond_a_wait(shared):
    @shared.durable
    def sell():
        total = 0

        def add():
            nonlocal total
            total += 5

        step(add)  # here
        sleep(60)
        step(echo, 1)
        return total

    message = error_of(sell)

    assert_blames_the_marked_line(message, sell)
    assert "`total` was 5, but is 0 in the replay" in message


class Cart:
    total = 0

    def add(self):
        self.total += 5


def test_a_lost_change_of_an_object_is_found_when_another_step_gets_it(shared):
    def charge(cart):
        return cart.total

    @shared.durable
    def sell():
        cart = Cart()
        step(cart.add)  # here
        step(charge, cart)

    assert_blames_the_marked_line(error_of(sell), sell)


def test_a_read_of_an_error_that_was_not_recorded_is_blamed(shared):
    def decline():
        error = ConnectionError()
        error.cart = Cart()
        raise error

    @shared.durable
    def sell():
        try:
            step(decline)
        except ConnectionError as error:
            return error.cart.add()  # here

    assert_blames_the_marked_line(error_of(sell), sell)


def test_differences_that_reach_no_step_and_no_result_pass(shared):
    client = Cart()

    def use(client, connection):
        client.add()

    @shared.durable
    def sell():
        pause = random.random()
        step(use, client, threading.Lock())
        sleep(pause)
        step(use, client, object())
        return "sold"

    assert check_replay(sell) == "sold"


def test_a_loop_over_the_functions_own_set_is_reported(shared):
    @shared.durable
    def mail(names):
        for name in set(names):  # here
            step(echo, name)

    assert_blames_the_marked_line(error_of(mail, ["a", "b"]), mail)
    assert check_replay(mail, [1, 2]) is None  # numbers have the same order in every process


def test_an_answer_that_is_reread_in_a_loop_is_reported(shared):
    @shared.durable
    def review():
        drafts = 0
        while True:
            verdict = wait_for("review")  # here
            drafts = step(echo, drafts + 1)
            if verdict == "yes" or drafts == 3:
                return drafts

    message = error_of(review, answers={"review": "no"})

    assert_blames_the_marked_line(message, review)
    assert "receive" in message


def test_a_swallowed_verdict_is_reported(shared):
    @shared.durable
    def sell():
        try:
            step(object)
        except Exception:  # noqa: BLE001
            return "unpaid"

    assert "cannot be recorded" in error_of(sell)


def test_retries_handlers_and_cleanups_pass(shared):
    calls = []

    def fail(name, times):
        calls.append(name)
        if calls.count(name) <= times:
            raise ConnectionError(name)

    @shared.durable(pause=3600)
    def sell():
        try:
            try:
                step(fail, "handled", 9)
            finally:
                step(calls.append, "release")
        except ConnectionError as error:
            step(echo, str(error))
        if changed("retries"):
            step.using(tries=3, pause=YEAR)(fail, "using", 2)
        step(fail, "retried", 1)

    check_replay(sell)

    assert calls == ["handled", "release", *["using"] * 3, *["retried"] * 2]


def test_a_failed_run_raises_its_error(shared):
    @shared.durable
    def sell():
        step(int, "x")

    with pytest.raises(RunFailedError) as caught:
        check_replay(sell)

    assert isinstance(caught.value.__cause__, ValueError)


def test_children_and_shared_primitives_work_without_a_node(shared):
    @shared.durable
    def number(offset):
        sleep(YEAR)
        return step(count) + offset

    def count():
        with shared.lock("count"):
            return shared.counter("invoices").add()

    def await_in_step():
        return number.start(100).result()

    @shared.durable
    def bill():
        return [number.start(10).result(), step(await_in_step)]

    assert check_replay(bill) == check_replay(bill) == [11, 102]


def test_children_are_checked_too(shared):
    @shared.durable
    def draw():
        return random.random()  # here

    @shared.durable
    def parent():
        return draw.start().result()

    assert_blames_the_marked_line(error_of(parent), draw)


def test_an_undecorated_function_gets_its_arguments_as_from_the_log():
    def kind(value):
        return type(value).__name__

    assert check_replay(kind, (1, 2)) == "list"


def test_the_tracer_of_a_debugger_sees_the_steps_and_is_restored():
    seen, before = [], sys.gettrace()

    def tracer(frame, *_):
        seen.append(frame.f_code)

    def sell():
        step(echo, 1)

    sys.settrace(tracer)
    try:
        check_replay(sell)
        after = sys.gettrace()
    finally:
        sys.settrace(before)

    assert after is tracer
    assert echo.__code__ in seen


def test_steps_that_overlap_in_time_are_reported(caplog):
    barrier = threading.Barrier(3, timeout=10)

    def meet():
        return barrier.wait()

    async def gather():
        return await asyncio.gather(*(asyncio.to_thread(step, meet) for _ in range(3)))

    def function():
        return asyncio.run(gather())

    assert "inside one step" in error_of(function)
    assert caplog.text.count("while another step") == 1


def test_steps_that_take_turns_on_other_threads_are_not_reported():
    async def in_turns():
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(step, divmod, 1, 0)
        return [await asyncio.to_thread(step, echo, each) for each in "ab"]

    def function():
        return asyncio.run(in_turns())

    assert check_replay(function) == ["a", "b"]


def read_rows(count):
    return [{"id": n, "email": f"user{n}@example.org"} for n in range(count)]


def test_a_loop_over_500_rows_is_traced_without_copying_them_at_each_line():
    def group():
        by_id, seen, text = collections.defaultdict(list), set(), ""
        for row in step(read_rows, 500):
            by_id[row["id"] % 100].append(row["id"])
            seen.add(row["email"])
            text += str(row)

    tracemalloc.start()
    try:
        check_replay(group)
        assert tracemalloc.get_traced_memory()[1] < 50 << 20
    finally:
        tracemalloc.stop()


def test_a_long_loop_gets_few_replays_which_still_find_a_difference_in_its_middle():
    executions = []

    def send_all(odd_row):
        executions.append(None)
        for row in step(read_rows, 500):
            step(len, [len(executions)] if row["id"] == odd_row else row)

    check_replay(send_all, None)

    assert len(executions) < 80
    with pytest.raises(ReplayError, match="differs at"):
        check_replay(send_all, 260)
