"""Test how many commands a leader appends, and whose state machine it counts against."""

import math
from itertools import count

import pytest

from raft.encoding.line import LineRequest, Progress
from raft.messages import ForwardRequest
from raft.testing.script import header
from tests.unit.roles.fixtures import LeaderHarness

LOCK_COMMAND = b"\0raft.test renew"


class StuckLeader(LeaderHarness):
    """A leader whose state machine finishes no command until `resume`."""

    def __init__(self):
        super().__init__(storing=["n2", "n3"])
        self._gate, self._numbers = self.runtime.event(), count()
        self.node.fsm.watch(lambda _: self._gate.wait(), lambda _: None)
        self.window = self.core.fsm.window.size()
        self._first_index = self.core.raft_log.last_index()

    def resume(self):
        self._gate.set()
        self.runtime.advance(0.05)

    def appended(self):
        return self.core.raft_log.last_index() - self._first_index

    def apply(self, rows, command=b"row"):
        for _ in range(rows):
            self.node.apply(command)
        self.runtime.advance(0.011)

    def forward(self, calls, progress=None, is_old=False):
        commands = tuple((b"call/n2/%d" % next(self._numbers), b"call") for _ in range(calls))
        line = LineRequest(0.0, progress or Progress(), (), [math.inf] * calls).encode()
        self.node.deliver(ForwardRequest(header("n2"), commands, line=b"" if is_old else line))
        self.runtime.advance(0.011)


@pytest.fixture
def stuck():
    return StuckLeader()


def test_local_and_forwarded_commands_share_one_window(stuck):
    stuck.apply(5)
    stuck.forward(5)
    stuck.apply(5)
    assert (stuck.appended(), stuck.leader.waiting_commands()) == (stuck.window, 15 - stuck.window)

    stuck.resume()

    assert (stuck.appended(), stuck.leader.waiting_commands()) == (15, 0)


def test_the_librarys_commands_neither_wait_nor_count(stuck):
    stuck.apply(20, LOCK_COMMAND)
    stuck.apply(20)
    stuck.apply(20, LOCK_COMMAND)

    assert stuck.appended() == 40 + stuck.window


def test_the_commands_of_an_old_server_neither_wait_nor_count(stuck):
    stuck.forward(20, is_old=True)
    stuck.apply(20)
    stuck.forward(20, is_old=True)

    assert stuck.appended() == 40 + stuck.window


def test_a_member_that_is_ahead_of_the_leader_opens_the_window(stuck):
    stuck.forward(100)

    stuck.forward(0, Progress(stuck.core.state.commit_index, 30.0))

    assert stuck.appended() == stuck.window + 30


@pytest.mark.parametrize("index", [0, 10**9], ids=["behind", "beyond the log"])
def test_a_member_that_is_not_ahead_does_not_change_the_window(stuck, index):
    stuck.forward(100)

    stuck.forward(0, Progress(index, 30.0))

    assert stuck.appended() == stuck.window


def test_the_window_has_room_for_two_commands_however_slow_they_are(stuck):
    stuck.forward(100)

    stuck.forward(0, Progress(stuck.core.state.commit_index, 0.01, 25.0))

    assert stuck.appended() == stuck.window + 2


@pytest.mark.parametrize(("commits", "factor"), [([0.0, 0.5], 1), ([0.5, 0.5], 3)])
def test_the_window_covers_the_time_of_a_commit_but_not_a_single_stall(stuck, commits, factor):
    admission, now = stuck.leader.admission, stuck.runtime.monotonic()
    for seconds in commits:
        admission.record_dispatch(5, now - seconds)
        admission.record_commit(4)
        admission.record_dispatch(6, now)
        admission.record_commit(6)

    assert admission._room() == factor * stuck.window
