"""Test that a replayed function means what a single execution means, or stops with advice."""

import logging
from asyncio import CancelledError
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from types import MethodType

import pytest

from raft.shared import RunFailedError, StepError, changed, receive, sleep, step, step_key, wait_for
from raft.shared.durable.replay.findings import failing_step
from raft.shared.fsm.commands import RemoveWorker, RenewWorker
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver, record_no_fingerprints
from tests.integration.shared.set_order import Name

pytestmark = pytest.mark.slow


@pytest.fixture
def driver():
    return Driver()


@pytest.fixture
def act(driver):
    return driver.steps()[0]


@pytest.fixture
def fail(driver):
    return driver.steps()[1]


def without_source(text, **names):
    exec(text, names := globals() | names)
    return names["function"]


# ---- a record belongs to its call ----


def test_in_an_old_run_a_changing_argument_borrows_its_record_with_a_warning(
    driver, act, monkeypatch
):
    record_no_fingerprints(monkeypatch)
    clock = count()

    def function():
        first = step(act, "first", next(clock))
        sleep(1)
        return [first, step(act, "second", next(clock))]

    assert driver.execute(function).result == driver.acts == ["first", "second"]
    [finding] = driver.findings
    line = function.__code__.co_firstlineno + 1
    assert (finding.kind, finding.location) == ("arguments", f"{__file__}:{line}")


def test_a_date_that_matches_a_later_record_does_not_swap_results(driver, act, monkeypatch):
    record_no_fingerprints(monkeypatch)
    days = iter([1, 2, 2, 2])

    def function():
        found = [step(act, next(days)), step(act, next(days))]
        sleep(1)
        return found

    assert driver.execute(function).result == [1, 2]


def test_an_inserted_call_of_the_same_step_makes_the_run_wait_for_other_code(driver, act):
    driver.execute(lambda: [step(act, "charge"), wait_for("go")])
    driver.deploy(lambda: [step(act, "reserve"), step(act, "charge"), wait_for("go")])
    driver.run.answer("go")

    assert "'1 act' was recorded with another value" in driver.finish().why
    assert driver.acts == ["charge"]


def test_a_changed_constant_that_would_repeat_a_call_gets_advice_that_names_changed(
    driver, act, caplog
):
    def remind(term):
        for week in range(4):
            step(act, term - 7 * week)
            receive("week")

    driver.start(lambda: remind(28)).send("week")
    driver.finish()
    driver.deploy(lambda: remind(35))
    driver.run.send("week")

    for _ in range(2):
        assert '`new if changed("name") else old`' in driver.finish().why
    assert driver.acts == [28, 21]
    assert caplog.text.count("waiting for a worker with matching code") == 1


def test_a_warning_is_logged_once_for_each_run_and_line(driver, act, caplog, monkeypatch):
    record_no_fingerprints(monkeypatch)
    clock = count()

    def function():
        for _ in range(5):
            step(act, next(clock))
            sleep(1)

    driver.execute(function)
    assert caplog.text.count("recorded with other arguments") == 1
    driver.run = driver._function.start()
    driver.finish()
    assert caplog.text.count("recorded with other arguments") == 2


def test_the_warning_about_inner_keys_is_not_repeated_at_each_retry(driver, fail, caplog):
    def outer():
        step(fail, "inner", 3)

    assert driver.execute(lambda: step(outer)).state == "done"
    assert caplog.text.count("a retried step has inner steps") == 1


def senders_of_two_modules(act):
    source = "def send(): return act(__name__)"
    modules = [{"__name__": name, "act": act} for name in ("mail", "sms")]
    for module in modules:
        exec(source, module)
    return [module["send"] for module in modules]


def senders_of_two_classes(act):
    class Channel:
        def send(self):
            return act(type(self).__name__.lower())

    class Mail(Channel):
        pass

    class Sms(Channel):
        pass

    return Mail().send, Sms().send


def senders_of_one_decorator(act):
    def without_wraps(function):
        def wrapper():
            return function()

        return wrapper

    return [without_wraps(without_wraps(each)) for each in senders_of_two_modules(act)]


