"""Test the client session, which retries a command until it has been applied exactly once."""

import pytest

from raft.engine.forwarding.forwarded_calls import ForwardedCall
from raft.errors import (
    AnswerLostError,
    ConnectionLostError,
    EnqueueTimeoutError,
    OperationIDError,
    OutcomeUnknownError,
    ResultTimeoutError,
    RPCTimeoutError,
    ShutdownNotAppliedError,
    ShutdownOutcomeUnknownError,
)
from raft.futures import ApplyFuture
from raft.messages import ForwardResponse
from raft.sessions import Refused
from raft.testing.script import header
from raft.types import Log, LogType
from tests.unit.engine.forwarding import TERM, Way

LOST = ConnectionLostError("reset")
FORGOTTEN = Refused("the session is not known", is_session_unknown=True)


class Session(Way):
    """Has the leader put each command at the next index, and applies them on demand."""

    def __init__(self, *answers, name="n1/9-ab", **options):
        super().__init__(*answers, lifetime=3600.0, **options)
        self.name = name
        self.index = 6

    def sent(self):
        """Return the ids of the last request."""
        return [call_id.decode() for call_id in self.wire.ids[-1]]

    def apply(self, call_id, answer, term=TERM):
        self.index += 1
        log = Log(self.index, term, LogType.COMMAND, b"x", call_id.encode())
        self.forwarder.calls.applied([log], [answer])
        self.runtime.run()

    def open(self):
        """Answer what opens the session, which was sent last."""
        (opening,) = self.sent()
        assert opening.startswith("once/n1/open/")
        self.apply(opening, self.name)


def opened(*answers):
    way = Session()
    way.calls = way.begin(b"1")
    way.wire.answers += answers
    way.open()
    return way


def test_a_session_is_opened_for_the_first_command():
    way = Session()
    assert way.wire.requests == []

    way.begin(b"1", b"2")
    assert way.wire.requests == [[b""]]
    way.open()

    assert way.wire.requests[1:] == [[b"1", b"2"]]
    assert way.sent() == ["once/n1/9-ab/1/1/", "once/n1/9-ab/2/1/"]


def test_an_opening_that_was_lost_is_sent_again():
    way = Session(LOST)

    way.begin(b"1")
    way.runtime.advance(0.03)

    assert way.wire.requests == [[b""], [b""]]
    way.open()
    assert way.wire.requests[2:] == [[b"1"]]


def test_nothing_is_sent_once_all_callers_have_left():
    refused = ForwardResponse(header("n2"), TERM, reason="no")
    way = Session(*[refused] * 99)
    (call,) = way.begin(b"1")
    way.runtime.advance(0.1)

    way.forwarder.time_out(call)
    way.runtime.advance(0.05)
    count = len(way.wire.requests)
    way.runtime.advance(1.0)

    assert len(way.wire.requests) == count
    way.wire.answers.clear()
    way.begin(b"2")
    way.open()
    assert way.wire.requests[-1] == [b"2"]


def test_a_command_that_comes_back_while_another_is_dropped_is_not_lost(monkeypatch):
    """The FSM thread puts it before the one that this thread looks at."""
    way = Session()
    forwarder = way.forwarder
    gone, back = (ForwardedCall(name, b"x", ApplyFuture()) for name in (b"gone", b"back"))
    forwarder._queue.append(gone)

    def has(call):
        if call is gone:
            forwarder._queue.appendleft(back)
        return call is back

    monkeypatch.setattr(forwarder.calls, "is_pending", has)

    assert forwarder._has_waiting_calls()
    assert list(forwarder._queue) == [back]


def test_a_command_says_which_answers_are_needed():
    way = opened()
    way.begin(b"2")
    way.apply("once/n1/9-ab/1/1/", "answer")

    way.begin(b"3")

    assert way.sent() == ["once/n1/9-ab/3/2/"]


def test_an_operation_id_goes_along():
    way = opened()

    way.forwarder.submit(b"2", ApplyFuture(), "order/17")
    way.runtime.run()

    assert way.sent() == ["once/n1/9-ab/2/1/order/17"]


