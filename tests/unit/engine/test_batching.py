"""Test request batching: commands wait briefly so that they can be appended to the log together."""

import os

import pytest

from raft.consensus.batching import (
    _BASE_WAIT,
    _MAX_WAIT,
    _WAIT_PER_CALLER,
    RequestBatcher,
    make_request_batcher,
)
from raft.consensus.inbox import Inbox
from raft.consensus.inbox_messages import Apply, CommitAdvanced, TransferLeadership, VerifyLeader
from raft.futures import Future, IndexFuture
from raft.runtime import THREADS, Deadline
from raft.testing.manual import ManualRuntime
from raft.types import LogType

ROOM = 512


class BatcherHarness:
    """An inbox with a request batcher, and callers who come at given moments."""

    def __init__(self):
        self.runtime = ManualRuntime()
        self.batcher = RequestBatcher(ROOM, 1.0)
        self.inbox = Inbox(self.runtime, ROOM)
        self.inbox.batcher = self.batcher
        self.began = self.runtime.now

    def submit(self, message=None):
        message = message or Apply(LogType.COMMAND, b"x", b"", IndexFuture())
        self.inbox.submit(message, Deadline(self.runtime, None))
        return message

    def come(self, *moments):
        """Have callers bring a command each, so many seconds from now."""
        for moment in moments:
            self.do(moment, self.submit)

    def do(self, moment, action):
        def run():
            self.runtime.event().wait(moment)
            action()

        self.runtime.spawn("another", run)

    def take_group(self):
        """Return how many commands leave together, and after which time."""
        assert isinstance(self.inbox.take(None), Apply)
        count = 1 + len(self.inbox.take_applies(ROOM, 1 << 20))
        passed, self.began = self.runtime.now - self.began, self.runtime.now
        return count, pytest.approx(passed, abs=1e-9)


@pytest.fixture
def harness():
    return BatcherHarness()


def test_a_command_leaves_at_once_if_nobody_is_expected(harness):
    harness.submit()

    assert harness.take_group() == (1, 0.0)


def test_callers_who_were_answered_together_leave_together(harness):
    harness.inbox.record_completed(3)
    harness.come(0.0001, 0.00012, 0.0002)

    assert harness.take_group() == (3, 0.0002)


def test_commands_that_came_before_the_answers_leave_with_those_that_follow(harness):
    harness.batcher.record_dispatched(2)
    harness.come(0.0001, 0.0012)
    harness.do(0.001, lambda: harness.inbox.record_completed(1))

    assert harness.take_group() == (2, 0.0012)


def test_few_commands_wait_while_more_are_being_committed(harness):
    harness.batcher.record_dispatched(3)
    harness.come(0.0, 0.001, 0.002)

    assert harness.take_group() == (3, 0.002)


@pytest.mark.parametrize(
    ("half", "rounds_overlap", "merges"),
    [(2, False, True), (31, False, True), (1, False, False), (32, False, False), (2, True, False)],
)
def test_equal_halves_of_a_small_batch_merge_unless_rounds_overlap(half, rounds_overlap, merges):
    batcher = RequestBatcher(ROOM, 1.0, rounds_overlap=rounds_overlap)
    batcher.record_dispatched(half)

    assert batcher.dispatch_time(half, 0.0) == (_MAX_WAIT if merges else 0.0)
    if merges:
        batcher.record_completed(half, half)
        assert batcher.dispatch_time(half, 0.001) > 0.001
        assert batcher.dispatch_time(2 * half, 0.0011) == 0.0011


def test_halves_seldom_wait_for_each_other_if_rounds_are_long():
    batcher, waits = RequestBatcher(ROOM, 2.0, rounds_overlap=False), []
    batcher.record_dispatched(2)
    for second in range(40):
        if (at := batcher.dispatch_time(2, second)) > second:
            waits.append(second)
            assert at == second + 2 * _MAX_WAIT == batcher.dispatch_time(2, at)
        batcher.record_dispatched(2)
        batcher.record_completed(2, 0)

    assert waits == [0, 1, 4, 11, 26]


def test_commands_do_not_wait_long_for_callers_who_do_something_else(harness):
    harness.batcher.record_dispatched(2)
    harness.submit()
    harness.do(0.001, lambda: harness.inbox.record_completed(2))

    assert harness.take_group() == (1, 0.001 + _BASE_WAIT + 2 * _WAIT_PER_CALLER)