@pytest.mark.parametrize(
    "senders", [senders_of_two_modules, senders_of_two_classes, senders_of_one_decorator]
)
def test_an_inserted_function_of_the_same_name_makes_the_run_wait(driver, act, senders):
    mail, sms = senders(act)
    driver.execute(lambda: [step(mail), wait_for("go")])
    driver.deploy(lambda: [step(sms), step(mail), wait_for("go")])
    driver.run.answer("go")

    outcome = driver.finish()
    assert driver.acts == ["mail"]
    assert "come in another order" in outcome.why


def test_a_step_that_has_moved_to_another_module_keeps_its_record_with_a_warning(driver, act):
    before, after = senders_of_two_modules(act)
    driver.execute(lambda: [step(before), wait_for("go")])
    driver.deploy(lambda: [step(after), wait_for("go")])
    driver.run.answer("go", True)

    assert driver.finish().result == ["mail", True]
    assert [finding.kind for finding in driver.findings] == ["arguments"]


def test_finished_calls_in_another_order_get_their_own_records(driver, act):
    orders = iter(["abc", "cab", "cab"])

    def function():
        found = {}
        for name in next(orders):
            found[name] = step(act, name)
            if found[name] == "a":
                step(len, name)
        sleep(1)
        return found

    assert driver.execute(function).result == {"a": "a", "b": "b", "c": "c"}
    assert driver.acts == ["a", "b", "c"]


def in_loop(act, names):
    for name in set(names):
        step(act, name)


def in_comprehension(act, names):
    return [step(act, name) for name in set(names)]


def in_list(act, names):
    names = list(set(names))
    for _, name in enumerate(names):
        step(act, name)


@pytest.mark.parametrize("loop", [in_loop, in_comprehension, in_list])
def test_a_half_finished_loop_over_a_set_stops_in_another_process(driver, act, loop, monkeypatch):
    driver.start(lambda: loop(act, list(map(Name, "abcd"))))
    driver.attempt(stop_after=1)
    monkeypatch.setattr(Name, "order", "dcba")
    monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)

    assert "Loop over sorted(...)" in driver.finish().why
    assert driver.acts == ["a"]


@pytest.mark.parametrize("goes_on", [False, True], ids=["returns", "calls a step"])
@pytest.mark.parametrize("ending", ["break", "error"])
def test_a_loop_over_a_set_that_ended_early_does_not_end_at_another_item(
    driver, act, fail, ending, goes_on, monkeypatch
):
    def function():
        if ending == "break":
            for name in set(map(Name, "abcd")):
                step(act, name)
                break
        else:
            try:
                for name in set(map(Name, "abcd")):
                    step(fail, name, 1)
            except Exception:  # noqa: BLE001 - the step's error ends the loop
                step(int)
        sleep(1)
        return step(act, name) if goes_on else str(name)

    driver.start(function)
    driver.attempt()
    monkeypatch.setattr(Name, "order", "dcba")
    monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)

    assert "Loop over sorted(...)" in driver.finish().why
    assert driver.acts == ["a"]


def test_a_failed_try_does_not_pass_its_key_to_another_item_of_a_set(driver, fail, monkeypatch):
    def function():
        for name in set(map(Name, "abcd")):
            step(fail, name, 1)

    driver.start(function)
    driver.attempt()
    monkeypatch.setattr(Name, "order", "dcba")
    monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)

    assert isinstance(driver.finish().result, StepError)
    assert driver.acts == ["a"]


def test_sorted_lists_and_sets_of_numbers_go_on_in_another_process(driver, act, monkeypatch):
    record_no_fingerprints(monkeypatch)
    clock = count()

    def function():
        names = list({"a", "b"})
        names.sort()
        for name in names:
            for number in {1, 2}:
                step(act, f"{name}{number}", next(clock))

    driver.start(function)
    driver.attempt(stop_after=1)
    monkeypatch.setattr("raft.shared.durable.replay.history._HASH_SEED", -1)

    assert (driver.finish().state, driver.acts) == ("done", ["a1", "a2", "b1", "b2"])


# ---- waits ----


@pytest.mark.parametrize(
    "wait", [sleep, lambda seconds: wait_for("go", seconds), lambda seconds: receive("go", seconds)]
)
def test_a_wait_that_is_over_ignores_its_argument(driver, wait):
    remaining = iter([60, -1])

    assert driver.execute(lambda: wait(next(remaining))).state == "done"


def test_a_new_wait_checks_its_argument(driver):
    assert "the time to sleep must be" in driver.execute(lambda: sleep(-1), tries=1).why


