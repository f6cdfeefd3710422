"""Test follower reads, which get a read index from the leader and wait to apply up to it."""

import pytest

from raft.config import Config
from raft.consensus.context import NodeContext
from raft.engine.forwarding.read_index import FollowerReads
from raft.errors import NotLeaderError, PeerUnreachableError, ShutdownNotAppliedError
from raft.futures import IndexFuture
from raft.logs import get_logger
from raft.messages import ReadIndexResponse
from raft.runtime import Deadline
from raft.testing.manual import ManualRuntime
from raft.testing.script import header


class FollowerReadsHarness:
    """The leader's answers are given one by one; the state machine answers nobody by itself."""

    def __init__(self):
        self.runtime = ManualRuntime()
        self.asked, self.answers, self.waiting = 0, [], []
        world = NodeContext(self.runtime, Config("n1", election_timeout=1.0), get_logger(__name__))
        self.reads = FollowerReads(world, self, self.tell)
        self.answered = self.runtime.event()
        self.runtime.spawn("read", self.reads.run)
        self.runtime.run()

    def tell(self, message):
        self.waiting += [(message.index, future) for future in message.futures]

    def read_index(self):
        self.asked += 1
        self.answered.wait()
        self.answered.clear()
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def answer(self, answer):
        self.answers.append(answer)
        self.answered.set()
        self.runtime.run()

    def read(self, timeout=None):
        future = IndexFuture()
        self.reads.add(future, Deadline(self.runtime, timeout))
        self.runtime.run()
        return future


def index(number):
    return ReadIndexResponse(header("n2"), 3, number)


def test_all_who_wait_share_a_question_but_none_that_was_asked_before_they_came():
    """Else a reader would be shown what was committed before it asked, and not what came since."""
    harness = FollowerReadsHarness()
    first = harness.read()
    late = [harness.read(), harness.read()]

    harness.answer(index(7))
    assert harness.waiting == [(7, first)]
    harness.answer(index(9))

    assert harness.waiting == [(7, first), *((9, future) for future in late)]
    assert harness.asked == 2
    assert not first.done(), "the state machine answers"


@pytest.mark.parametrize(
    "refusal", [PeerUnreachableError("gone"), ReadIndexResponse(header("n2"), 3, 0, "not leading")]
)
def test_the_next_leader_is_asked_until_the_time_is_over(refusal):
    harness = FollowerReadsHarness()
    future = harness.read(timeout=0.05)

    harness.answer(refusal)
    harness.runtime.advance(0.02)
    assert (harness.asked, future.done()) == (2, False)
    harness.runtime.advance(0.05)
    harness.answer(refusal)

    assert isinstance(future.exception(0), NotLeaderError)


def test_readers_are_answered_when_the_node_is_shut_down():
    harness = FollowerReadsHarness()
    asked = harness.read()
    waiting = harness.read()

    harness.reads.stop()
    harness.answer(PeerUnreachableError("closed"))

    for future in (asked, waiting, harness.read()):
        assert isinstance(future.exception(0), ShutdownNotAppliedError)