def test_callers_are_waited_for_as_long_as_most_of_them_come(harness):
    harness.inbox.record_completed(8)
    pace = 1.1 * (_BASE_WAIT + 7 * _WAIT_PER_CALLER) / 7  # a little slower than they are expected
    harness.come(*[pace * number for number in range(8)])

    assert harness.take_group() == (8, pace * 7)


def test_a_wait_ends_although_nobody_comes_and_the_next_groups_do_without(harness):
    harness.batcher.record_dispatched(5)
    harness.submit()
    assert harness.take_group() == (1, _MAX_WAIT)

    groups = []
    for _ in range(40):
        harness.batcher.record_dispatched(5)
        harness.submit()
        groups.append(harness.take_group())

    waits = [number for number, group in enumerate(groups) if group != (1, 0.0)]
    assert waits == [0, 3, 10, 25]


def test_callers_who_come_back_are_trusted_again(harness):
    for _ in range(4):
        harness.batcher.record_dispatched(5)
        harness.submit()
        harness.take_group()
        harness.inbox.record_completed(5)
    groups = []
    for _ in range(40):
        harness.batcher.record_dispatched(2)
        harness.inbox.record_completed(2)
        harness.come(0.0001, 0.0002)
        groups.append(harness.take_group()[0])
        harness.inbox.take(harness.runtime.now + 1.0)  # who came too late

    assert groups[-30:] == [2] * 30


def test_a_change_ends_the_wait(harness):
    harness.batcher.record_dispatched(5)
    harness.submit()
    harness.do(0.001, lambda: harness.submit(TransferLeadership("", "", Future())))

    assert harness.take_group() == (1, 0.001)


def test_reads_and_commands_wait_for_each_other_and_leave_in_order(harness):
    harness.inbox.record_completed(3)
    read = VerifyLeader(Future())
    harness.come(0.0001, 0.0003)
    harness.do(0.0002, lambda: harness.submit(read))

    assert harness.take_group() == (1, 0.0003)
    assert harness.inbox.take(None) is read
    assert harness.take_group() == (1, 0.0)


def test_a_client_may_come_while_leadership_ends(harness):
    """The main thread drops the batcher while the client's thread reads it."""

    class Ending(Inbox):
        looks = iter([harness.batcher])
        batcher = property(lambda self: next(self.looks, None), lambda self, batcher: None)

    inbox = Ending(harness.runtime, ROOM)
    inbox._has_batch_timer = True
    message = Apply(LogType.COMMAND, b"x", b"", IndexFuture())

    inbox.submit(message, Deadline(harness.runtime, None))

    assert inbox.take(None) is message


def test_the_node_works_on_while_commands_wait(harness):
    """Else the commit that they wait for could not be noted."""
    served = []
    harness.inbox.inline_handler = served.append
    harness.batcher.record_dispatched(5)
    harness.submit()
    harness.do(0.001, lambda: harness.inbox.handle_or_post(CommitAdvanced(1)))

    assert harness.take_group() == (1, _MAX_WAIT)
    assert served == [CommitAdvanced(1)]


def test_no_command_waits_longer_although_others_are_answered_all_the_time(harness):
    harness.batcher.record_dispatched(5)
    harness.submit()
    for number in range(50):
        harness.do(number * 0.0002, lambda: harness.inbox.record_completed(1))

    assert harness.take_group() == (1, _MAX_WAIT)


@pytest.mark.parametrize(
    ("cores", "callers", "groups"),
    [({0}, 100, [50, 50, 50]), ({0}, 8, [8, 8]), ({0, 1}, 100, [100, 100])],
)
def test_on_one_core_half_of_many_callers_are_answered_while_the_others_wait(
    monkeypatch, cores, callers, groups
):
    """Each half leaves when it is complete, and is answered after the next one has left."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: cores, raising=False)
    batcher = make_request_batcher(ROOM, THREADS)
    batcher.record_dispatched(callers)
    batcher.record_completed(callers, 0)

    seen = []
    for _ in groups:
        seen.append(batcher.target_size)
        batcher.record_dispatched(batcher.target_size)
        if sum(seen) >= callers:
            batcher.record_completed(seen[-1], 0)

    assert seen == groups
