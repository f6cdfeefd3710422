"""Test the conditions under which a forwarded command may be sent a second time."""

import pytest

from raft.errors import (
    EnqueueTimeoutError,
    ResultTimeoutError,
    SessionForgottenError,
)
from raft.sessions import Refused
from tests.unit.engine.forwarding import TERM, ForwardedCallsHarness


class Unanswered(ForwardedCallsHarness):
    """One command that was sent to the leader of `TERM`, and got no response."""

    def __init__(self):
        super().__init__()
        self.sent = self.call()
        self.sent.sent_in = TERM, self.calls.restores

    def is_resent_in(self, term):
        self.apply(9, term=term)
        assert self.calls.resend_if_lost(self.sent) == bool(self.again)
        return bool(self.again)


@pytest.fixture
def host():
    return Unanswered()


@pytest.mark.parametrize("term", [TERM - 1, TERM, TERM + 1])
def test_a_command_is_resent_only_once_its_term_has_ended(host, term):
    assert host.is_resent_in(term) == (term > TERM)


def test_a_command_that_a_leader_may_append_in_any_term_is_not_resent(host):
    host.sent.sent_in = 0, 0
    assert not host.is_resent_in(TERM + 1)


def test_a_command_that_a_snapshot_may_hide_is_not_resent(host):
    host.calls.restored(8)
    assert not host.is_resent_in(TERM + 1)


def test_a_relayed_command_is_neither_answered_nor_resent_from_the_local_log(host):
    host.sent.is_relayed = True
    host.apply(8, host.sent.id)
    assert not host.is_resent_in(TERM + 1)
    assert not host.sent.future.done()


def test_a_command_that_was_applied_is_not_resent(host):
    host.apply(8, host.sent.id)
    assert not host.is_resent_in(TERM + 1)


def test_a_command_whose_caller_has_left_is_not_resent(host):
    host.calls.drop(host.sent)
    assert not host.is_resent_in(TERM + 1)


@pytest.mark.parametrize(
    ("is_in_doubt", "operation_id", "error"),
    [(False, "", EnqueueTimeoutError), (True, "order-1", ResultTimeoutError), (True, "", None)],
)
def test_a_command_returns_to_its_client_only_if_another_node_cannot_repeat_it(
    host, is_in_doubt, operation_id, error
):
    call, other = host.sent, host.call(b"other", sent=False)
    call.is_in_doubt, call.operation_id = is_in_doubt, operation_id
    host.calls.recall([call.future])
    assert not call.future.done()  # it is still in flight

    call.release("refused")
    assert (type(call.future.error(0)) if call.future.done() else None) is error
    assert call.claim() == host.calls.is_pending(call) == (error is None)
    assert other.claim()


@pytest.mark.parametrize("is_clients_session", [False, True])
def test_a_command_of_an_expired_session_is_resent_only_if_the_node_owns_the_session(
    host, is_clients_session
):
    call = host.sent
    call.is_numbered, call.notify_session_expiry = True, is_clients_session

    host.calls.complete(call, 8, Refused("expired", is_session_unknown=True))

    assert (bool(host.again), call.future.done()) == (not is_clients_session, is_clients_session)
    if is_clients_session:
        assert isinstance(call.future.error(0), SessionForgottenError)
