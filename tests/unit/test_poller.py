"""Test which answers the poller of watches publishes, with a scripted node."""

import pytest

from raft.encoding.values import load_value
from raft.errors import NotAppliedError, NotLeaderError
from raft.testing.manual import ManualRuntime
from raft.watching.poller import CONFIRM_INTERVAL, POLL_PREFIX, Poller, Source, Subject, Waiter

FLAG = Subject(b"flag", None)


class Node:
    def __init__(self):
        self.runtime, self.polls = ManualRuntime(), []
        source = Source(self.start_poll, self.runtime, lambda: None, lambda: None)
        self.poller = Poller(source, None)
        self.poller.subscriptions["watch"] = FLAG
        self.confirm()

    def start_poll(self, poll, future):
        self.must_answer, self.digests = load_value(poll.removeprefix(POLL_PREFIX))
        self.polls.append(future)

    def confirm(self):
        number = self.poller.confirm(Waiter(FLAG, lambda: None))
        self.runtime.run()
        return number

    def answer(self, changed=(), skipped=()):
        self.polls[-1].respond([POLL_PREFIX, dict(changed), list(skipped)])
        self.runtime.run()


@pytest.fixture
def node():
    node = Node()
    node.answer({b"flag": (b"1", b"on")})
    return node


def test_a_skipped_question_is_not_confirmed_and_is_asked_anew(node):
    number = node.confirm()

    node.answer(skipped=[b"flag"])

    assert node.poller.results[FLAG].poll < number
    assert node.digests == {b"flag": b""}


def test_an_answer_without_a_change_confirms_the_result_as_of_its_request(node):
    node.runtime.advance(1.0)
    number, sent_at = node.confirm(), node.runtime.elapsed()
    node.runtime.advance(0.5)

    node.answer()

    result = node.poller.results[FLAG]
    assert (result.data, result.poll, result.sent_at) == (b"on", number, sent_at)


def test_a_waiting_poll_gives_way_to_one_that_must_be_answered(node):
    waiting = node.polls[-1]
    assert not node.must_answer

    node.runtime.advance(CONFIRM_INTERVAL)

    assert waiting.done()
    assert node.must_answer


def test_a_failed_poll_is_repeated_and_must_then_be_answered(node):
    node.polls[-1].fail(NotLeaderError())
    node.runtime.advance(0.1)

    assert isinstance(node.poller.problem, NotLeaderError)
    assert node.must_answer
    node.answer()
    assert node.poller.problem is None


def test_results_are_dropped_when_the_poller_gives_up(node):
    node.polls[-1].respond("the answer of an application's own query")
    node.runtime.run()

    assert node.poller.results == {}
    assert isinstance(node.poller.failure[1], NotAppliedError)