def test_receive_returns_each_message_once_and_a_timeout_stays_a_timeout(driver):
    run = driver.start(lambda: [receive("chat", 60) for _ in range(4)])
    run.send("chat", "a")
    driver.attempt()
    driver.attempt()  # the second call has timed out
    run.send("chat", "b")
    run.send("chat", "c")

    assert driver.finish().result == ["a", None, "b", "c"]


def test_a_bare_except_may_log_and_call_helpers_with_steps(driver, act):
    def compensate():
        step(act, "refund")

    def function():
        try:
            sleep(1)
        except BaseException:
            logging.getLogger("shop").debug("failed")
            compensate()
            driver.acts.append("after the refund")
            raise

    assert (driver.execute(function).state, driver.acts, driver.findings) == ("done", [], [])


# ---- only `except` handles an error ----


def in_finally(body, cleanup):
    try:
        body()
    finally:
        cleanup()


def in_guarded_finally(body, cleanup):
    try:
        body()
    finally:
        with suppress(Exception):
            cleanup()


def in_finally_with_another_error(body, cleanup):
    try:
        body()
    except ConnectionError:
        raise ConnectionResetError from None
    finally:
        cleanup()


def in_generator(body, cleanup):
    @contextmanager
    def manager():
        try:
            yield
        finally:
            cleanup()

    with manager():
        body()


def in_exit_stack(body, cleanup):
    with ExitStack() as stack:
        stack.callback(cleanup)
        stack.callback(step, int)
        body()


def as_first_callback_of_exit_stack(body, cleanup):
    with ExitStack() as stack:
        stack.callback(cleanup)
        stack.callback(body)


CLEANUPS = (
    in_finally,
    in_guarded_finally,
    in_finally_with_another_error,
    in_generator,
    in_exit_stack,
    as_first_callback_of_exit_stack,
)


@pytest.mark.parametrize("guard", CLEANUPS)
@pytest.mark.parametrize(("failures", "state"), [(2, "done"), (9, "failed")])
def test_a_cleanup_step_runs_once_after_the_last_try(driver, act, fail, guard, failures, state):
    def function():
        guard(lambda: step(fail, "ship", failures), lambda: step(act, "release"))

    assert driver.execute(function, tries=3).state == state
    assert driver.acts == ["ship", "ship", "ship", "release"]


@pytest.mark.parametrize("guard", CLEANUPS)
def test_an_error_that_is_handled_beyond_a_cleanup_is_not_retried(driver, act, fail, guard):
    def function():
        try:
            guard(lambda: step(fail, "charge", 9), lambda: step(act, "release"))
        except ConnectionError:
            return step(act, "declined")

    assert driver.execute(function).state == "done"
    assert driver.acts == ["charge", "release", "declined"]


def test_a_handler_beyond_a_cleanup_gets_the_real_error(driver, act):
    declined = ConnectionError(object())

    def charge():
        raise declined

    def function():
        try:
            in_finally(lambda: step(charge), lambda: step(act, "release"))
        except ConnectionError as error:
            return error is declined

    assert (driver.execute(function).result, driver.acts) == (True, ["release"])


def test_an_except_in_a_context_manager_handles_the_error(driver, act, fail):
    @contextmanager
    def saga():
        try:
            yield
        except ConnectionError:
            step(act, "refund")
            raise

    def function():
        with saga():
            step(fail, "ship", 9)

    driver.start(function)
    info = driver.attempt()

    assert (info.state, failing_step(info), driver.acts) == ("failed", "1 fail", ["ship", "refund"])


def test_a_step_in_a_handler_has_its_own_tries(driver, fail):
    def function():
        try:
            step(fail, "first", 9)
        except ConnectionError:
            return step(fail, "fallback", 2)

    assert driver.execute(function, tries=3).result == "fallback"


def test_without_source_a_step_is_retried_before_its_finally(driver, act, fail):
    text = "def function():\n try: step(fail, 'ship', 1)\n finally: step(act, 'release')"

    assert driver.execute(without_source(text, act=act, fail=fail)).state == "done"
    assert driver.acts == ["ship", "ship", "release"]


# ---- a verdict stands ----


