"""Forwards commands from a follower's callers to the leader, on a dedicated thread.

The thread sends the waiting commands in one request, and waits for the response before it sends the
next. The leader responds as soon as it has appended the commands. `engine/fsm/forwarded_calls.py`
delivers the results.

If the state machine applies commands exactly once (`raft.sessions`), a command is resent until it
has a result. Otherwise it is resent only if it certainly had no effect.

With an exactly-once state machine, the leader's own callers also use the forwarder, so that there
is a single code path. Clients in other processes always use it. On the leader, their commands
bypass the forwarder thread.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import count
from typing import NamedTuple, cast

from raft.engine.context import World
from raft.engine.forwarding.client_session import ClientSession
from raft.engine.forwarding.leader_client import Line
from raft.engine.fsm.forwarded_calls import Call, ForwardedCalls
from raft.errors import (
    EnqueueTimeoutError,
    InvalidConfigError,
    OutcomeUnknownError,
    PeerUnreachableError,
    RaftError,
    ResultTimeoutError,
    describe_error,
)
from raft.futures import ApplyFuture
from raft.messages import ForwardRequest, ForwardResponse, Response
from raft.sessions import extend, name_in_log
from raft.util.lockfree import take_out

MOST_COMMANDS = 512  # maximum commands per forwarding request
# Random bytes in the prefix that all call IDs of this node share. A counter follows the prefix.
_ID_BYTES = 8
_PAUSE = 0.02  # seconds before resending a command that the leader did not accept
_ASIDE = 0.1  # seconds before resending a command that itself caused a rejection
_NO_SESSIONS = "the node's state machine is not wrapped in raft.sessions.ExactlyOnce"
# Election timeouts to wait for a possibly delivered command to appear in the log, before its
# outcome is reported as unknown.
_DOUBT = 5


class Numbered(NamedTuple):
    """The session and sequence number that a client assigned to a command (see `raft.sessions`)."""

    text: bytes
    is_in_doubt: bool = False
    """True if the command may have taken effect already, through an earlier process of this node.
    """
    is_told: bool = False
    """True if the client wants to be notified when the state machine has dropped its session."""


class Forwarder:
    """Forwards one node's commands to the leader from a dedicated thread. Thread-safe."""

    def __init__(self, world: World, line: Line, lifetime: float | None = None) -> None:
        """`lifetime` is the session lifetime, or None if commands are not applied exactly once."""
        self._runtime, self._config = runtime, config = world.runtime, world.config
        self._line = line
        name = name_in_log(config.local_id)  # the leader checks this name against the sender
        self._prefix = b"call/" + name + b"/" + runtime.random_bytes(_ID_BYTES)
        self._numbers = count(1)
        self._queue: deque[Call] = deque()
        # Commands that themselves caused a rejection. They are retried later, because the cause may
        # be temporary, such as a setting or a server that needs an upgrade.
        self._aside: deque[Call] = deque()
        self._aside_until = 0.0
        # Commands that the leader may or may not have received, each with the time at which to give
        # up.
        self._doubts: deque[tuple[float, Call]] = deque()
        self._news = runtime.gate()
        self._has_returned = False  # True if a command that a leader had accepted was queued again
        self._pause = runtime.gate()  # an interruptible sleep: only `stop` opens this gate
        self._stopped = False
        self.calls = ForwardedCalls(self._send_again)
        self._session = (
            None
            if lifetime is None
            else ClientSession(world, lifetime, self.calls, self._news.open)
        )

    def is_exactly_once(self) -> bool:
        """Return True if it is safe to resend a command that may already have taken effect."""
        return self._session is not None

    def begin(
        self,
        command: bytes,
        future: ApplyFuture,
        operation_id: str = "",
        extensions: bytes = b"",
        place: Numbered | None = None,
        together: deque[Call] | None = None,
    ) -> Call:
        """Queue a command for the leader. `future` gets the result from this node's FSM.

        A caller that stops waiting must end the call with `give_up` or `calls.drop`. If `together`
        is given, the call may be added to that batch instead of the queue, and the caller must then
        pass the batch to `send`.
        """
        if place is not None and self._session is None:
            raise InvalidConfigError(_NO_SESSIONS)
        number = next(self._numbers)
        own = self._prefix + number.to_bytes(8, "big")
        call_id = extend(own if place is None else place.text, extensions)
        call = Call(call_id, command, future, operation_id, extensions)
        if place is not None:
            call.is_numbered, call.is_in_doubt = True, place.is_in_doubt
            call.is_told = place.is_told
        self.calls.add(call)
        if together is not None and (self._session is None or call.is_numbered):
            together.append(call)
        else:
            self._queue.append(call)
            self._news.open()
        if self._stopped:
            self.calls.abandon()
        return call

    def send(self, together: deque[Call]) -> None:
        """Send a batch of calls collected by `begin`, on the calling thread if this node leads.

        Never blocks. Must be called on one of the node's threads, with no lock held.
        """
        while together:
            # Preserve the order of commands: send inline only if none are queued already.
            may_go = not self._queue and self._line.is_here()
            if may_go and (batch := self._claim(together)):
                self._line.ask_here(self._request(batch), partial(self._answered_here, batch))
            else:
                self._queue.extend(take_out(together))
                self._news.open()

    def _answered_here(
        self, batch: list[Call], answer: Response | None, error: Exception | None
    ) -> None:
        is_taken = self._settle(batch, cast(ForwardResponse, answer) if error is None else error)
        if self._doubts or not is_taken:
            self._news.open()  # the forwarder thread handles retries and unknown outcomes

    def place_of_opening(self) -> Numbered:
        """Return the session header for a command that opens a new session for a client."""
        if self._session is None:
            raise InvalidConfigError(_NO_SESSIONS)
        return Numbered(self._session.new_place())

    def give_up(self, call: Call) -> None:
        """Fail a call that has timed out, unless it already has a result."""
        if call.withdraw():
            refusal = call.refusal if self._session is None else self._session.refusal_of(call)
            error: RaftError = EnqueueTimeoutError(
                f"no leader took the command in time: {refusal}. Call explain() for details"
            )
        else:
            error = ResultTimeoutError("no answer in time: the command may still take effect")
        call.future.fail(error)
        self.calls.drop(call)

    def _send_again(self, call: Call, refusal: str, is_in_doubt: bool) -> bool:
        """Queue a command to be resent. Return False instead if it might be applied twice."""
        if is_in_doubt and self._session is None:
            return False
        if self._session is not None and not call.is_numbered:
            self._session.lose(call)
        # Set this before the call is queued, because its caller may withdraw it immediately
        # afterwards.
        call.is_in_doubt |= is_in_doubt
        self._put_back(call, refusal, self._queue)
        self._has_returned = True
        self._news.open()
        return True

    def stop(self) -> None:
        """Signal the forwarder thread to exit. `calls.abandon` then fails the pending calls."""
        self._stopped = True
        self._pause.open()
        self._news.open()

    # ---- forwarder thread ----

    def run(self) -> None:
        """Run the forwarder thread's main loop until `stop` is called."""
        while not self._stopped:
            left = self._look_at_doubts()
            if self._has_returned:
                # Pause to avoid a busy loop: the same server may still be considered the leader,
                # and would accept the command again and again.
                self._has_returned = False
                self._pause.wait(_PAUSE)
            batch = self._take()
            if not batch:
                self._news.wait(min(_ASIDE, left or _ASIDE) if self._aside else left)
            elif not self._forward(batch):
                self._news.wait(_PAUSE)

    def _take(self) -> list[Call]:
        """Claim the next batch of calls, or the session-opening command if that must go first."""
        if self._session is not None and self._is_wanted():
            opening = self._session.opening()
            if opening is not None:
                return [opening]
        if self._aside and self._runtime.monotonic() >= self._aside_until:
            self._queue.extend(take_out(self._aside))
        return self._claim(self._queue)

    def _claim(self, queue: deque[Call]) -> list[Call]:
        """Claim as many calls from `queue` as fit in one request."""
        batch: list[Call] = []
        size = 0
        while queue and len(batch) < MOST_COMMANDS and size < self._config.max_append_bytes:
            call = queue.popleft()
            if not (call.claim() and self.calls.has(call)):
                continue  # the caller has given up
            if self._session is not None and not self._session.admit(call):
                call.release(call.refusal)
                queue.appendleft(call)
                break  # the call must wait until a session is open
            batch.append(call)
            size += len(call.command)
        return batch

    def _is_wanted(self) -> bool:
        """Return True if a queued command still has a waiting caller. Discards abandoned calls."""
        while self._queue:
            # Pop instead of peeking, because the FSM thread may insert another call at the front.
            call = self._queue.popleft()
            if self.calls.has(call):
                self._queue.appendleft(call)
                return True
        return False

    def _put_back(self, call: Call, refusal: str, queue: deque[Call]) -> None:
        """Return a command that was sent to the front of `queue`, to be sent again."""
        if call.release(refusal) and not (self._session and self._session.is_opening(call)):
            queue.appendleft(call)

    def _forward(self, batch: list[Call]) -> bool:
        """Send a batch to the leader. Return False if the commands were requeued for a retry."""
        try:
            return self._settle(batch, self._line.forward(self._request(batch)))
        except (RaftError, OSError) as error:
            return self._settle(batch, error)

    def _request(self, batch: list[Call]) -> ForwardRequest:
        return ForwardRequest(self._line.header, tuple((call.id, call.command) for call in batch))

    def _settle(self, batch: list[Call], answer: ForwardResponse | Exception) -> bool:
        """Handle the leader's response to a batch, or the error from sending it. Thread-safe.

        Return False if the commands were requeued for a retry.
        """
        # Commands that caused the rejection. They are deferred so that they do not hold up the
        # others.
        at_fault: set[Call] = set()
        if isinstance(answer, ForwardResponse):
            if answer.first_index:
                for index, call in enumerate(batch, answer.first_index):
                    self.calls.expect(call, index, answer.term)
                return True
            refusal = answer.reason
            at_fault = {batch[place] for place in answer.refused if place < len(batch)}
        else:
            refusal = describe_error(answer)
            # After any other error, the leader may have received the request.
            if not isinstance(answer, PeerUnreachableError):
                if self._session is None:
                    self._doubt(batch, refusal)
                    return True
                for call in batch:
                    call.is_in_doubt = True
        for call in reversed(batch):
            self._put_back(call, refusal, self._aside if call in at_fault else self._queue)
        if at_fault:
            self._aside_until = self._runtime.monotonic() + _ASIDE
            if len(at_fault) < len(batch):
                self._news.open()  # resend the rest of the batch immediately
        return False

    # ---- commands with an unknown outcome ----

    def _doubt(self, batch: list[Call], refusal: str) -> None:
        """Give commands that the leader may have received a limited time to appear in the log."""
        until = self._runtime.monotonic() + _DOUBT * self._config.election_timeout
        for call in batch:
            call.refusal = refusal
            self._doubts.append((until, call))

    def _look_at_doubts(self) -> float | None:
        """Fail the in-doubt commands that did not appear in the log in time.

        Return the seconds until the next one expires, or None if there are no more.
        """
        while self._doubts:
            until, call = self._doubts[0]
            if not call.future.done() and (left := until - self._runtime.monotonic()) > 0.0:
                return left
            self._doubts.popleft()
            call.future.fail(
                OutcomeUnknownError(
                    f"the leader was lost while the command was being sent: {call.refusal}"
                )
            )
            self.calls.drop(call)
        return None
