"""Test futures: results, errors, and waking the threads that wait for them."""

import asyncio
import concurrent.futures
import gc
import threading
import time
import weakref
from unittest.mock import Mock

import pytest

from raft.errors import (
    DeadlockError,
    EnqueueTimeoutError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
    ResultTimeoutError,
    SnapshotError,
)
from raft.futures import (
    STANDALONE,
    ApplyFuture,
    ConfigurationFuture,
    Future,
    IndexFuture,
    SnapshotFuture,
)
from raft.types import Configuration, Server

SECONDS = 5.0


class Host:
    """Collects callbacks instead of running them; says where the FSM runs."""

    def __init__(self, fsm_thread=None):
        self.gate, self.wake_chain = STANDALONE.gate, STANDALONE.wake_chain
        self.callbacks = []
        self.run_callback = self.callbacks.append
        self.fsm_thread = fsm_thread

    def check_may_wait(self):
        if threading.current_thread() is self.fsm_thread:
            raise DeadlockError("own node")


def from_thread(action):
    thread = threading.Thread(target=action, daemon=True)
    thread.start()
    return thread


def test_the_main_thread_is_not_relied_on_to_wake_the_next_waiter():
    """Others that have their answers would wait as long as it runs. If it raises, they go on."""
    host, relied_upon = Host(), []
    host.wake_chain = Mock(leave=lambda place: relied_upon.append(place.wakes_next))
    host.gate = lambda: Mock(wait=Mock(side_effect=KeyboardInterrupt))

    def wait():
        with pytest.raises(KeyboardInterrupt):
            Future(host).result()

    wait()
    from_thread(wait).join(SECONDS)

    assert relied_upon == [False, True]


def test_success_can_be_asked_for_twice():
    """Covers LIF-08 of tests/scenarios.md."""
    future = Future()

    future.respond(None)

    assert future.error() is None
    assert future.error() is None


def test_an_error_is_the_same_object_each_time():
    """Covers LIF-09 of tests/scenarios.md."""
    future = Future()

    future.fail(NotLeaderError())

    assert isinstance(future.error(), NotLeaderError)
    assert future.error() is future.error()
    with pytest.raises(NotLeaderError):
        future.result()


def test_each_caller_gets_an_exception_of_its_own():
    """Each `raise` adds its frames, and error reports show the variables of all of them."""
    error = NotLeaderError(leader_id="n2", leader_address="n2:1")
    error.__cause__ = ValueError("why")
    futures = [Future(), Future()]

    for future in futures:
        future.fail(error)

    first, second = (future.error() for future in futures)
    assert first is not second
    for each in (first, second):
        assert (str(each), each.leader_id, each.__cause__) == (str(error), "n2", error.__cause__)


def test_a_waiter_gets_the_error_of_another_thread():
    """Covers LIF-10 of tests/scenarios.md."""
    future, error = Future(), OSError()
    waits = threading.Event()

    thread = from_thread(lambda: (waits.wait(SECONDS), future.fail(error)))
    waits.set()

    assert future.error(SECONDS) is error
    thread.join()


def test_a_future_cannot_be_cancelled():
    future = Future()

    assert future.cancel() is False
    assert future.running()
    assert not future.cancelled()


def test_the_first_answer_wins():
    future = Future()

    assert future.respond(1) is True
    assert future.respond(2) is False
    assert future.fail(NotLeaderError()) is False

    assert future.result() == 1


