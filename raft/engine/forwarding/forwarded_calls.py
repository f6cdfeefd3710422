"""Tracks the commands that this server has forwarded to the leader, and delivers their results.

The leader responds with the index of the new entry, and does not send the command's result. Every
replica applies the command, so the local state machine produces the result. The caller can then
read its own write on this server.

The command's entry is recognized by an id in `Log.extensions`. If a different entry commits at its
index, the command certainly had no effect and is resent.

This module takes no locks (see `raft.util.lockfree`). Instead, each call has a single token. Only
the thread that takes the token may send or withdraw the command, so a withdrawn command is never
sent.
"""

import math
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from operator import attrgetter
from typing import Any

from raft.encoding.results import Raised
from raft.errors import (
    AnswerLostError,
    EnqueueTimeoutError,
    NotAppliedError,
    OperationIDError,
    OutcomeUnknownError,
    ResultTimeoutError,
    SessionForgottenError,
    ShutdownNotAppliedError,
    ShutdownOutcomeUnknownError,
)
from raft.futures import ApplyFuture
from raft.sessions import Refused
from raft.types import NO_INDEX, NO_TERM, Log

NOT_TRIED = "no leader is known"  # the reason of a call until its first attempt
_LEADER_LOST = "the leader was lost before the command was committed"
_ID_ADVICE = "use another, unless this is a retry whose bytes a deployment has changed"
_SKIPPED = "a snapshot covers the command on this server, so its result is not known"


class ForwardedCall:
    """A command that is being forwarded to the leader, and the future for its result."""

    is_numbered = False  # True once the command has a sequence number in a client session
    expires_at = math.inf
    ticket = 0  # set while the latest attempt waits in the leader's line (`overload/tickets.py`)
    is_relayed = False  # if True, the result comes from the leader (`relay.py`)
    is_in_doubt = False  # True if an earlier attempt to send the command may have taken effect
    # Whether to tell the client that its session has expired, so that it opens a new one.
    notify_session_expiry = False
    # For a command that must keep its order, `Chain.after` of its chain.
    followers: Callable[[ForwardedCall], list[ForwardedCall]] | None = None
    is_blocked = False  # True while an earlier command of its chain has no result
    is_at_fault = False  # True once a leader has named it as the cause of a rejection
    is_settled = False  # True once a state machine has reached its entry
    cancel_reason = ""
    leadership = 0.0  # `NodeState.leader_since` when the call began
    refusal = NOT_TRIED  # why the command has not been sent or accepted yet
    # The only term in which the latest attempt can be appended (0 if any), and the value of
    # `ForwardedCalls.restores` before that attempt.
    sent_in = NO_TERM, 0
    _is_recalled = False

    def __init__(
        self,
        call_id: bytes,
        command: bytes,
        future: ApplyFuture,
        operation_id: str = "",
        extensions: bytes = b"",
    ) -> None:
        """`extensions` is the caller's value for `Log.extensions`, with which `call_id` ends."""
        self.id, self.command, self.future = call_id, command, future
        self.operation_id, self.extensions = operation_id, extensions
        # A thread must take the call's single token to send or withdraw the command. The token is
        # in `_free` while the command is queued, and in `_taken` while it is in flight.
        self._free: list[bool] = [True]
        self._taken: list[bool] = []

    def claim(self) -> bool:
        """Claim the command for sending. Return False if it is in flight or was withdrawn."""
        if self.cancel_reason:
            return False
        try:
            self._taken.append(self._free.pop())
        except IndexError:
            return False
        self.ticket = 0
        return True

    def release(self, refusal: str) -> bool:
        """Allow the command to be resent or withdrawn. Return False if it was not in flight."""
        self.refusal, self.ticket = refusal, 0
        try:
            self._free.append(self._taken.pop())
        except IndexError:
            return False
        if self.cancel_reason:
            self._fail_if_queued(self.cancel_reason)
        elif self._is_recalled:
            self.recall()
        return True

    def is_queued(self) -> bool:
        """Return True if the command is neither in flight nor withdrawn."""
        return bool(self._free)

    def recall(self) -> None:
        """Fail the call as soon as it is queued, if its client can send it to another node."""
        self._is_recalled = True
        if self.operation_id or not self.is_in_doubt:
            self._fail_if_queued(self.refusal)

    def cancel(self, reason: str) -> None:
        """Fail the call as soon as it is queued. An attempt in flight may still succeed."""
        self.cancel_reason = reason
        self._fail_if_queued(reason)

    def _fail_if_queued(self, reason: str) -> None:
        with suppress(IndexError):  # it is in flight, so `release` tries again
            self._free.pop()
            error = ResultTimeoutError if self.is_in_doubt else EnqueueTimeoutError
            self.future.fail(error(reason))

    def withdraw(self) -> bool:
        """Withdraw the command if it is queued. Return True if it certainly had no effect."""
        try:
            self._free.pop()
        except IndexError:
            return False
        return not self.is_in_doubt


