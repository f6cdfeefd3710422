"""Test which calls wait on their own node, and for how long."""

import math

import pytest

from raft.config import Config
from raft.engine.context import NodeContext
from raft.engine.forwarding.pacer import Backlog, CallPacer
from raft.engine.fsm.workload import Workload
from raft.futures import Future
from raft.logs import get_logger
from raft.runtime import Deadline
from raft.testing.manual import ManualRuntime


class Node:
    """One of three servers, whose commands take 20 ms."""

    def __init__(self):
        self.runtime, self.entries, self.is_idle, self.sent = ManualRuntime(), 0, False, []
        self.last_index, self.growth = 0, 1  # the entries that each call adds to the log at once
        self.ttl, self.is_voter = math.inf, True
        context = NodeContext(self.runtime, Config("n1"), get_logger(__name__))
        self.workload = Workload(context)
        self.workload.record_entries(1000, 20.0)
        self.pacer = CallPacer(
            context, self.workload, lambda: self.entries, self.backlog, lambda: None
        )

    def backlog(self):
        return Backlog(self.last_index, 3, self.is_idle, self.ttl, self.is_voter)

    def call(self, timeout, command=b"x"):
        future = Future()

        def send():
            self.sent.append(future)
            self.entries += self.growth
            self.last_index += self.growth
            return True

        if not self.pacer.hold(command, future, Deadline(self.runtime, timeout), send):
            send()
        return future

    def count_sent(self, calls, timeout):
        """Make some calls, and return how many of them are sent at once."""
        futures = [self.call(timeout) for _ in range(calls)]
        self.pacer.send_due()
        return sum(each in self.sent for each in futures)

    def start_shedding(self):
        self.entries = 1000
        self.call(10.0).fail(TimeoutError())
        self.pacer.send_due()
        self.entries = 0


@pytest.fixture
def node():
    return Node()


def test_a_call_that_would_be_late_is_held(node):
    assert node.count_sent(100, timeout=1.0) == pytest.approx(45, abs=1)


def test_calls_that_are_not_in_the_log_yet_count_toward_the_backlog(node):
    node.entries, node.growth = 20, 0

    assert node.count_sent(100, timeout=1.0) == pytest.approx(25, abs=1)


def test_a_quiet_node_uses_the_margin_that_a_busy_one_leaves(node):
    node.entries = 46

    assert node.count_sent(1, timeout=1.0) == 1


def test_no_call_that_would_be_in_time_is_held_before_one_has_timed_out(node):
    assert node.count_sent(2500, timeout=60.0) == 2500


def test_a_held_call_is_sent_when_the_estimate_turns_out_wrong(node):
    node.entries = 200
    call = node.call(2.0)
    assert node.pacer.send_due() is not None

    node.workload.record_entries(100, 0.01)

    assert (node.pacer.send_due(), node.sent) == (None, [call])


def test_a_call_does_not_overtake_a_held_one(node):
    node.entries = 200
    first = node.call(2.0)
    node.entries = 0
    second = node.call(2.0)

    node.pacer.send_due()

    assert node.sent == [first, second]


def test_the_estimate_follows_slower_commands_quickly_and_quicker_ones_slowly(node):
    for _ in range(8):
        node.workload.record_entries(1, 1.0)
    assert node.workload.seconds_per_entry > 0.9

    node.workload.record_entries(8, 0.0)
    assert node.workload.seconds_per_entry > 0.2


def test_an_idle_state_machine_gets_a_call_whatever_the_last_command_took(node):
    node.workload.record_entries(1, 3600.0)

    assert node.count_sent(2, timeout=1.0) == 1


def test_calls_leave_a_backlog_that_the_renewals_of_a_lock_can_pass(node):
    node.ttl = 5.0

    assert node.count_sent(1000, timeout=60.0) == pytest.approx(100, abs=2)


@pytest.mark.parametrize("is_shedding", [False, True])
def test_a_node_gets_its_share_beside_an_import(node, is_shedding):
    if is_shedding:
        node.start_shedding()
    else:
        node.ttl = 5.0
    node.entries = 300

    assert node.count_sent(1000, timeout=10.0) == pytest.approx(100, abs=2)


@pytest.mark.parametrize(("is_idle", "expected"), [(False, 13), (True, 100)])
def test_the_backlog_is_shorter_once_a_call_has_timed_out(node, is_idle, expected):
    node.start_shedding()
    node.is_idle = is_idle

    assert node.count_sent(1000, timeout=10.0) == pytest.approx(expected, abs=2)


