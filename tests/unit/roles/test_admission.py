"""Test how many commands a leader appends, and whose state machine it counts against."""

import math
from itertools import count

import pytest

from raft._deadlines import ExpiringFuture
from raft.consensus.inbox_messages import Apply
from raft.engine.overload.workload import ApplyProgress
from raft.errors import EnqueueTimeoutError
from raft.futures import STANDALONE
from raft.messages import ForwardRequest
from raft.runtime import Deadline
from raft.testing.script import header
from raft.types import LogType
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

    def apply_within(self, seconds):
        future = ExpiringFuture(STANDALONE, self.runtime.monotonic() + seconds)
        return self.submit(Apply(LogType.COMMAND, b"view", b"", future))

    def barrier(self, extensions=b""):
        return self.submit(Apply(LogType.BARRIER, b"", extensions))

    def submit(self, message):
        self.core.inbox.submit(message, Deadline(self.runtime, None))
        self.runtime.advance(0.011)
        return message.future

    def forward(self, calls, progress=None, timeout=math.inf, shedding=0.0):
        """Send so many commands from a member, or the given ones. Return the response."""
        calls = [b"call"] * calls if isinstance(calls, int) else calls
        commands = tuple((b"call/n2/%d" % next(self._numbers), each) for each in calls)
        line = (timeout,) * len(calls), progress or ApplyProgress(), shedding
        request = ForwardRequest(header("n2"), commands, 0, *line)
        asked = self.node.deliver(request)
        self.runtime.advance(0.011)
        return asked.response

    def report(self, size, cost, shedding=0.0):
        """Let a member report that it has applied the whole log."""
        self.forward(0, ApplyProgress(self.core.state.commit_index, size, cost), shedding=shedding)


@pytest.fixture
def stuck():
    return StuckLeader()


def test_local_and_forwarded_commands_share_one_window(stuck):
    stuck.apply(5)
    stuck.forward(5)
    stuck.apply(5)
    assert stuck.appended() == stuck.window
    assert stuck.leader.hooks.commands.waiting() == 15 - stuck.window

    stuck.resume()

    assert (stuck.appended(), stuck.leader.hooks.commands.waiting()) == (15, 0)


def test_the_librarys_commands_neither_wait_nor_count(stuck):
    stuck.apply(20, LOCK_COMMAND)
    stuck.apply(20)
    stuck.apply(20, LOCK_COMMAND)

    assert stuck.appended() == 40 + stuck.window


def test_a_member_that_is_ahead_of_the_leader_opens_the_window(stuck):
    stuck.forward(100)

    stuck.forward(0, ApplyProgress(stuck.core.state.commit_index, 30.0))

    assert stuck.appended() == stuck.window + 30


@pytest.mark.parametrize("index", [0, 10**9], ids=["behind", "beyond the log"])
def test_a_member_that_is_not_ahead_does_not_change_the_window(stuck, index):
    stuck.forward(100)

    stuck.forward(0, ApplyProgress(index, 30.0))

    assert stuck.appended() == stuck.window


def test_the_window_has_room_for_two_commands_however_slow_they_are(stuck):
    stuck.forward(100)

    stuck.forward(0, ApplyProgress(stuck.core.state.commit_index, 0.01, 25.0))

    assert stuck.appended() == stuck.window + 2


@pytest.mark.parametrize(("commits", "factor"), [([0.0, 0.5], 1), ([0.5, 0.5], 3)])
def test_the_window_covers_the_time_of_a_commit_but_not_a_single_stall(stuck, commits, factor):
    admission, now = stuck.leader.hooks.commands.admission, stuck.runtime.monotonic()
    for seconds in commits:
        admission.record_dispatch(5, now - seconds)
        admission.record_commit(4)
        admission.record_dispatch(6, now)
        admission.record_commit(6)

    assert admission._room() == factor * stuck.window


def test_a_request_that_fits_is_appended_at_once_without_tickets(stuck):
    response = stuck.forward(int(stuck.window))

    assert (response.first_index > 0, response.first_ticket) == (True, 0)


def test_a_members_library_commands_pass_the_calls_of_their_request(stuck):
    stuck.apply(20)

    assert stuck.forward([LOCK_COMMAND]).first_index > 0
    stuck.forward([b"call", LOCK_COMMAND])

    assert stuck.appended() == stuck.window + 2


def test_a_barrier_waits_only_for_earlier_commands_of_apply(stuck):
    stuck.forward(20)
    assert stuck.barrier().index() > 0

    earlier = stuck.apply_within(60.0)
    own, users = stuck.barrier(extensions=b"the library's"), stuck.barrier()
    assert (own.index() > 0, users.index()) == (True, 0)

    stuck.resume()
    assert users.index() > earlier.index() > 0


def test_a_command_that_expires_in_the_line_is_never_appended_and_starts_the_shedding(stuck):
    stuck.apply(20)
    future = stuck.apply_within(0.05)
    assert (future.done(), stuck.core.fsm.workload.shedding_seconds()) == (False, 0.0)

    stuck.runtime.advance(0.05)

    assert type(future.exception(0)) is EnqueueTimeoutError
    assert stuck.core.fsm.workload.recently_shed() == ["commands"]
    stuck.resume()
    assert (stuck.appended(), stuck.core.fsm.has_waiting_commands) == (20, False)


def test_a_command_that_is_withdrawn_or_overdue_is_not_appended_to_an_empty_log(stuck):
    withdrawn = ExpiringFuture(STANDALONE, math.inf)
    withdrawn.claim()

    stuck.submit(Apply(LogType.COMMAND, b"view", b"", withdrawn))
    overdue = stuck.apply_within(-1.0)
    timely = stuck.apply_within(1.0)

    assert (stuck.appended(), withdrawn.done(), timely.claim()) == (1, True, False)
    assert type(overdue.exception(0)) is EnqueueTimeoutError


@pytest.mark.parametrize("has_timed_out", [False, True])
def test_a_leader_that_is_far_behind_refuses_its_own_command_after_a_timeout(stuck, has_timed_out):
    stuck.apply(1)
    stuck.runtime.advance(0.1)
    if has_timed_out:
        stuck.core.fsm.workload.record_timeout()

    assert stuck.apply_within(0.1).done() == has_timed_out


@pytest.mark.parametrize(("timed_out_on", "expected"), [("", 2), ("member", 1), ("leader", 1)])
def test_a_call_that_would_be_late_stays_out_once_any_host_sheds(stuck, timed_out_on, expected):
    stuck.apply(int(stuck.window))
    stuck.forward(2, timeout=3.0)
    if timed_out_on == "leader":
        stuck.core.fsm.workload.record_timeout()

    stuck.report(0.1, 2.0, shedding=5.0 * (timed_out_on == "member"))

    assert stuck.appended() == stuck.window + expected


def test_an_idle_state_machine_gets_a_command_whatever_the_last_ones_took(stuck):
    stuck.resume()
    stuck.core.fsm.window.cost = 100.0
    stuck.core.fsm.window._fitting = 0.0025
    stuck.forward(3, timeout=10.0, shedding=10.0)
    assert stuck.appended() == 0

    stuck.runtime.advance(2.0)

    assert stuck.appended() == 3


def test_a_stop_appends_no_waiting_call_and_no_command_that_would_be_late(stuck):
    stuck.apply(20)
    stuck.forward(1)
    stuck.report(0.1, 1.0)
    late, timely = stuck.apply_within(5.0), stuck.apply_within(60.0)

    stuck.leader.hooks.commands.append_waiting_soon()
    stuck.runtime.advance(0.011)

    assert (stuck.appended(), late.index(), timely.index() > 0) == (21, 0, True)
