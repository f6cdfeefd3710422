"""Test a node whose calls wait in the leader's line. A `NotAppliedError` must never be false."""

import math
from collections import deque

import pytest

from raft.encoding.results import dump_answer
from raft.errors import (
    ConnectionLostError,
    EnqueueTimeoutError,
    OutcomeUnknownError,
    ProtocolError,
    ResultTimeoutError,
    ShutdownOutcomeUnknownError,
)
from raft.futures import ApplyFuture
from raft.messages import ForwardResponse, Receipt, RelayRequest, RelayResponse
from raft.runtime import Deadline
from raft.testing.script import header
from raft.types import Log, LogType
from tests.unit.engine.forwarding import TERM, Way

TICKET, INDEX = 100, 7
TRY_AGAIN, TOO_LATE = 0, -1  # in place of an index
POLL = 0.03  # seconds, in which a node asks for its receipts once


class LineLeader:
    """Gives each command a ticket, and repeats each receipt until it is acknowledged."""

    def __init__(self):
        self.next_ticket, self.receipts, self.answers, self.term = TICKET, {}, [], TERM
        self.commands, self.timeouts, self.polls = [], [], 0
        self.lost_responses = 0
        self.is_garbled = False

    def forward(self, server_id, address, request, timeout=None):
        for ticket in request.acknowledged:
            self.receipts.pop(ticket, None)
        first_ticket = self.next_ticket if request.commands else 0
        self.next_ticket += len(request.commands)
        self.commands += [command for _, command in request.commands]
        self.timeouts += request.timeouts
        self.polls += not request.commands
        if self.lost_responses:
            self.lost_responses -= 1
            raise ConnectionLostError("reset")
        if self.is_garbled:
            raise ProtocolError("invalid ForwardResponse")
        receipts = [Receipt(i, max(each, 0), each == TOO_LATE) for i, each in self.receipts.items()]
        line = {"first_ticket": first_ticket, "receipts": tuple(receipts)}
        if isinstance(request, RelayRequest):
            answers, self.answers = tuple(self.answers), []
            return RelayResponse(header("n2"), self.term, answers=answers, **line)
        return ForwardResponse(header("n2"), self.term, **line)


class Node(Way):
    def __init__(self, **options):
        super().__init__(**options)
        self.leader, self.calls = LineLeader(), self.forwarder.calls
        self.wire.forward = self.leader.forward

    def call(self, timeout=None):
        deadline = Deadline(self.runtime, timeout)
        call = self.forwarder.submit(b"x", ApplyFuture(), deadline=deadline)
        self.runtime.run()
        return call

    def receive(self, ticket, index):
        self.leader.receipts[ticket] = index
        self.runtime.advance(POLL)

    def apply(self, call, index=INDEX):
        self.calls.applied([Log(index, TERM, LogType.COMMAND, b"x", call.id)], ["result"])

    def apply_new_term(self, index=INDEX + 1):
        self.state.term = self.leader.term = TERM + 1
        self.calls.applied([Log(index, TERM + 1, LogType.NOOP)], [None])
        self.runtime.advance(POLL)

    def make_resending_safe(self):
        """Let the node resend commands that are in doubt, as one with `ExactlyOnce` does."""
        self.forwarder._session = OpenSession()


class OpenSession:
    def claim_open_command(self):
        return None

    def assign_sequence_number(self, call):
        call.is_numbered = True
        return True

    def is_open_command(self, call):
        return False

    def rejection_reason(self, call):
        return call.refusal


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def standby():
    node = Node()
    node.forwarder._is_standing_by = lambda: True
    return node


# ---- receipts ----


def test_a_waiting_call_is_sent_once_and_gets_its_result(node):
    call = node.call()
    node.runtime.advance(60)

    node.receive(TICKET, INDEX)
    assert (call.future.index(), call.future.done()) == (INDEX, False)
    node.apply(call)

    assert (call.future.result(0), node.leader.commands) == ("result", [b"x"])


def test_a_result_needs_no_receipt(node):
    call = node.call()

    node.apply(call)
    node.receive(TICKET, INDEX)

    assert (call.future.result(0), node.leader.commands) == ("result", [b"x"])


def test_a_waiting_call_does_not_hold_up_the_next_request(node):
    node.begin(b"1")
    node.begin(b"2")

    assert node.leader.commands == [b"1", b"2"]


def test_each_call_of_a_request_has_its_own_receipt(node):
    late, appended, waiting = node.begin(b"1", b"2", b"3")

    node.receive(TICKET + 1, INDEX)
    node.receive(TICKET, TOO_LATE)

    with pytest.raises(EnqueueTimeoutError, match="too busy"):
        late.future.result(0)
    assert (appended.future.index(), waiting.future.index()) == (INDEX, 0)
    assert not waiting.future.done()


