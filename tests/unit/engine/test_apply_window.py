"""Test the pacing of `Raft.apply`, in virtual time."""

from collections import deque

import pytest

from raft.consensus.backpressure import ApplyWindow
from raft.consensus.inbox_messages import Apply
from raft.errors import NotLeaderError
from raft.runtime import Deadline
from raft.types import LogType

MEMORY_LIMIT = 20_000  # commands


class Import:
    """A thread that submits commands until the window is closed."""

    def __init__(self, runtime, idle_seconds=0):
        self.runtime, self.pending, self.is_closed = runtime, deque(), False
        self.window = ApplyWindow(runtime, MEMORY_LIMIT * 512, lambda: self.is_closed)
        runtime.advance(idle_seconds)
        runtime.spawn("import", self.run)
        runtime.advance(0.01)

    def run(self):
        while not self.is_closed:
            self.submit(None)

    def submit(self, timeout):
        command = object()
        is_admitted = self.window.acquire(command, Deadline(self.runtime, timeout))
        if is_admitted:
            self.pending.append(command)
        return is_admitted

    def complete(self, rate, seconds):
        for _ in range(round(seconds * 10)):
            for _ in range(min(rate // 10, len(self.pending))):
                self.window.release(self.pending.popleft())
            self.runtime.advance(0.1)


@pytest.fixture
def rows(runtime):
    return Import(runtime)


@pytest.mark.parametrize(("rate", "backlog"), [(100, 1024), (3000, 3000), (20_000, 8192)])
def test_the_backlog_is_a_second_of_work_within_bounds(rows, rate, backlog):
    rows.complete(rate, 3)

    assert len(rows.pending) == pytest.approx(backlog, rel=0.15)


def test_the_backlog_shrinks_when_commands_become_slow(rows):
    rows.complete(20_000, 1)
    rows.complete(900, 12)

    assert len(rows.pending) == 1024


def test_time_before_the_first_command_is_not_a_stall(runtime):
    assert len(Import(runtime, idle_seconds=5).pending) == 1024


def test_a_stalled_window_grows_up_to_the_memory_limit(rows, runtime, caplog):
    runtime.advance(60)

    assert len(rows.pending) == MEMORY_LIMIT
    assert caplog.text.count("apply is blocked") == 1


def test_a_timeout_fails_a_command_only_beyond_the_memory_limit(rows):
    assert sum(rows.submit(0) for _ in range(MEMORY_LIMIT)) == MEMORY_LIMIT - 1024


def test_another_caller_gets_its_turn_beside_an_import(rows, runtime):
    admitted = []
    runtime.spawn("other", lambda: admitted.append(rows.submit(None)))
    runtime.advance(0.01)
    assert admitted == []

    rows.complete(10, 0.1)

    assert admitted == [True]


def test_shutdown_ends_the_wait(rows, runtime):
    runtime.advance(60)

    rows.is_closed = True
    runtime.advance(1.1)

    assert len(rows.pending) == MEMORY_LIMIT + 1


def test_failed_commands_give_their_places_back(runtime):
    window = ApplyWindow(runtime, MEMORY_LIMIT * 512, lambda: False)

    for _ in range(MEMORY_LIMIT + 1):
        command = Apply(LogType.COMMAND, b"", window=window)
        assert window.acquire(command, Deadline(runtime, 0))
        command.fail(NotLeaderError("n1 does not lead"))
