"""Test the futures that expire, and the timer that expires them."""

import math
import weakref

import pytest

from raft._deadlines import DeadlineTimer, ExpiringFuture, check_within, reply_margin
from raft.errors import EnqueueTimeoutError, ResultTimeoutError
from raft.futures import STANDALONE
from raft.testing.manual import ManualRuntime


class Timer:
    def __init__(self):
        self.runtime = ManualRuntime()
        self.timer = DeadlineTimer(self.runtime, ExpiringFuture.expire)
        self.thread = self.runtime.spawn("deadlines", self.timer.run)

    def add(self, seconds):
        future = ExpiringFuture(STANDALONE, self.runtime.monotonic() + seconds)
        self.timer.add(future)
        self.runtime.advance(0.0)
        return future


@pytest.fixture
def timer():
    timer = Timer()
    yield timer
    timer.timer.stop()
    timer.runtime.advance(0.0)
    assert not timer.thread.is_alive()


def test_each_future_expires_at_its_own_deadline(timer):
    futures, done = [timer.add(seconds) for seconds in (3.0, 1.0, 2.0)], []
    timer.runtime.advance(0.01)

    for _ in range(4):
        done.append([each.done() for each in futures].count(True))
        timer.runtime.advance(1.0)

    assert done == [0, 1, 2, 3]


def test_a_command_that_has_expired_cannot_be_appended(timer):
    future = timer.add(1.0)

    timer.runtime.advance(1.0)

    assert (type(future.exception(0)), future.claim()) == (EnqueueTimeoutError, False)


def test_a_command_that_was_appended_expires_with_an_unknown_outcome(timer):
    future = timer.add(1.0)
    assert future.claim()

    timer.runtime.advance(1.0)

    assert type(future.exception(0)) is ResultTimeoutError


def test_the_timer_keeps_no_result_alive(timer):
    future = timer.add(1.0)
    future.respond("result")
    reference = weakref.ref(future)

    del future

    assert reference() is None
    timer.runtime.advance(1.0)
    assert timer.thread.is_alive()


@pytest.mark.parametrize(
    ("within", "error"),
    [("5", TypeError), (0, ValueError), (-1, ValueError), (math.nan, ValueError)],
)
def test_within_must_be_a_positive_number(within, error):
    assert check_within(5) == 5.0
    with pytest.raises(error, match="within must be"):
        check_within(within)


def test_a_short_timeout_keeps_most_of_its_time():
    assert [reply_margin(each) for each in (0.05, 10.0)] == pytest.approx([0.005, 0.1])


@pytest.mark.parametrize("is_oldest_pending", [False, True])
def test_completed_commands_leave_no_records_until_their_deadlines(timer, is_oldest_pending):
    oldest = timer.add(3600.0)
    futures = [timer.add(3600.0) for _ in range(100)]
    for future in futures if is_oldest_pending else [oldest, *futures]:
        future.respond(None)

    timer.runtime.advance(2.0)

    assert sum(map(weakref.getweakrefcount, futures)) == 0
    timer.runtime.advance(3600.0)
    assert (oldest.exception(0) is not None) == is_oldest_pending