def test_the_leaders_refusal_names_the_overload_even_if_that_leader_is_then_lost(node):
    call = node.call()
    node.state.leader_id = ""

    node.forwarder._on_refused(call, is_too_late=True)

    with pytest.raises(EnqueueTimeoutError, match="too busy"):
        call.future.result(0)


def test_a_node_asks_for_receipts_only_while_calls_wait(node):
    node.call()
    node.receive(TICKET, INDEX)
    polls = node.leader.polls

    node.runtime.advance(10)

    assert node.leader.polls == polls


def test_a_node_does_not_ask_for_receipts_right_after_a_response(node):
    for _ in range(5):
        node.call()

    assert node.leader.polls == 0


def test_the_next_request_acknowledges_a_receipt(node):
    node.call()
    node.receive(TICKET, INDEX)

    node.call()

    assert node.leader.receipts == {}


def test_the_leader_must_refuse_a_call_early_enough_for_its_receipt(node):
    node.call(2.0)
    node.call(None)

    assert 1.0 <= node.leader.timeouts[0] < 2.0 - POLL
    assert node.leader.timeouts[1] == math.inf


def test_a_call_that_times_out_without_a_receipt_has_an_unknown_outcome(node):
    call = node.call(1.0)
    node.runtime.advance(1.0)

    node.forwarder.time_out(call)

    assert isinstance(call.future.exception(0), ResultTimeoutError)


def test_a_call_that_waits_at_another_server_has_an_unknown_outcome_after_a_shutdown(node):
    call = node.call()

    node.calls.abandon()

    assert isinstance(call.future.exception(0), ShutdownOutcomeUnknownError)


def test_a_call_at_this_nodes_own_line_needs_no_request_for_its_receipt():
    node, batch = Node(leader="n1"), deque()
    call = node.forwarder.submit(b"x", ApplyFuture(), batch=batch)
    node.forwarder.send(batch)
    node.delivered.pop().respond(ForwardResponse(header("n1"), TERM, first_ticket=TICKET))
    node.runtime.advance(1.0)

    node.forwarder.tickets.deliver(Receipt(TICKET, is_too_late=True))
    node.runtime.run()

    assert isinstance(call.future.exception(0), EnqueueTimeoutError)
    assert node.delivered == []


# ---- lost, repeated and stale messages ----


def test_a_receipt_survives_a_lost_response(node):
    call = node.call()
    node.leader.lost_responses = 3

    node.receive(TICKET, TOO_LATE)
    assert not call.future.done()
    node.runtime.advance(3 * POLL)

    assert isinstance(call.future.exception(0), EnqueueTimeoutError)
    assert node.leader.commands == [b"x"]


def test_a_call_whose_ticket_was_lost_is_not_sent_again_without_a_session(node):
    node.leader.lost_responses = 1
    call = node.call()

    node.runtime.advance(6)

    assert isinstance(call.future.exception(0), OutcomeUnknownError)
    assert node.leader.commands == [b"x"]


def test_a_refusal_does_not_deny_an_earlier_attempt_whose_ticket_was_lost(node):
    node.make_resending_safe()
    node.leader.lost_responses = 1
    call = node.call()
    node.runtime.advance(POLL)
    assert node.leader.commands == [b"x", b"x"]

    node.receive(TICKET + 1, TOO_LATE)

    assert isinstance(call.future.exception(0), ResultTimeoutError)


def test_a_repeated_receipt_causes_one_new_attempt(node):
    call = node.call()

    node.receive(TICKET, TRY_AGAIN)
    node.runtime.advance(POLL)
    node.receive(TICKET, TRY_AGAIN)

    assert (node.leader.commands, call.future.done()) == ([b"x", b"x"], False)


@pytest.mark.parametrize("receipt", [TOO_LATE, TRY_AGAIN])
def test_the_refusal_of_an_earlier_attempt_does_not_count_for_a_later_one(node, receipt):
    call = node.call()
    node.calls.applied([Log(INDEX, TERM + 1, LogType.NOOP)], [None])
    assert node.calls.resend_if_lost(call)
    node.leader.term = TERM + 1
    node.runtime.advance(POLL)

    node.receive(TICKET, receipt)

    assert (node.leader.commands, call.future.done()) == ([b"x", b"x"], False)
    assert not call.withdraw()


def test_the_receipt_for_an_unknown_ticket_is_ignored(node):
    call = node.call()

    node.receive(TICKET - 1, TOO_LATE)

    assert not call.future.done()


