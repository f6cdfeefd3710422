"""Commands that this server has forwarded to the leader, and how their callers get the answers.

The answer does not travel: each replica applies the command, so this server's own state machine has
it, and the caller can read its own write here. The entry carries an id in `Log.extensions`, by
which it is known again. The leader says at once at which index it stands. If another entry is
committed there, the command certainly has no effect, and is sent again.

Nobody holds a lock here, see `raft.util.lockfree`. Each call has one token: who takes it may send the
command, or withdraw it. So one that was withdrawn is never sent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import Any

from raft.encoding.results import Raised
from raft.errors import (
    AnswerLostError,
    NotAppliedError,
    OperationIDError,
    OutcomeUnknownError,
    SessionForgottenError,
    ShutdownNotAppliedError,
    ShutdownOutcomeUnknownError,
)
from raft.futures import ApplyFuture
from raft.sessions import Refused
from raft.types import NO_ENTRY, NO_TERM, EntryID, Log

_LEADER_LOST = "the leader was lost before the command was committed"


class Call:
    """One command on its way to the leader."""

    __slots__ = (
        "_free",
        "_taken",
        "command",
        "extensions",
        "future",
        "id",
        "is_in_doubt",
        "is_numbered",
        "is_told",
        "operation_id",
        "refusal",
    )

    def __init__(
        self,
        call_id: bytes,
        command: bytes,
        future: ApplyFuture,
        operation_id: str = "",
        extensions: bytes = b"",
    ) -> None:
        self.id = call_id
        self.command = command
        self.future = future
        self.operation_id = operation_id
        self.extensions = extensions  # the caller's; the id ends with them, too
        self.is_numbered = False  # has it a place in a session (`client_session`)?
        self.is_in_doubt = False  # may it have taken effect when it was sent the last time?
        self.is_told = False  # does its client open another session when this one is forgotten?
        self.refusal = "no leader is known"  # why it was not sent, or not taken, so far
        # One token: on the left while the command waits, on the right while it is on its way.
        self._free: list[bool] = [True]
        self._taken: list[bool] = []

    def claim(self) -> bool:
        """Take it to send it; False if it is on its way, or withdrawn."""
        try:
            self._taken.append(self._free.pop())
        except IndexError:
            return False
        return True

    def release(self, refusal: str) -> bool:
        """Let it be sent again, or withdrawn; False if it waits already."""
        self.refusal = refusal
        try:
            self._free.append(self._taken.pop())
        except IndexError:
            return False
        return True

    def withdraw(self) -> bool:
        """Send it no more; True if it certainly has no effect."""
        try:
            self._free.pop()
        except IndexError:
            return False
        return not self.is_in_doubt


class ForwardedCalls:
    """The calls that wait for the state machine. It reports what it does from its own thread."""

    def __init__(self, retry: Callable[[Call, str, bool], bool]) -> None:
        # Sends a command again, and says why. If it is in doubt whether it has taken effect, that
        # may be refused.
        self._retry = retry
        self._by_id: dict[bytes, Call] = {}
        # By term and index of the entry in which a leader has put it. Two leaders may have put two
        # commands at one index, and only the log can tell which of them counts.
        self._by_entry: dict[tuple[int, int], Call] = {}
        # Up to here the state machine has been looked at. Written after all answers up to there
        # were given, and before `_by_entry` is looked at: so `expect` and it never miss each other.
        self._seen = NO_ENTRY

    def add(self, call: Call) -> None:
        """Wait for the answer to a call that is about to be sent."""
        self._by_id[call.id] = call

    def rename(self, call: Call, call_id: bytes) -> None:
        """Give a call another id. Its caller may leave meanwhile, which `drop` says first."""
        old, self._by_id[call_id] = call.id, call
        call.id = call_id
        self._by_id.pop(old, None)
        if call.future.done():
            self._by_id.pop(call_id, None)

    def drop(self, call: Call) -> None:
        """Wait no more: the caller has left, or has its answer."""
        call.future.fail(OutcomeUnknownError("nobody waits for the answer any more"))
        self._by_id.pop(call.id, None)

    def has(self, call: Call) -> bool:
        """Tell whether a caller still waits for the answer."""
        return call.id in self._by_id

    def expect(self, call: Call, index: int, term: int) -> None:
        """Note where the leader of a term has put a command."""
        call.future.set_index(index)
        entry = (term, index)
        self._by_entry[entry] = call
        seen = self._seen
        if seen.index >= index and self._by_entry.pop(entry, None) is not None:
            # It was passed before we knew. Either a snapshot covers it, or another entry is there.
            self._lose(call)
        elif seen.term > term:
            self._send_again_before(seen.term)

    # ---- the FSM thread ----

    def applied(self, logs: Sequence[Log], answers: Sequence[Any]) -> None:
        """Answer those whose commands were applied; send those again that have lost their place."""
        if self._by_id:
            for log, answer in zip(logs, answers, strict=True):
                call = self._by_id.get(log.extensions) if log.extensions else None
                if call is not None:
                    self._by_entry.pop((log.term, log.index), None)
                    self._answer(call, log.index, answer)
        last = logs[-1]
        is_new_term = last.term > self._seen.term
        self._seen = EntryID(last.term, last.index)
        if self._by_entry:
            for log in logs:
                call = self._by_entry.pop((log.term, log.index), None)
                if call is not None:
                    self._lose(call)
            if is_new_term:
                self._send_again_before(last.term)

    def _send_again_before(self, term: int) -> None:
        """Send again what leaders of earlier terms have put after an entry of this term.

        Terms never fall along a log, so it is not in the log that was committed, and never will be.
        """
        for entry in [entry for entry in list(self._by_entry) if entry[0] < term]:
            call = self._by_entry.pop(entry, None)
            if call is not None and self.has(call):
                self._retry(call, _LEADER_LOST, False)

    def _answer(self, call: Call, index: int, answer: Any) -> None:
        """Answer a caller. If its session is forgotten, the node's own takes the command.

        Clients since 8be7f14 are told instead, and open another one.
        """
        if isinstance(answer, Refused):
            is_lost = answer.is_forgotten and not call.is_in_doubt
            if is_lost and not call.is_told:
                call.is_numbered = False
                self._retry(call, answer.reason, False)
                return
            if is_lost:
                answer = Raised(SessionForgottenError(answer.reason))
            elif answer.is_another:
                answer = Raised(OperationIDError(f"the operation_id {answer.reason}: use another"))
            else:
                error = AnswerLostError if answer.is_applied else OutcomeUnknownError
                answer = Raised(error(f"the answer to the command is not known: {answer.reason}"))
        call.future.set_index(index)
        if isinstance(answer, Raised):
            call.future.fail(answer.error)
        else:
            call.future.respond(answer)
        self._by_id.pop(call.id, None)

    def restored(self, upto: int) -> None:
        """Give up those whose entries are in a snapshot: their answers are not known."""
        self._seen = EntryID(NO_TERM, upto)
        for entry in [entry for entry in list(self._by_entry) if entry[1] <= upto]:
            call = self._by_entry.pop(entry, None)
            if call is not None:
                self._lose(call)

    def _lose(self, call: Call) -> None:
        why = "a snapshot covers the command here, so its answer is not known"
        if self.has(call) and not self._retry(call, why, True):
            self._by_id.pop(call.id, None)
            call.future.fail(OutcomeUnknownError(why))

    def abandon(self) -> None:
        """Answer all: the node is shut down."""
        self.fail_all(
            ShutdownNotAppliedError("the node is shut down"),
            ShutdownOutcomeUnknownError("the node was shut down before it had the answer"),
        )

    def fail_all(self, unsent: NotAppliedError, sent: OutcomeUnknownError) -> None:
        """Answer all, by whether a leader may have their commands."""
        while self._by_id:
            try:
                _, call = self._by_id.popitem()
            except KeyError:
                return
            call.future.fail(copy(unsent if call.withdraw() else sent))  # each has its traceback