class ForwardedCalls:
    """The forwarded calls that are waiting for a result from the local state machine.

    The FSM thread reports its progress through `applied` and `restored`.
    """

    def __init__(
        self,
        retry: Callable[[ForwardedCall, str, bool], bool],
        on_new_term: Callable[[], None] = lambda: None,
    ) -> None:
        # `retry(call, reason, is_in_doubt)` resends a command. If the command may already have
        # taken effect, `retry` may decline to resend it, and returns False.
        self._retry = retry
        self._on_new_term = on_new_term
        # Returns the index at which an entry's command first took effect.
        self.first_index: Callable[[Log], int] = attrgetter("index")
        self.restores = 0  # how often the FSM has skipped entries
        self.by_id: dict[bytes, ForwardedCall] = {}
        # Calls by the (term, index) that a leader assigned to them. Two leaders may assign the same
        # index to different commands, and only the committed log shows which one took effect.
        self._by_entry: dict[tuple[int, int], ForwardedCall] = {}
        # The term and index of the last entry that the FSM thread has applied. That thread delivers
        # the results up to the entry, then writes this field, then reads `_by_entry`.
        # `record_entry` writes `_by_entry` and then reads this field. So at least one of the two
        # threads sees the other's write.
        self.last_applied = NO_TERM, NO_INDEX

    def add(self, call: ForwardedCall) -> None:
        """Register a call before it is sent, so that its result can be delivered."""
        self.by_id[call.id] = call

    def change_id(self, call: ForwardedCall, call_id: bytes) -> None:
        """Change the id of a call.

        Another thread may `drop` the call at the same time. `drop` completes the future before it
        unregisters the id. This method checks the future last, so the new id is never left
        registered for a dropped call.
        """
        old, self.by_id[call_id] = call.id, call
        call.id = call_id
        self.by_id.pop(old, None)
        if call.future.done():
            self.by_id.pop(call_id, None)

    def drop(self, call: ForwardedCall) -> None:
        """Unregister a call whose caller has given up or already has the result."""
        call.future.fail(OutcomeUnknownError("the caller stopped waiting for the result"))
        self.by_id.pop(call.id, None)

    def recall(self, futures: Container[object]) -> None:
        """Recall the calls that have these futures: see `ForwardedCall.recall`."""
        for call in self.by_id.copy().values():
            if call.future in futures:
                call.future.add_done_callback(partial(lambda call, _: self.drop(call), call))
                call.recall()

    def pending(self) -> list[ForwardedCall]:
        """Return the calls whose callers are still waiting."""
        return list(self.by_id.copy().values())

    def awaits(self, commit_index: int) -> bool:
        """Return True if a caller waits for an entry up to `commit_index`."""
        return any(NO_INDEX < call.future.index() <= commit_index for call in self.pending())

    def is_pending(self, call: ForwardedCall) -> bool:
        """Return True if a caller is still waiting for the call's result."""
        return call.id in self.by_id

    def record_entry(self, call: ForwardedCall, index: int, term: int) -> None:
        """Record the index and term of the entry in which the leader appended the command."""
        call.future.set_index(index)
        entry = (term, index)
        self._by_entry[entry] = call
        applied_term, applied_index = self.last_applied
        if applied_index >= index and self._by_entry.pop(entry, None) is not None:
            # The FSM passed this index before the leader's response arrived. Either a snapshot
            # covers the entry, or a different entry was committed there.
            self.retry_or_fail(call)
        elif applied_term > term:
            self._resend_before_term(applied_term)

    def resend_if_lost(self, call: ForwardedCall) -> bool:
        """Resend a command that got no response, if its term has ended without it. True if resent.

        The conditions are read in the opposite order to that in which the FSM thread writes them.
        """
        term, restores = call.sent_in
        is_over = NO_TERM < term < self.last_applied[0] and restores == self.restores
        is_lost = is_over and not call.is_relayed and self.is_pending(call)
        return is_lost and self._retry(call, _LEADER_LOST, False)

    # ---- called on the FSM thread ----

    def applied(self, logs: Sequence[Log], results: Sequence[Any]) -> None:
        """Deliver the results of applied commands, and resend commands whose entries were lost."""
        if self.by_id:
            for log, result in zip(logs, results, strict=True):
                call = self.by_id.get(log.extensions)
                # Check the id second, because the relay's answer may lead to a new one.
                if call is not None and not call.is_relayed and call.id == log.extensions:
                    self._by_entry.pop((log.term, log.index), None)
                    may_repeat = call.is_in_doubt or call.operation_id
                    self.complete(call, self.first_index(log) if may_repeat else log.index, result)
        last = logs[-1]
        is_new_term = last.term > self.last_applied[0]
        self.last_applied = last.term, last.index
        if self._by_entry:
            for log in logs:
                call = self._by_entry.pop((log.term, log.index), None)
                if call is not None:
                    self.retry_or_fail(call)
        if is_new_term:
            self._resend_before_term(last.term)
            self._on_new_term()

    def _resend_before_term(self, term: int) -> None:
        """Resend the unapplied commands that were appended in a term earlier than `term`.

        The FSM has applied an entry of `term`, and terms never decrease along a log. Entries of
        earlier terms at later indexes can therefore never commit.
        """
        for entry in [entry for entry in list(self._by_entry) if entry[0] < term]:
            call = self._by_entry.pop(entry, None)
            if call is not None and self.is_pending(call):
                self._retry(call, _LEADER_LOST, False)

    def complete(self, call: ForwardedCall, index: int, result: Any) -> None:
        """Complete a call with its result, or with an error if its client session refused it.

        If the session has expired and the command certainly had no effect, the command is resent in
        the node's own session. A client gets `SessionForgottenError` instead, and opens a new one.
        """
        if isinstance(result, Refused):
            is_lost = result.is_session_unknown and not call.is_in_doubt
            if is_lost and not call.notify_session_expiry:
                call.is_numbered = False
                self._retry(call, result.reason, False)
                return
            if is_lost:
                result = Raised(SessionForgottenError(result.reason))
            elif result.is_id_conflict:
                result = Raised(OperationIDError(f"the operation_id {result.reason}: {_ID_ADVICE}"))
            else:
                error = AnswerLostError if result.is_applied else OutcomeUnknownError
                result = Raised(error(f"the result of the command is not known: {result.reason}"))
        call.future.set_index(index)
        call.is_settled = True
        if isinstance(result, Raised):
            call.future.fail(result.error)
        else:
            call.future.respond(result)
        self.by_id.pop(call.id, None)

    def restored(self, upto: int) -> None:
        """Retry or fail the calls whose entries a restored snapshot covers.

        The local FSM never applies those entries, so their results are unknown.
        """
        self.restores += 1
        self.last_applied = NO_TERM, upto
        for entry in [entry for entry in list(self._by_entry) if entry[1] <= upto]:
            call = self._by_entry.pop(entry, None)
            if call is not None:
                self.retry_or_fail(call)

    def retry_or_fail(self, call: ForwardedCall, why: str = _SKIPPED) -> None:
        """Resend a command that may have taken effect, or fail its call if that is not safe."""
        if self.is_pending(call) and not self._retry(call, why, True):
            self.by_id.pop(call.id, None)
            call.future.fail(OutcomeUnknownError(why))

    def abandon(self) -> None:
        """Fail all calls because the node has shut down."""
        self.fail_all(
            ShutdownNotAppliedError("the node is shut down"),
            ShutdownOutcomeUnknownError("the node was shut down before it had the result"),
        )

    def fail_all(self, unsent: NotAppliedError, sent: OutcomeUnknownError) -> None:
        """Fail all calls.

        A call fails with `unsent` if its command certainly had no effect, and with `sent`
        otherwise.
        """
        while self.by_id:
            try:
                _, call = self.by_id.popitem()
            except KeyError:
                return
            # Copy the error so that each caller gets its own traceback.
            call.future.fail(copy(unsent if call.withdraw() else sent))
