"""Test that a node forwards a chain's commands in order, and that every wait ends."""

import pytest

from raft._deadlines import STALL_TIMEOUT
from raft.errors import EnqueueTimeoutError, ResultTimeoutError
from raft.futures import ApplyFuture
from raft.messages import ForwardResponse
from raft.testing.script import header
from raft.types import Log, LogType
from tests.unit.engine.forwarding import TERM, Way

FIRST_INDEX = 7  # of the scripted leader


class Node(Way):
    def __init__(self, *answers, **options):
        super().__init__(*answers, **options)
        self.chain = self.forwarder.new_chain()

    def add(self, *commands):
        calls = [self.forwarder.submit(each, ApplyFuture(), chain=self.chain) for each in commands]
        self.runtime.run()
        return calls

    def apply(self, index, call=None, term=TERM):
        log = Log(index, term, LogType.COMMAND, b"", call.id if call else b"")
        self.forwarder.calls.applied([log], [index])
        self.runtime.run()


def refusal(reason, *positions):
    return ForwardResponse(header("n2"), TERM, 0, reason, positions)


def errors(calls):
    return [type(call.future.exception(0)) for call in calls]


def test_commands_share_a_request_and_later_ones_wait_for_their_results():
    node = Node()
    a, b = node.add(b"a", b"b")
    node.add(b"c")
    node.add(b"d")
    node.apply(FIRST_INDEX, a)
    assert node.wire.requests == [[b"a", b"b"]]

    node.apply(FIRST_INDEX + 1, b)

    assert node.wire.requests == [[b"a", b"b"], [b"c", b"d"]]


def test_a_chain_does_not_hold_up_other_calls():
    node = Node()
    node.add(b"a")
    node.add(b"b")

    node.begin(b"other")

    assert node.wire.requests == [[b"a"], [b"other"]]


def test_the_commands_of_a_lost_leader_are_resent_in_order():
    node = Node()
    a, *_ = node.add(b"a", b"b", b"c")
    node.add(b"d")
    node.apply(FIRST_INDEX, a)

    node.apply(FIRST_INDEX + 1, term=TERM + 1)
    node.runtime.advance(0.1)

    assert node.wire.requests[1] == [b"b", b"c", b"d"]


def test_a_rejected_command_holds_up_only_those_behind_it():
    node = Node(refusal("unknown feature", 1))
    node.add(b"a", b"b", b"c")

    node.runtime.advance(1.0)

    assert node.wire.requests == [[b"a", b"b", b"c"], [b"a"]]


def test_the_commands_behind_a_withdrawn_one_are_never_sent():
    node = Node()
    (a,) = node.add(b"a")
    b, c, d = node.add(b"b", b"c", b"d")

    node.forwarder.time_out(c)
    (e,) = node.add(b"e")
    node.apply(FIRST_INDEX, a)
    node.apply(FIRST_INDEX + 1, b)

    assert node.wire.requests == [[b"a"], [b"b"]]
    assert errors([c, d, e]) == [EnqueueTimeoutError] * 3
    assert not node.forwarder.calls.pending()


@pytest.mark.parametrize("positions", [(), (0,)], ids=["whole request", "first command"])
@pytest.mark.parametrize("lifetime", [None, 60.0], ids=["plain", "sessions"])
def test_a_chain_fails_together_if_the_leader_keeps_refusing_it(positions, lifetime):
    node = Node(*[refusal("the disk is full", *positions)] * 5000, lifetime=lifetime)
    calls = node.add(b"a", b"b", b"c")
    node.runtime.advance(STALL_TIMEOUT - 1)
    assert not any(call.future.done() for call in calls)

    node.runtime.advance(4)

    assert errors(calls) == [EnqueueTimeoutError] * 3
    assert all("the disk is full" in str(call.future.exception(0)) for call in calls)


def test_an_appended_command_waits_for_a_slow_state_machine_but_not_for_a_lost_majority():
    node = Node()
    calls = [*node.add(b"a", b"b"), *node.add(b"c")]
    node.runtime.advance(3 * STALL_TIMEOUT)
    assert not any(call.future.done() for call in calls)

    node.state.leader_id = ""
    node.runtime.advance(STALL_TIMEOUT + 3)

    assert errors(calls) == [ResultTimeoutError, ResultTimeoutError, EnqueueTimeoutError]