@pytest.mark.parametrize(
    ("call", "advice", "failing"),
    [
        (lambda: step(object), "cannot be recorded", "1 object"),
        (lambda: step(sleep, 1), "inside a step", "1 sleep"),
        (lambda: step(lambda: 1), "has no name", ""),
        (lambda: step.using(timeout=1)(int), "needs an async def", ""),
    ],
)
def test_a_caught_verdict_fails_the_run_before_any_cleanup(driver, act, call, advice, failing):
    def function():
        try:
            with suppress(Exception):
                call()
        finally:
            step(act, "release")

    info = driver.execute(function)

    assert (info.state, failing_step(info), driver.acts) == ("failed", failing, [])
    assert advice in str(info.result)
    driver.deploy(lambda: step(act, "fixed"))
    assert driver.run.repeat()
    assert driver.finish().result == "fixed"


def test_a_finally_block_that_returns_handles_the_error(driver):
    calls = []

    def charge():
        calls.append("charge")
        raise ValueError("declined")

    def function():
        try:
            step(charge)
        finally:
            step(calls.append, "release")
            return "ended"  # noqa: B012

    assert driver.execute(function).result == "ended"
    assert calls == ["charge", "release"]


def test_the_limit_of_steps_cannot_be_swallowed(driver, monkeypatch):
    monkeypatch.setattr("raft.shared.durable.replay.execution.MAX_STEPS", 3)

    def function():
        while True:
            with suppress(Exception):
                step(int)

    assert "at most 3 steps" in driver.execute(function).why


@pytest.fixture
def three_steps(monkeypatch):
    monkeypatch.setattr("raft.shared.durable.replay.execution.MAX_STEPS", 3)


def poll_forever():
    while True:
        step(int)
        sleep(1)


@pytest.mark.usefixtures("three_steps")
@pytest.mark.parametrize("guard", [in_finally, in_generator, in_exit_stack])
def test_cleanup_runs_once_at_the_limit_of_steps(driver, fail, guard):
    def clean_up():
        step(fail, "destroy", 1)
        sleep(1)

    info = driver.execute(lambda: guard(poll_forever, clean_up))

    assert "at most 3 steps, including sleeps" in info.why
    assert (info.state, driver.acts) == ("failed", ["destroy", "destroy"])  # one try has failed
    driver.run.repeat()
    assert (driver.finish().state, len(driver.acts)) == ("failed", 2)


@pytest.mark.usefixtures("three_steps")
def test_cleanup_has_a_limit_of_its_own(driver, monkeypatch):
    monkeypatch.setattr("raft.shared.durable.replay.execution._CLEANUP_STEPS", 2)

    info = driver.execute(lambda: in_finally(poll_forever, poll_forever))

    assert (info.state, len(info.steps)) == ("failed", 5)


@pytest.mark.usefixtures("three_steps")
@pytest.mark.parametrize("handler", [int, lambda: step(int), lambda: int("another error")])
def test_a_handler_cannot_hide_or_retry_the_limit_of_steps(driver, handler):
    def function():
        try:
            for _ in range(4):
                step(int)
        except StepError:
            handler()

    driver.start(function)
    info = driver.attempt()

    assert (info.state, len(info.steps)) == ("failed", 3)
    assert "at most 3 steps" in info.why


@pytest.mark.parametrize(("steps", "state"), [(15, "done"), (25, "failed")])
def test_marks_have_their_own_share_of_the_size_limit(driver, monkeypatch, steps, state):
    monkeypatch.setattr("raft.shared.durable.replay.execution.MAX_RUN_BYTES", 10_000)

    def fill(page):
        page["text"] = "x" * 1000

    assert driver.execute(lambda: [step(fill, {}) for _ in range(steps)]).state == state


def test_other_step_errors_are_ordinary_errors(driver, fail):
    def nap():
        with suppress(StepError):
            sleep(1)

    def function():
        step(nap)
        with suppress(StepError):
            step_key()
        with suppress(StepError):
            step(fail, "own", 9, StepError)

    assert driver.execute(function).state == "done"


def test_a_lost_run_names_the_interpreter_lock(driver):
    driver.start(int, tries=1)
    driver.claim()
    driver._send(RemoveWorker(-1))
    driver._send(RenewWorker(-1, "", {"f": 0}, 10**18, 0, []))

    why = driver.finish().why
    assert "attempt 1 of 1, or a call held the interpreter lock (GIL)" in why
    assert "node was unreachable. The function may not have begun" in why


# ---- an answer is a value ----

APPROVED = "approved"


def in_condition(act):
    def function():
        while wait_for("review")["verdict"] != APPROVED:
            step(act, "mail")

    return function