def test_a_malformed_response_leaves_the_outcome_unknown(node):
    node.leader.is_garbled = True
    call = node.call()

    node.runtime.advance(6)

    assert isinstance(call.future.exception(0), OutcomeUnknownError)
    assert node.leader.commands == [b"x"]


def test_a_malformed_receipt_does_not_end_the_wait(node):
    call = node.call()
    node.leader.is_garbled = True
    node.receive(TICKET, TOO_LATE)
    assert not call.future.done()

    node.leader.is_garbled = False
    node.runtime.advance(POLL)

    assert isinstance(call.future.exception(0), EnqueueTimeoutError)


# ---- new leaders and snapshots ----


def test_a_waiting_call_is_sent_again_only_when_the_log_shows_the_end_of_its_term(node):
    call = node.call()
    node.state.term += 1
    node.runtime.advance(1.0)
    assert node.leader.commands == [b"x"]

    node.apply_new_term()
    node.runtime.advance(1.0)

    assert node.leader.commands == [b"x", b"x"]
    node.receive(TICKET + 1, TOO_LATE)
    assert isinstance(call.future.exception(0), EnqueueTimeoutError)


def test_a_call_that_the_old_leader_has_appended_without_a_receipt_is_not_sent_again(node):
    call = node.call()

    node.apply(call)
    node.apply_new_term()

    assert (call.future.result(0), node.leader.commands) == ("result", [b"x"])
    assert not node.forwarder.tickets.waiting


def test_a_call_keeps_waiting_during_a_snapshot_that_does_not_cover_it(node):
    call = node.call()
    node.calls.restored(INDEX - 1)

    node.receive(TICKET, INDEX)
    node.apply(call)

    assert (call.future.result(0), node.leader.commands) == ("result", [b"x"])


@pytest.mark.parametrize("has_receipt", [True, False])
def test_a_call_that_a_snapshot_may_cover_has_an_unknown_outcome(node, has_receipt):
    call = node.call()
    node.calls.restored(INDEX)

    if has_receipt:
        node.receive(TICKET, INDEX)
    else:
        node.apply_new_term()

    assert isinstance(call.future.exception(0), OutcomeUnknownError)
    assert node.leader.commands == [b"x"]


def test_a_refusal_does_not_deny_an_earlier_attempt_that_a_snapshot_may_cover(node):
    node.make_resending_safe()
    call = node.call()
    node.calls.restored(INDEX)
    node.apply_new_term()
    node.runtime.advance(POLL)
    assert node.leader.commands == [b"x", b"x"]

    node.receive(TICKET + 1, TOO_LATE)

    assert isinstance(call.future.exception(0), ResultTimeoutError)


# ---- relayed calls ----


def test_a_relayed_call_waits_and_gets_the_leaders_answer(standby):
    call = standby.call()
    standby.runtime.advance(1.0)

    standby.leader.receipts[TICKET] = INDEX
    standby.leader.answers.append((call.id, b"0" + dump_answer("result")))
    standby.runtime.advance(1.0)

    assert (call.future.result(0), call.future.index()) == ("result", INDEX)
    assert standby.leader.commands == [b"x"]


def test_a_relayed_call_that_is_too_late_has_no_effect(standby):
    call = standby.call()

    standby.leader.receipts[TICKET] = TOO_LATE
    standby.runtime.advance(1.0)

    assert isinstance(call.future.exception(0), EnqueueTimeoutError)
    assert standby.forwarder.relay.poll_delay() is None


def test_a_relayed_call_that_the_leader_returns_is_sent_again(standby):
    call = standby.call()

    standby.leader.receipts[TICKET] = TRY_AGAIN
    standby.runtime.advance(1.0)

    assert (standby.leader.commands, call.future.done()) == ([b"x", b"x"], False)


def test_a_relayed_call_is_in_doubt_once_its_channel_is_lost(standby):
    standby.make_resending_safe()
    call = standby.call()
    standby.leader.lost_responses = 1
    standby.runtime.advance(1.0)
    assert standby.leader.commands == [b"x", b"x"]

    standby.leader.receipts[TICKET] = TOO_LATE
    standby.runtime.advance(1.0)
    assert not call.future.done()
    standby.leader.receipts[TICKET + 1] = TOO_LATE
    standby.runtime.advance(1.0)

    assert isinstance(call.future.exception(0), ResultTimeoutError)


def test_a_new_term_in_the_local_log_says_nothing_about_a_relayed_call(standby):
    call = standby.call()

    standby.apply_new_term()
    standby.runtime.advance(1.0)

    assert (standby.leader.commands, call.future.done()) == ([b"x"], False)