def test_a_machine_with_a_high_cost_for_each_batch_keeps_its_backlog(node):
    node.start_shedding()
    node.workload.record_batch(1, 0.25)

    assert node.count_sent(1000, timeout=10.0) == pytest.approx(100, abs=2)


def test_a_machine_whose_batches_save_no_time_keeps_a_short_backlog(node):
    node.start_shedding()
    node.workload.record_batch(1, 0.25)
    for seconds in (1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 0.5):  # the last one has two cheap commands
        node.workload.record_batch(4, seconds)

    assert node.count_sent(1000, timeout=10.0) == pytest.approx(13, abs=1)


@pytest.mark.parametrize("exception", ["", "non-voter", "no timeout yet", "hangs"])
def test_a_voter_that_sheds_calls_reports_its_backlog(node, exception):
    if exception != "no timeout yet":
        node.start_shedding()
    node.workload.record_time("commands", 60.0)
    node.entries, node.is_voter = 200, exception != "non-voter"
    node.call(2.0)
    node.runtime.advance(3.0 if exception == "hangs" else 0.0)

    assert node.pacer.reported_backlog() == (0 if exception else 200)


def test_a_node_that_sheds_waits_for_a_lagging_voter_for_a_part_of_its_time(node):
    node.start_shedding()
    node.workload.record_time("commands", 60.0)
    node.pacer.note_peer_backlog("n2", 100)
    assert node.count_sent(1, timeout=10.0) == 0

    node.runtime.advance(3.0)
    node.pacer.note_peer_backlog("n2", 100)

    assert node.count_sent(1, timeout=10.0) == 1


@pytest.mark.parametrize(("earlier_backlog", "expected"), [(200, 1), (300, 0)])
def test_a_node_that_has_shed_nothing_waits_for_a_lagging_voter_only_after_a_long_backlog(
    node, earlier_backlog, expected
):
    node.entries = earlier_backlog
    node.pacer.finish(node.call(10.0))
    node.workload.record_time("commands", 60.0)
    node.pacer.note_peer_backlog("n2", 100)
    node.entries = 0

    assert node.count_sent(1, timeout=10.0) == expected


@pytest.mark.parametrize(
    ("reported", "age", "own_backlog"),
    [(100, 1.1, 0), (1000, 0.0, 0), (400, 0.0, 300)],
    ids=["old report", "too far behind", "beside an import"],
)
def test_a_node_does_not_wait_for_a_lagging_voter_in_vain(node, reported, age, own_backlog):
    node.start_shedding()
    node.pacer.note_peer_backlog("n2", reported)
    node.runtime.advance(age)
    node.workload.record_time("commands", 60.0)
    node.entries = own_backlog

    assert node.count_sent(1, timeout=10.0) == 1


def test_a_quick_entry_hardly_lowers_an_estimate_that_has_just_risen(node):
    for _ in range(15):
        node.workload.record_entries(1, 1.0)
    node.workload.record_entries(1, 0.0)

    assert node.workload.seconds_per_entry > 0.9


def test_calls_are_held_behind_a_command_that_hangs(node):
    node.entries, node.workload.batch = 1, (node.runtime.now, 1)
    node.runtime.advance(3.0)

    assert node.count_sent(1, timeout=2.0) == 0


def test_commands_of_the_shared_parts_and_calls_without_a_timeout_are_never_held(node):
    node.entries = 1000
    node.call(2.0)

    calls = [node.call(2.0, b"\0raft.shared 1\nrenew"), node.call(None)]

    assert node.sent == calls


def test_no_call_is_held_after_a_stop(node):
    node.entries = 1000
    first = node.call(2.0)
    node.pacer.stop()

    assert node.sent == [first, node.call(2.0)]


def test_calls_that_are_sent_together_all_fit_into_the_time_of_the_most_urgent(node):
    node.entries = 1000
    node.call(1.0), node.call(1.0)
    node.runtime.advance(0.8)
    for _ in range(30):
        node.call(1.0)
    node.entries, node.sent = 0, []

    node.pacer.send_due()
    assert len(node.sent) == pytest.approx(9, abs=1)

    node.pacer.send_due()
    assert len(node.sent) > 25


def test_a_node_that_sheds_sends_only_calls_with_twice_the_time_that_they_need(node):
    node.start_shedding()

    assert node.count_sent(10, timeout=0.25) == 6