def with_break(act):
    def function():
        rounds = 0
        while True:
            review = wait_for("review", timeout=60)
            if review is None or review.get("verdict") in ("approved", "fine"):
                break
            rounds += 1
            step(act, "mail", review)

    return function


def read_ahead(act):
    def function():
        review = wait_for("review")
        while review["verdict"] != "approved":
            step(act, "mail")
            review = wait_for("review")

    return function


@pytest.mark.parametrize(("loop", "mails"), [(in_condition, 1), (with_break, 1), (read_ahead, 2)])
def test_a_loop_that_only_another_answer_could_end_stops_once_it_has_gone_round(
    driver, act, loop, mails
):
    driver.start(loop(act), is_wrapped=False).answer("review", {"verdict": "no"})

    assert "Write receive('review')" in driver.finish().why
    assert driver.acts == ["mail"] * mails


def is_approved():
    """Ask for a review."""
    return wait_for("review")["verdict"] == "approved"


def through_helper(act):
    while not is_approved():
        step(act, "mail")
        sleep(60)


def in_with_block(act):
    with ExitStack():
        in_condition(act)()


def without_exit(act):
    while True:
        wait_for("review")
        step(act, "mail")


each_unproven_loop = pytest.mark.parametrize("loop", [through_helper, in_with_block, without_exit])


@each_unproven_loop
def test_any_other_endless_loop_warns_once_and_ends_at_the_limit(
    driver, act, loop, monkeypatch, caplog
):
    monkeypatch.setattr("raft.shared.durable.replay.execution.MAX_STEPS", 8)
    driver.start(lambda: loop(act)).answer("review", {"verdict": "no"})

    assert "at most 8 steps" in driver.finish().why
    assert caplog.text.count("Write receive('review')") == 1


@each_unproven_loop
def test_check_replay_stops_such_a_loop_when_it_comes_back_to_a_read(driver, act, loop):
    with pytest.raises(ReplayError, match=r"Write receive\('review'\)"):
        check_replay(MethodType(loop, act), answers={"review": {"verdict": "no"}})

    assert len(driver.acts) <= 2  # Python may compile the first test of a `while` separately


def counted(act):
    rounds = 0
    while wait_for("review") != "approved" and rounds < 3:
        rounds += step(act, 1)


def ended_by_a_step(act):
    while True:
        wait_for("review")
        if step(act, 1) and step(step_key).endswith("3"):
            return


def ended_by_an_error(act):
    def pop():
        return {"1": 1, "2": 2}[step_key()[-1]]

    with suppress(KeyError):
        while wait_for("review"):
            step(act, 1)
            step(pop)


def ended_by_a_modified_answer(act):
    rounds = []
    while True:
        review = wait_for("review")
        rounds.append(step(act, 1))
        review.update(done=len(rounds) == 3)
        if review.get("done"):
            break


def entered_again(act):
    for _ in range(3):
        while not wait_for("review"):
            pass
        step(act, 1)


@pytest.mark.parametrize(
    "loop", [counted, ended_by_a_step, ended_by_an_error, ended_by_a_modified_answer, entered_again]
)
def test_a_loop_that_ends_for_another_reason_only_warns(driver, act, loop):
    driver.start(MethodType(loop, act), is_wrapped=False).answer("review", {"verdict": "no"})

    assert (driver.finish().state, driver.acts, driver.kinds()) == ("done", [1, 1, 1], ["answer"])
    assert "receive('review')" in driver.findings[0].message


def test_a_loop_without_an_exit_may_reread_an_answer_between_real_waits(driver, act):
    def function():
        while True:
            step(act, wait_for("settings"), receive("tick"))

    run = driver.start(function)
    run.answer("settings", 1)
    for _ in range(3):
        run.send("tick")

    assert (driver.finish().state, driver.acts) == ("waiting", [1, 1, 1])


def test_two_reads_outside_a_loop_are_no_finding(driver):
    driver.start(lambda: [wait_for("go"), wait_for("go")]).answer("go")

    assert (driver.finish().result, driver.findings) == ([True, True], [])


def test_without_source_a_loop_is_never_stopped(driver, act, monkeypatch):
    monkeypatch.setattr("raft.shared.durable.replay.execution.MAX_STEPS", 5)
    text = "def function():\n while wait_for('review') != 'yes': step(act, 1)"
    driver.start(without_source(text, act=act)).answer("review", "no")

    assert "at most 5 steps" in driver.finish().why


