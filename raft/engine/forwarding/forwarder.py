"""The thread that sends commands to the leader for callers on a server that does not lead.

It sends what waits in one request, and the next one after the answer. The leader answers as soon as
it has put the commands into its log. The rest is up to `engine/fsm/forwarded_calls.py`.

If the state machine applies each command once (`raft.sessions`), a command is sent again until it
has an answer. Otherwise only if it certainly has no effect.

With such a state machine the leader's own callers take this way, too, so that there is only one.
So do clients of other processes, always. On the leader their commands need no thread to get there.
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

MOST_COMMANDS = 512  # in one request
_ID_BYTES = 8  # of chance, for all calls of one node; a number follows
_PAUSE = 0.02  # seconds before a command that was not taken is sent again,
_ASIDE = 0.1  # and before one that was refused by its own fault
_NO_SESSIONS = "the state machine of the node is not in raft.sessions.ExactlyOnce"
_DOUBT = 5  # election timeouts; until then a command shows up, or its outcome stays unknown


class Numbered(NamedTuple):
    """Where in a session a client has put its command; see `raft.sessions`."""

    text: bytes
    is_in_doubt: bool = False
    """May it have taken effect, by a process of this node that has gone?"""
    is_told: bool = False
    """Does the client want to hear when its session is forgotten?"""


class Forwarder:
    """Sends the calls of one node, on a thread of its own. Any thread calls."""

    def __init__(self, world: World, line: Line, lifetime: float | None = None) -> None:
        """Take the lifetime of sessions, None if commands are not applied exactly once."""
        self._runtime, self._config = runtime, config = world.runtime, world.config
        self._line = line
        name = name_in_log(config.local_id)  # the leader looks at it
        self._prefix = b"call/" + name + b"/" + runtime.random_bytes(_ID_BYTES)
        self._numbers = count(1)
        self._queue: deque[Call] = deque()
        # Refused by their own fault, which may end: a setting, a program that is too old somewhere.
        self._aside: deque[Call] = deque()
        self._aside_until = 0.0
        self._doubts: deque[tuple[float, Call]] = deque()  # sent, perhaps taken
        self._news = runtime.gate()
        self._has_returned = False  # has a command come back that a leader had taken?
        self._pause = runtime.gate()  # opened at the end alone
        self._stopped = False
        self.calls = ForwardedCalls(self._send_again)
        self._session = (
            None
            if lifetime is None
            else ClientSession(world, lifetime, self.calls, self._news.open)
        )

    def is_exactly_once(self) -> bool:
        """Tell whether a command may be sent again although it may have taken effect."""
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
        """Have a command sent to the leader; the future gets what this node's FSM answers.

        Who waits for it must end the call by `give_up` or `calls.drop`. If there is a queue of what
        leaves `together`, it may stand there, for `send`.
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
        """Send commands that were begun together: without the thread if this node leads.

        Never waits. The calling thread is one of the node's, and holds no lock.
        """
        while together:
            # Who came first is sent first.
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
            self._news.open()  # the thread looks after them

    def place_of_opening(self) -> Numbered:
        """Return the place of a command that opens a session for a client."""
        if self._session is None:
            raise InvalidConfigError(_NO_SESSIONS)
        return Numbered(self._session.new_place())

    def give_up(self, call: Call) -> None:
        """Answer a call whose time is over, unless it has an answer."""
        if call.withdraw():
            refusal = call.refusal if self._session is None else self._session.refusal_of(call)
            error: RaftError = EnqueueTimeoutError(
                f"no leader took the command in time: {refusal}. explain() says more"
            )
        else:
            error = ResultTimeoutError("no answer in time: the command may still take effect")
        call.future.fail(error)
        self.calls.drop(call)

    def _send_again(self, call: Call, refusal: str, is_in_doubt: bool) -> bool:
        """Send a command again; return False if that might apply it twice."""
        if is_in_doubt and self._session is None:
            return False
        if self._session is not None and not call.is_numbered:
            self._session.lose(call)
        call.is_in_doubt |= is_in_doubt  # first: its caller may withdraw it at once
        self._put_back(call, refusal, self._queue)
        self._has_returned = True
        self._news.open()
        return True

    def stop(self) -> None:
        """End the thread soon; `calls.abandon` then answers those who wait."""
        self._stopped = True
        self._pause.open()
        self._news.open()

    # ---- the thread ----

    def run(self) -> None:
        """Run the loop of the thread."""
        while not self._stopped:
            left = self._look_at_doubts()
            if self._has_returned:
                # The same one may still be thought to lead, and would take it again and again.
                self._has_returned = False
                self._pause.wait(_PAUSE)
            batch = self._take()
            if not batch:
                self._news.wait(min(_ASIDE, left or _ASIDE) if self._aside else left)
            elif not self._forward(batch):
                self._news.wait(_PAUSE)

    def _take(self) -> list[Call]:
        """Claim what waits, or the command that must come first."""
        if self._session is not None and self._is_wanted():
            opening = self._session.opening()
            if opening is not None:
                return [opening]
        if self._aside and self._runtime.monotonic() >= self._aside_until:
            self._queue.extend(take_out(self._aside))
        return self._claim(self._queue)

    def _claim(self, queue: deque[Call]) -> list[Call]:
        """Claim as much as one request may have."""
        batch: list[Call] = []
        size = 0
        while queue and len(batch) < MOST_COMMANDS and size < self._config.max_append_bytes:
            call = queue.popleft()
            if not (call.claim() and self.calls.has(call)):
                continue  # the caller has left
            if self._session is not None and not self._session.admit(call):
                call.release(call.refusal)
                queue.appendleft(call)
                break  # until there is a session
            batch.append(call)
            size += len(call.command)
        return batch

    def _is_wanted(self) -> bool:
        """Tell whether a caller waits for a command to be sent."""
        while self._queue:
            call = self._queue.popleft()  # first: the FSM thread may put another one before it
            if self.calls.has(call):
                self._queue.appendleft(call)
                return True
        return False

    def _put_back(self, call: Call, refusal: str, queue: deque[Call]) -> None:
        """Have a command that was sent wait again, before all others of a queue."""
        if call.release(refusal) and not (self._session and self._session.is_opening(call)):
            queue.appendleft(call)

    def _forward(self, batch: list[Call]) -> bool:
        """Send commands to the leader; False if they were not taken, and wait again."""
        try:
            return self._settle(batch, self._line.forward(self._request(batch)))
        except (RaftError, OSError) as error:
            return self._settle(batch, error)

    def _request(self, batch: list[Call]) -> ForwardRequest:
        return ForwardRequest(self._line.header, tuple((call.id, call.command) for call in batch))

    def _settle(self, batch: list[Call], answer: ForwardResponse | Exception) -> bool:
        """Do as the leader says; False if commands were not taken, and wait again. Any thread."""
        at_fault: set[Call] = set()  # nobody else waits for these
        if isinstance(answer, ForwardResponse):
            if answer.first_index:
                for index, call in enumerate(batch, answer.first_index):
                    self.calls.expect(call, index, answer.term)
                return True
            refusal = answer.reason
            at_fault = {batch[place] for place in answer.refused if place < len(batch)}
        else:
            refusal = describe_error(answer)
            if not isinstance(answer, PeerUnreachableError):  # else nothing was sent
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
                self._news.open()  # the others go at once
        return False

    # ---- commands of which nobody knows whether the leader has them ----

    def _doubt(self, batch: list[Call], refusal: str) -> None:
        """Wait for commands to show up in the log, for a while."""
        until = self._runtime.monotonic() + _DOUBT * self._config.election_timeout
        for call in batch:
            call.refusal = refusal
            self._doubts.append((until, call))

    def _look_at_doubts(self) -> float | None:
        """Give up those that did not show up; return the seconds until the next is due."""
        while self._doubts:
            until, call = self._doubts[0]
            if not call.future.done() and (left := until - self._runtime.monotonic()) > 0.0:
                return left
            self._doubts.popleft()
            call.future.fail(
                OutcomeUnknownError(f"the leader was lost while it got the command: {call.refusal}")
            )
            self.calls.drop(call)
        return None
