"""Test how a node shares its FSM thread among watches, on a clock that only queries advance."""

from collections import Counter
from types import SimpleNamespace

import pytest

from raft import NotAppliedError, ProtocolError
from raft.encoding.results import decode_answer
from raft.encoding.values import dump_value
from raft.engine.fsm import watches
from raft.watching.poller import POLL_PREFIX


class Node:
    """A question is its name and its seconds. Every result is the applied index."""

    def __init__(self):
        self.now, self.busy, self.runs = 0.0, 0.0, Counter()
        self.index, self.stall = 1, 0.0
        self.features = SimpleNamespace(status=SimpleNamespace())
        self.watches = watches.Watches(SimpleNamespace(monotonic=lambda: self.now), self)

    def query(self, question):
        seconds, self.stall = float(question.split()[1]) + self.stall, 0.0
        self.now, self.busy = self.now + seconds, self.busy + seconds
        self.runs[question] += 1
        return self.index

    def poll(self, *questions):
        return self.watches.add(POLL_PREFIX + dump_value([True, dict.fromkeys(questions, b"")]))

    def answer(self, poll):
        while not poll.done():
            self.now += self.watches.delay()
            self.watches.run_slice()
        return {key: decode_answer(data) for key, (_, data) in poll.result()[1].items()}

    def write_and_poll(self, *questions):
        self.now += 0.01
        self.index += 1
        return self.answer(self.poll(*questions))


@pytest.fixture
def node():
    return Node()


def test_equal_questions_run_once_for_each_state(node):
    for _ in range(2):
        assert [*map(node.answer, [node.poll(b"a 0") for _ in range(5)])] == [{b"a 0": 1}] * 5

    assert node.runs[b"a 0"] == 1


def test_a_question_runs_again_without_writes_because_it_may_read_the_time(node):
    while node.now < 5:
        node.answer(node.poll(b"a 0"))
        node.now += 0.5

    assert node.runs[b"a 0"] == 2


@pytest.mark.parametrize(("count", "seconds"), [(12, 0.001), (5, 0.1), (1, 2)])
def test_watches_get_at_most_a_tenth_of_the_thread_and_none_starves(node, count, seconds):
    while node.now < 2000 * seconds + 30:
        node.now += seconds
        node.write_and_poll(*(b"%d %f" % (i, seconds) for i in range(count)))

    assert 0.04 < node.busy / node.now < 0.11
    assert max(node.runs.values()) - min(node.runs.values()) < count  # first runs take turns


def test_a_slow_question_neither_delays_a_quick_one_nor_gives_an_old_result(node):
    for _ in range(500):
        began, results = node.now, node.write_and_poll(b"quick 0", b"slow 0.2")

        assert {results[b"quick 0"], *results.values()} == {node.index}
        assert node.now - began < 0.25


def test_many_costly_questions_do_not_starve_a_cheap_one(node):
    pages = [b"%d 0.005" % number for number in range(300)]
    while node.now < 60:
        began = node.now

        assert b"flags 0" in node.write_and_poll(b"flags 0", *pages)
        assert node.now - began < 0.5
    assert min(node.runs[each] for each in pages) > 1


@pytest.mark.parametrize(("count", "is_wanted"), [(0, False), (10, True), (100, False)])
def test_a_node_asks_for_news_of_commits_only_if_its_rounds_are_short(node, count, is_wanted):
    for _ in range(2):
        node.write_and_poll(*(b"%d 0.0001" % number for number in range(count)))

    assert node.watches.wants_commits() == is_wanted


def test_a_steady_stream_of_polls_does_not_keep_rounds_from_running(node):
    polls = []
    for _ in range(2000):
        polls.append(node.poll(b"a 0"))
        node.now += 0.002
        if node.watches.delay() == 0:
            node.watches.run_slice()

    assert all(poll.done() for poll in polls[:-500])


def test_a_stall_of_the_process_is_not_multiplied(node):
    node.write_and_poll(b"a 0")
    node.stall = 5.0
    node.write_and_poll(b"a 0")

    assert node.write_and_poll(b"a 0")
    assert node.now < 8


def test_questions_beyond_the_limit_are_refused_until_others_end(node, monkeypatch):
    monkeypatch.setattr(watches, "MAX_QUESTIONS", 2)
    results = node.write_and_poll(b"a 0", b"b 0", b"c 0")
    assert results[b"b 0"] == 2
    assert isinstance(results[b"c 0"].error, NotAppliedError)

    while (delay := node.watches.delay()) is not None:
        node.now += delay
        node.watches.run_slice()

    assert node.write_and_poll(b"c 0") == {b"c 0": 3}


def test_a_finding_names_the_query_that_cannot_keep_up(node):
    node.write_and_poll(b"@count 0.1")
    assert not list(node.watches.findings())
    node.now += 1

    node.write_and_poll(b"@report 0.7")

    assert "`report`, takes 0.700 s" in str(*node.watches.findings())


@pytest.mark.parametrize("body", [1, [], [True, []], [True, {1: b""}], [True, {"a": b""}]])
def test_a_malformed_poll_is_refused(node, body):
    assert isinstance(node.watches.add(POLL_PREFIX + dump_value(body)).error, ProtocolError)


def test_a_thousand_clients_are_answered_within_two_seconds_although_sending_is_slow(node):
    def send(_):
        node.now += 0.0005

    for _ in range(3):
        began, polls = node.now, [node.poll(b"a 0") for _ in range(1000)]
        for poll in polls:
            poll.add_done_callback(send)
        node.answer(polls[-1])

        assert node.now - began < 2
