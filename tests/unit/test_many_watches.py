"""Test the work that many watches cause, with both sides of the protocol in virtual time."""

from types import SimpleNamespace

import pytest

from raft.encoding.values import load_value
from raft.engine.fsm.watches import Watches
from raft.testing.manual import ManualRuntime
from raft.watching.poller import CONFIRM_INTERVAL, POLL_PREFIX, Source
from raft.watching.watch import Watch

STEP = 0.005


class Node:
    """Every result is the applied index. A poll's round trip takes one step."""

    def __init__(self):
        self.runtime, self.polls, self.listed, self.runs = ManualRuntime(), [], 0, 0
        self.index = 1
        self.features = SimpleNamespace(status=SimpleNamespace())
        self.watches = Watches(self.runtime, self)
        self.source = Source(self.start_poll, self.runtime, lambda: None, lambda: None)

    def query(self, question):
        self.runs += 1
        return self.index

    def start_poll(self, poll, future):
        self.listed += len(load_value(poll.removeprefix(POLL_PREFIX))[1])
        self.polls.append((poll, future))

    def step(self):
        self.runtime.advance(STEP)
        while self.polls:
            self.accept(*self.polls.pop(0))
        if self.watches.delay() == 0.0:
            self.watches.run_slice()

    def accept(self, poll, future):
        answer = self.watches.add(poll)
        answer.add_done_callback(lambda _: future.respond(answer.result(0)))
        future.add_done_callback(lambda _: answer.respond(None))

    def call(self, function):
        results = []
        self.runtime.spawn("caller", lambda: results.append(function()))
        for _ in range(round(10 / STEP)):
            self.step()
            if results:
                return results[0]
        raise AssertionError("the call does not return")

    def open(self, count, first=0):
        watches = [Watch(self.source, b"%d" % (first + i)) for i in range(count)]
        for watch in watches:
            assert self.call(watch.get) == self.index
        return watches


@pytest.fixture
def node():
    return Node()


def test_opening_watches_one_by_one_lists_a_linear_number_of_questions():
    small, large = Node(), Node()

    small.open(100), large.open(400)

    assert large.listed < 5 * small.listed


def test_confirming_many_watches_one_by_one_does_not_list_all_for_each(node):
    watches = node.open(200)
    node.listed, node.index = 0, 2

    assert {node.call(lambda each=each: each.wait_for(bool)) for each in watches} == {2}
    assert node.listed < 200 * 200 / 5


def test_a_change_reaches_the_open_watches_while_others_are_opened(node):
    first, *_others = node.open(100)
    node.index, until, opened = 2, node.runtime.now + CONFIRM_INTERVAL / 4, []

    while node.runtime.now < until:
        opened += node.open(1, first=100 + len(opened))

    assert first.get() == 2


def test_a_change_reaches_the_watches_after_the_last_is_opened(node):
    watches = node.open(100)
    node.index = 2

    for _ in range(round(CONFIRM_INTERVAL / 4 / STEP)):
        node.step()

    assert {each.get() for each in watches} == {2}


def test_the_node_keeps_the_results_that_a_poll_omits(node, monkeypatch):
    monkeypatch.setattr("raft.watching.poller._RELISTING_DELAY", 1.0)
    monkeypatch.setattr("raft.engine.fsm.watches._MAX_RESULT_AGE", 1000.0)

    watches = node.open(400)

    assert node.runtime.now > 1.5 * CONFIRM_INTERVAL
    assert node.runs == len(watches)