def test_of_racing_threads_exactly_one_completes_a_future_and_each_callback_runs():
    futures, winners, called = [Future() for _ in range(5000)], [], []

    def race(name):
        for each in futures:
            each.add_done_callback(called.append)
            if each.respond(name):
                winners.append((each, name))

    threads = [threading.Thread(target=race, args=[name]) for name in "abcd"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert (len(winners), len(called)) == (len(futures), len(threads) * len(futures))
    assert all(future.result(0) == name for future, name in winners)


@pytest.mark.parametrize("allocations", range(4))
def test_a_collection_during_the_first_wait_may_wait_for_the_same_future(allocations):
    future, seen = Future(), []

    class Garbage:
        def __del__(self):
            seen.append(future._condition)

    thresholds = gc.get_threshold()
    gc.collect()
    spare_dicts = [{} for _ in range(200)]  # a dict that is reused would start no collection
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    gc.set_threshold(gc.get_count()[0] + allocations)
    try:
        condition = future._condition
    finally:
        gc.set_threshold(*thresholds)
    del spare_dicts
    gc.collect()

    assert seen == [condition] == [future._condition]


def test_an_error_that_came_first_wins():
    future = Future()

    assert future.fail(NotLeaderError()) is True
    assert future.respond(1) is False

    assert isinstance(future.error(), NotLeaderError)


def test_the_end_of_a_wait_is_told_from_a_request_that_was_never_made():
    """Both are `TimeoutError`s; only one says that nothing has happened."""
    assert issubclass(ResultTimeoutError, TimeoutError)
    assert not issubclass(ResultTimeoutError, NotAppliedError)
    assert issubclass(ResultTimeoutError, OutcomeUnknownError)
    assert not issubclass(EnqueueTimeoutError, OutcomeUnknownError)


def test_a_timeout_ends_only_that_wait():
    future = Future()

    for wait in (future.result, future.exception, future.error):
        with pytest.raises(ResultTimeoutError):
            wait(0.001)
    future.respond("late")

    assert future.result(0.001) == "late"


@pytest.mark.parametrize("is_late", [False, True])
def test_callbacks_are_handed_to_the_host(is_late):
    host = Host()
    future, seen = Future(host), []
    if is_late:
        future.respond(1)

    future.add_done_callback(seen.append)
    future.respond(1)
    assert seen == []
    host.callbacks[0]()

    assert seen == [future]


@pytest.mark.parametrize("ask", ["result", "exception", "error"])
def test_waiting_on_the_fsm_thread_is_a_deadlock(ask):
    """But an answered future may be read there."""
    future = Future(Host(fsm_thread=threading.current_thread()))

    with pytest.raises(DeadlockError, match="own node"):
        getattr(future, ask)()
    future.respond(7)

    assert getattr(future, ask)() == (7 if ask == "result" else None)


def test_the_response_of_an_apply_waits_for_no_fsm_on_its_own_thread():
    future = ApplyFuture(Host(fsm_thread=threading.current_thread()))

    with pytest.raises(DeadlockError):
        future.response()
    future.respond(None)


def test_wait_and_as_completed_of_the_standard_library_work():
    futures = [Future() for _ in range(3)]

    def answer():
        while not futures[-1]._waiters:  # until somebody waits
            time.sleep(0.001)
        for number, future in enumerate(futures):
            future.respond(number)

    thread = from_thread(answer)

    done, not_done = concurrent.futures.wait(futures, SECONDS)
    results = sorted(f.result() for f in concurrent.futures.as_completed(futures, SECONDS))

    assert (len(done), len(not_done)) == (3, 0)
    assert results == [0, 1, 2]
    thread.join()


def test_a_waiter_added_during_completion_is_woken_without_the_events_thread():
    """`wait` looks at a future under its lock. The events thread could not tell itself later."""
    host = Host()
    future = Future(host)
    waiter = concurrent.futures._base._AllCompletedWaiter(1, stop_on_exception=False)
    with future._condition:
        from_thread(lambda: future.respond(1)).join()
        future._waiters.append(waiter)

    assert waiter.event.wait(SECONDS)
    assert host.callbacks == []


@pytest.mark.parametrize("is_from_a_signal_handler", [False, True])
def test_the_state_that_wait_sees_does_not_change_under_its_lock(is_from_a_signal_handler):
    """`wait` reads it twice, and would count a future both as done and as pending."""
    future, before = Future(), set(threading.enumerate())

    with future._condition:
        if is_from_a_signal_handler:
            future.respond(1)
        else:
            from_thread(lambda: future.respond(1)).join()
        assert (future.result(0), future._state) == (1, "RUNNING")
        assert set(threading.enumerate()) <= before

    assert concurrent.futures.wait([future], 0).done == {future}


def test_a_future_that_was_waited_for_is_freed_without_the_collector():
    future = Future()
    concurrent.futures.wait([future], 0)
    future.respond(1)
    reference = weakref.ref(future)

    del future

    assert reference() is None


def test_callbacks_keep_their_order_if_a_later_one_reaches_the_host_first():
    host, seen = Host(), []
    future = Future(host)
    future.add_done_callback(lambda _: seen.append("first"))
    future.respond(1)
    future.add_done_callback(lambda _: seen.append("second"))

    for callback in reversed(host.callbacks):
        callback()

    assert seen == ["first", "second"]


def test_a_callback_that_raises_does_not_lose_the_next_one():
    future, seen = Future(), []
    future.add_done_callback(lambda _: 1 / 0)
    future.add_done_callback(seen.append)

    future.respond(1)

    assert seen == [future]


def test_wait_for_the_first_of_several():
    first, second = Future(), Future()
    first.respond(1)

    done, not_done = concurrent.futures.wait(
        [first, second], SECONDS, concurrent.futures.FIRST_COMPLETED
    )

    assert (done, not_done) == ({first}, {second})


def test_asyncio_awaits_a_future():
    future = Future()

    async def wait():
        thread = from_thread(lambda: future.respond("answer"))
        try:
            return await asyncio.wait_for(asyncio.wrap_future(future), SECONDS)
        finally:
            thread.join()

    assert asyncio.run(wait()) == "answer"


def test_a_cancelled_asyncio_wait_leaves_the_future_alone():
    future = Future()

    async def give_up():
        wrapped = asyncio.wrap_future(future)
        wrapped.cancel()
        with pytest.raises(asyncio.CancelledError):
            await wrapped

    asyncio.run(give_up())

    assert future.respond(1) is True


def test_an_index_is_0_until_one_is_given():
    future = IndexFuture()

    assert future.index() == 0
    future.set_index(9)

    assert future.index() == 9


def test_a_response_is_what_the_fsm_returned_or_raised():
    returned, raised, error = ApplyFuture(), ApplyFuture(), ValueError("no such account")

    returned.respond(3)
    raised.fail(error)

    assert returned.response() == 3
    assert raised.response() is error
    with pytest.raises(ValueError, match="no such account"):
        raised.result()


def test_a_configuration_future_hands_out_the_configuration():
    future, configuration = ConfigurationFuture(), Configuration([Server("a", "a:1")])

    future.respond(configuration)

    assert future.configuration() is configuration


def test_a_snapshot_that_failed_cannot_be_opened():
    future = SnapshotFuture()
    future.fail(SnapshotError("disk"))

    with pytest.raises(SnapshotError, match="disk"):
        future.open()


def test_opening_a_snapshot_waits_until_it_is_taken():
    """As in `node.snapshot().open()`; the other accessors wait, too."""

    class Slow(SnapshotFuture):
        def result(self, timeout=None):  # taken only now, when somebody waits
            self.set_opener(lambda: ("meta", "reader"))
            self.respond("id")
            return super().result(timeout)

    assert Slow().open() == ("meta", "reader")