def test_a_command_in_doubt_is_retried_with_the_same_operation_id():
    way = opened(LOST)

    way.runtime.advance(0.03)

    assert way.wire.requests[1:] == [[b"1"], [b"1"]]
    assert way.wire.ids[1] == way.wire.ids[2]


def test_a_command_that_a_snapshot_covers_is_sent_again_for_its_answer():
    way = opened()

    way.wire.next_index = 51
    way.forwarder.calls.restored(50)
    way.runtime.advance(0.03)

    assert way.wire.requests[1:] == [[b"1"], [b"1"]]


def test_a_forgotten_session_is_replaced():
    way = opened()

    way.apply("once/n1/9-ab/1/1/", FORGOTTEN)
    way.runtime.advance(0.03)
    way.name = "n1/60-cd"
    way.open()

    assert way.sent() == ["once/n1/60-cd/1/1/"]


def test_a_command_that_may_have_been_applied_before_its_session_was_forgotten_is_unknown():
    way = opened(LOST)
    (call,) = way.calls
    way.runtime.advance(0.03)

    way.apply("once/n1/9-ab/1/1/", FORGOTTEN)

    assert type(call.future.exception(0)) is OutcomeUnknownError


@pytest.mark.parametrize(
    ("refused", "error"),
    [
        (Refused("order-17 is that of another command", is_id_conflict=True), OperationIDError),
        (Refused("its answer was not kept", is_applied=True), AnswerLostError),
    ],
)
def test_why_an_operation_is_refused_is_told(refused, error):
    way = opened()
    (call,) = way.calls

    way.apply("once/n1/9-ab/1/1/", refused)

    assert isinstance(call.future.exception(0), error)


@pytest.mark.parametrize(
    ("is_lost", "given_up", "shut_down"),
    [
        (False, EnqueueTimeoutError, ShutdownNotAppliedError),
        (True, ResultTimeoutError, ShutdownOutcomeUnknownError),
    ],
)
def test_an_abandoned_call_reports_whether_it_is_in_doubt(is_lost, given_up, shut_down):
    refused = ForwardResponse(header("n2"), TERM, reason="no")
    way = opened(LOST if is_lost else refused, *[refused] * 9)
    (first,) = way.calls
    way.runtime.advance(0.03)

    way.forwarder.time_out(first)
    assert type(first.future.exception(0)) is given_up

    (second,) = way.begin(b"2")
    second.is_in_doubt = is_lost
    way.forwarder.calls.abandon()
    assert type(second.future.exception(0)) is shut_down


def timed_out():
    """Return a session whose request with three commands has just timed out."""
    way = Session()
    way.begin(b"1", b"2", b"3")
    way.wire.answers.append(RPCTimeoutError("no response"))
    way.open()
    way.ids = way.wire.ids[1]
    return way


def test_a_slow_leader_gets_one_copy_of_a_request_that_has_timed_out():
    way = timed_out()
    way.wire.next_index += 3  # it has appended the request after all
    way.runtime.advance(0.5)

    for call_id in [*way.ids, way.ids[0]]:
        way.apply(call_id.decode(), "answer")
    way.runtime.advance(5.0)

    assert way.wire.requests[1:] == [[b"1", b"2", b"3"], [b"1"]]


def test_the_rest_of_a_lost_request_is_resent_once_the_log_shows_the_loss():
    way = timed_out()
    way.runtime.advance(0.03)

    way.apply(way.ids[0].decode(), "answer")
    way.runtime.advance(0.01)

    assert way.wire.requests[2:] == [[b"1"], [b"2", b"3"]]


def test_a_request_that_has_timed_out_limits_the_follower_for_one_wait_only():
    way = timed_out()

    way.runtime.advance(1.5 * way.forwarder._config.election_timeout)  # nothing is applied

    assert way.wire.requests[2:] == [[b"1"], [b"2", b"3"]]


@pytest.mark.parametrize("delay", [0.0, 0.1])
def test_a_new_leader_gets_all_commands_of_a_request_that_has_timed_out_at_once(delay):
    way = timed_out()
    way.runtime.advance(delay)

    way.state.leader_since += 1.0
    way.runtime.advance(0.03)

    assert way.wire.requests[-1][-2:] == [b"2", b"3"]