# ---- changed ----


def define(act, edit):
    def function():
        for _ in range(2):
            if edit():
                step(act, "check")
            step(act, "charge")
            sleep(1)

    return function


def test_an_old_run_keeps_the_old_branch_to_its_end(driver, act):
    driver.start(define(act, lambda: False))
    driver.attempt()
    driver.deploy(define(act, lambda: changed("check")))

    assert (driver.finish().state, driver.acts) == ("done", ["charge", "charge"])


@pytest.mark.parametrize("tries", [1, 5])
def test_a_run_that_retries_a_step_beyond_the_place_keeps_the_old_branch(driver, act, fail, tries):
    def new():
        return step(act, "new") if changed("v2") else step(fail, "old", 2)

    driver.start(lambda: step(fail, "old", 2), tries=tries)
    driver.attempt()
    driver.deploy(new)
    driver.run.repeat()

    assert (driver.finish().result, driver.acts, driver.findings) == ("old", ["old"] * 3, [])
    assert len(set(driver.keys)) == 1


def test_a_run_that_retries_a_step_before_the_place_takes_the_new_branch(driver, fail):
    driver.start(lambda: step(fail, "charge", 1))
    driver.attempt()
    driver.deploy(lambda: [step(fail, "charge", 1), changed("v2")])

    assert (driver.finish().result, driver.findings) == (["charge", True], [])


@pytest.mark.parametrize(("is_before", "kinds"), [(True, ["renamed"]), (False, [])])
def test_a_new_branch_that_may_take_the_messages_of_old_code_logs_a_warning(
    driver, is_before, kinds
):
    def new():
        return [is_before and changed("v2"), receive("reply"), changed("v2"), receive("reply")]

    driver.execute(lambda: [receive("reply"), receive("reply")])
    driver.deploy(new)
    for text in "email", "phone":
        driver.run.send("reply", text)

    assert (driver.finish().state, driver.kinds()) == ("done", kinds)


def test_taking_the_new_branch_after_a_crash_logs_a_warning(driver, act):
    driver.start(lambda: step(act, "old"))
    driver.claim()
    driver._send(RemoveWorker(-1))
    driver._send(RenewWorker(-1, "", {"f": 0}, 10**18, 0, []))
    driver.deploy(lambda: changed("v2"))

    assert (driver.finish().result, driver.kinds()) == (True, ["renamed"])


@pytest.mark.parametrize("later", [lambda: changed("check"), lambda: True])
def test_a_new_run_takes_the_new_branch_also_after_the_call_is_deleted(driver, act, later):
    driver.start(define(act, lambda: changed("check")))
    driver.attempt()
    driver.deploy(define(act, later))

    assert (driver.finish().state, driver.acts) == ("done", ["check", "charge"] * 2)


# ---- errors of steps that do not derive from Exception ----


@pytest.mark.parametrize("error_class", [CancelledError, SystemExit])
def test_a_handled_base_exception_is_recorded(driver, fail, error_class):
    def function():
        try:
            step(fail, "import", 9, error_class)
        except error_class as error:
            caught = [type(error).__name__, *error.args]
        wait_for("go")
        return caught

    driver.execute(function)
    driver.run.answer("go")

    assert driver.finish().result == [error_class.__name__, "import"]
    assert driver.acts == ["import"]


@pytest.mark.parametrize("error_class", [CancelledError, SystemExit])
@pytest.mark.parametrize("call", [step, step.using(tries=3)])
def test_a_base_exception_is_retried_before_the_cleanup(driver, act, fail, call, error_class):
    def function():
        try:
            call(fail, "fetch", 1, error_class)
        finally:
            step(act, "close")

    assert driver.execute(function).state == "done"
    assert driver.acts == ["fetch", "fetch", "close"]


def test_the_cause_of_a_failed_run_keeps_the_members_of_a_group(driver):
    def function():
        raise ExceptionGroup("two failed", [ValueError("a"), KeyError("b")])

    driver.execute(function, tries=1)
    with pytest.raises(RunFailedError, match="two failed") as caught:
        driver.run.result()

    assert list(map(repr, caught.value.__cause__.exceptions)) == [
        "ValueError('a')",
        "KeyError('b')",
    ]
