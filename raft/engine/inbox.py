"""The main thread's inbox: in which order a node hears what it is asked and told.

Three lanes. *Control* is what the node tells itself (commits, votes, finished transfers) and comes
first; then expired deadlines; then requests of peers and of clients in turn, so that constant
traffic of either starves nobody. Only clients wait for room: their lane is bounded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from raft.engine.batching import Crowd
from raft.engine.inbox_messages import (
    Apply,
    ClientMessage,
    ControlMessage,
    Message,
    ReadBarrier,
    TransferLeadership,
    VerifyLeader,
)
from raft.engine.role_lock import Turn
from raft.errors import EnqueueTimeoutError, ShutdownNotAppliedError
from raft.messages import RPC
from raft.runtime import Deadline, Runtime
from raft.types import ChangeKind as ChangeKind  # programs import it from here
from raft.util.lockfree import Waiters, take_out


@dataclass(slots=True)
class Leftovers:
    """What nobody will hear any more, to be answered."""

    clients: list[ClientMessage] = field(default_factory=list)
    rpcs: list[RPC] = field(default_factory=list)
    control: list[ControlMessage] = field(default_factory=list)


_NEVER = float("inf")
_GROUPED = (Apply, VerifyLeader, ReadBarrier)  # requests that may wait a moment, to leave together


class Inbox:
    """The one queue of the main thread. Any thread posts; only the main thread takes.

    Without a lock, see `raft.util.lockfree`. Invariant: a client whose `submit` raised is never heard;
    one whose `submit` returned gets its answer from the thread that takes the message.
    """

    def __init__(self, runtime: Runtime, client_limit: int) -> None:
        self._runtime = runtime
        self._limit = client_limit
        self.turn = Turn(runtime)
        # Handles a message as the main thread would; set by the role that it is in.
        self.serve: Callable[[Message], None] = lambda _: None
        self._room = Waiters(runtime)
        self._control: deque[ControlMessage] = deque()
        self._rpcs: deque[RPC] = deque()
        self._clients: deque[ClientMessage] = deque()
        self.crowd: Crowd | None = None  # a leader's: decides when clients are heard
        self._released = 0  # clients that wait for no others any more
        # The main thread has seen the clients that wait for others, and wakes up for them in time.
        self._is_timed = False
        self._poked = False
        self._rpcs_turn = True
        self.closed = False  # set once

    # ---- any thread ----

    def post(self, message: ControlMessage) -> None:
        """Tell the main thread something; never blocks."""
        self._control.append(message)
        self.turn.wake()

    def tell(self, message: ControlMessage) -> None:
        """Have an urgent message handled: on the calling thread if the main thread is idle.

        The calling thread is one of the node's and holds no lock.
        """
        if not self._serve_as_guest(message):
            self.post(message)

    def _serve_as_guest(self, message: Message) -> bool:
        """Handle a message in place of the main thread.

        False if that is busy, or has other messages waiting.
        """
        turn = self.turn
        if not turn.take():
            return False
        try:
            others = self._rpcs or (self._clients and not self._is_timed)
            if self.closed or self._poked or self._control or others:
                return False  # they came first
            self.serve(message)
            return True
        finally:
            turn.give_back()

    def deliver(self, rpc: RPC) -> None:
        """Hand a peer's request over.

        If `rpc.is_awaited` this may handle the request at once, its write to the disk included.
        """
        if rpc.is_awaited and self._serve_as_guest(rpc):
            return
        self._rpcs.append(rpc)
        self.turn.wake()
        if self.closed:  # perhaps nobody looks any more
            for left in take_out(self._rpcs):
                left.respond(None, ShutdownNotAppliedError("the node is shut down"))

    def submit(self, message: ClientMessage, deadline: Deadline) -> None:
        """Hand a client's request over, waiting for room until the deadline.

        A transfer of leadership needs no room: an operator wants it just when there are too many
        commands.

        Raises:
            EnqueueTimeoutError: there was no room in time.
            ShutdownNotAppliedError: the node is shut down.
        """
        if len(self._clients) >= self._limit and not isinstance(message, TransferLeadership):
            self._wait_for_room(deadline)
        if self.closed:
            raise ShutdownNotAppliedError("the node is shut down")
        self._clients.append(message)
        # The main thread comes by itself if this is one of those that leave together.
        crowd = self.crowd  # looked at once: leadership may end now
        if not (
            self._is_timed
            and crowd is not None
            and len(self._clients) < crowd.expected
            and isinstance(message, _GROUPED)
        ):
            self.turn.wake()
        self._refuse_if_closed()

    def _wait_for_room(self, deadline: Deadline) -> None:
        while self._is_full() and not self.closed:
            if deadline.remaining() == 0.0:
                raise EnqueueTimeoutError("timed out enqueuing operation")
            self._room.wait(lambda: self._is_full() and not self.closed, deadline)

    def _refuse_if_closed(self) -> None:
        """Answer clients if the inbox was closed meanwhile: perhaps nobody looks any more."""
        if self.closed:
            for left in take_out(self._clients):
                left.fail(ShutdownNotAppliedError("the node is shut down"))

    def _is_full(self) -> bool:
        return len(self._clients) >= self._limit

    def poke(self) -> None:
        """Make the current or next `take` return None."""
        self._poked = True
        self.turn.wake()

    def close(self) -> None:
        """Take nothing more in; the main thread ends its loop."""
        self.closed = True
        self.turn.wake()
        self._room.wake_all()

    def drain(self) -> Leftovers:
        """Take everything out, after `close`, to answer it."""
        return Leftovers(take_out(self._clients), take_out(self._rpcs), take_out(self._control))

    # ---- main thread ----

    def take(self, until: float | None, *, only_clients: bool = False) -> Message | None:
        """Return the next message; None at `until` (monotonic), when poked, and when closed.

        With `only_clients` everything else stays where it is: the main thread waits for its disk.
        """
        while not self.closed:
            if self._poked:
                self._poked = False
                return None
            now = self._runtime.monotonic()
            try:
                if self._control and not only_clients:
                    return self._control.popleft()
                if until is not None and now >= until:
                    return None
                client_at = self._client_at(now, at_once=only_clients)
                is_client_next = client_at <= now
                if self._rpcs and not only_clients and (self._rpcs_turn or not is_client_next):
                    self._rpcs_turn = False
                    return self._rpcs.popleft()
                if is_client_next:
                    self._rpcs_turn = True
                    message = self._clients.popleft()
                    self._note_taken(1)
                    return message
            except IndexError:
                continue  # the inbox is being closed, and somebody else has answered it
            at = min(client_at, _NEVER if until is None else until)
            seconds = None if at == _NEVER else at - now
            if only_clients:
                self.turn.wait(seconds)
            else:
                self._is_timed = client_at < _NEVER
                self._lend_turn(seconds)
                self._is_timed = False
        return None

    def _client_at(self, now: float, *, at_once: bool) -> float:
        """Return when the next client is heard: it may wait for others."""
        if not self._clients:
            return _NEVER
        if at_once or self._released or self.crowd is None:
            return now
        if isinstance(self._clients[-1], _GROUPED):
            at = self.crowd.leaves_at(len(self._clients), now)
            if at > now:
                return at
        self._released = len(self._clients)
        return now

    def _lend_turn(self, seconds: float | None) -> None:
        """Wait for news. Guests may handle messages meanwhile; then wait until they have finished.

        When the node is shut down, do not wait for a guest that writes: its disk may hang.
        """
        self.turn.lend(seconds)
        while not self.turn.take_back():
            if self.closed and self.turn.guest_writes:
                return
            self.turn.wait(None)

    def note_left(self, count: int) -> None:
        """Note that a group of clients was heard, and has no answer yet."""
        if self.crowd is not None:
            self.crowd.left(count)

    def note_answered(self, count: int) -> None:
        """Have clients wait for callers who get their answers now, if they come back soon."""
        if self.crowd is not None and count:
            self.crowd.answered(count, len(self._clients))
            if self._clients:
                self.turn.wake()  # they may have to leave earlier now

    def put_back(self, rpc: RPC) -> None:
        """Have a request heard first, by the role that comes next."""
        self._rpcs.appendleft(rpc)
        self._rpcs_turn = True

    def put_clients_back(self, messages: Sequence[ClientMessage]) -> None:
        """Have these heard first, in this order, once the main thread takes clients again."""
        self._clients.extendleft(reversed(messages))
        self._refuse_if_closed()

    def take_applies(self, limit: int, max_bytes: int) -> list[Apply]:
        """Return the applies that stand in front, without waiting: group commit."""
        batch: list[Apply] = []
        size = 0
        in_front = self._take_front(Apply)
        while len(batch) < limit and size < max_bytes and (message := next(in_front, None)):
            batch.append(message)
            size += len(message.data) + len(message.extensions)  # no call: there may be hundreds
        self._note_taken(len(batch))
        return batch

    def take_reads(self) -> list[VerifyLeader | ReadBarrier]:
        """Return the reads that stand in front, without waiting: one round confirms them all."""
        batch = list(self._take_front(VerifyLeader | ReadBarrier))
        self._note_taken(len(batch))
        return batch

    def _take_front(self, kind: Any) -> Iterator[Any]:
        """Take out clients' messages as long as they are of this kind."""
        while self._clients:
            try:
                message = self._clients.popleft()
            except IndexError:
                return  # the inbox is being closed, and somebody else has answered it
            if not isinstance(message, kind):
                self._clients.appendleft(message)
                return
            yield message

    def _note_taken(self, count: int) -> None:
        """Let as many clients in as were taken out."""
        self._released = max(0, self._released - count)
        self._room.wake(count)
