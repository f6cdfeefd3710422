"""Test the order in which queries with a timeout are served."""

import math

import pytest

from raft.engine.overload.query_line import Query, QueryLine
from raft.futures import Future
from raft.testing.manual import ManualRuntime

TIMEOUT, COST = 2.0, 0.02


class Service:
    """Serves one request every `COST` seconds. Callers give up at their deadlines."""

    def __init__(self):
        self.runtime, self.timeouts, self.waits, self.deadlines = ManualRuntime(), 0, [], {}
        self.added_at = {}
        self.line = QueryLine(self.runtime, self.count_timeout)

    def count_timeout(self):
        self.timeouts += 1

    def add(self, count=1, timeout=TIMEOUT):
        for _ in range(count):
            future = Future()
            self.added_at[future] = self.runtime.now
            self.deadlines[future] = self.runtime.now + timeout
            self.line.add(Query(b"", future, timeout))
        return future

    def step(self):
        if waiting := self.line.take(lambda: True):
            self.waits.append(self.runtime.now - self.added_at[waiting.future])
            self.line.record_duration(COST)
            waiting.future.respond(None)
            del self.deadlines[waiting.future]
        self.runtime.advance(COST)
        for future in [each for each, at in self.deadlines.items() if at <= self.runtime.now]:
            future.fail(TimeoutError())
            del self.deadlines[future]

    def offer(self, factor, seconds):
        for _ in range(round(seconds / COST)):
            self.add(factor)
            self.step()

    def keep_busy(self, callers, seconds):
        """Let each caller send another request as soon as its last one has ended."""
        for _ in range(round(seconds / COST)):
            if (missing := callers - len(self.deadlines)) > 0:
                self.add(missing)
            self.step()


@pytest.fixture
def service():
    return Service()


def test_requests_keep_their_order_until_one_times_out(service):
    service.keep_busy(99, seconds=10)

    assert (service.timeouts, service.line.missed_timeout()) == (0, 0.0)
    assert min(service.waits[99:]) > 0.95 * TIMEOUT


def test_the_newest_requests_go_first_in_a_line_that_is_too_long(service):
    service.offer(10, seconds=3 * TIMEOUT)

    assert service.line.missed_timeout()
    assert max(service.waits[-100:]) == 0.0


def test_a_fixed_number_of_callers_gets_its_order_back_after_an_overload(service):
    service.offer(10, seconds=2 * TIMEOUT)
    service.keep_busy(80, seconds=3 * TIMEOUT)
    service.timeouts = 0

    service.keep_busy(80, seconds=3 * TIMEOUT)

    assert (service.timeouts, service.line.missed_timeout()) == (0, 0.0)


@pytest.mark.parametrize("pause", [0.0, 60.0])
def test_a_stall_does_not_change_the_order_of_later_queries(service, pause):
    service.add(4)
    service.runtime.advance(1.1 * TIMEOUT)
    service.line.record_duration(1.1 * TIMEOUT)
    service.add(3)
    for _ in range(3):
        service.step()
    service.runtime.advance(pause)
    assert service.timeouts == 4

    service.keep_busy(8, seconds=3 * TIMEOUT)

    assert service.timeouts == 4
    assert max(service.waits) < 9 * COST


def test_an_impatient_caller_does_not_change_the_order_of_the_others(service):
    for _ in range(20):
        service.keep_busy(80, seconds=0.5)
        service.add(timeout=0.2)

    assert service.line.missed_timeout() < TIMEOUT
    assert service.timeouts <= 20


@pytest.mark.parametrize("timeout", [60.0, math.inf])
def test_a_patient_request_is_served_during_an_overload(service, timeout):
    service.offer(10, seconds=2 * TIMEOUT)
    patient = service.add(timeout=timeout)

    service.offer(10, seconds=1.1 * TIMEOUT)

    assert patient.done()


def test_a_long_timeout_does_not_hide_the_shorter_ones_behind_it(service):
    service.offer(10, seconds=2 * TIMEOUT)
    service.add(timeout=3.5 * TIMEOUT)
    service.offer(10, seconds=3 * TIMEOUT)

    assert service.line.missed_timeout()
    assert len(service.line) < 1.2 * 9 * TIMEOUT / COST


def test_a_request_that_was_answered_elsewhere_is_no_timeout(service):
    service.add().respond("from a peer")

    assert (service.line.take(lambda: True), service.timeouts) == (None, 0)


def test_a_refused_request_keeps_its_place(service):
    first = service.add()
    service.add()

    assert service.line.take(lambda: False) is None
    assert service.line.take(lambda: True).future is first
