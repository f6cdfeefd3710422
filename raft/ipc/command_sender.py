"""Sends the commands of `RaftClient.apply` until each has a result (see `commands.py`).

The caller's thread makes the first attempt if the connection and the session are open. Otherwise
the command waits for a background thread, which also makes all later attempts.

Commands without a deadline go into a *chain*, whose order the node keeps
(`engine/forwarding/chain.py`). A chain belongs to one connection and one session, and ends with its
first failure. The next one begins once all its commands are answered, with those to be sent again.

One thread at a time owns a command. The background thread owns it from the moment at which it can
send it until it has done so. While it owns any, callers leave their ordered commands to it too.
"""

import math
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Any, NamedTuple

from raft._deadlines import NO_ANSWER, STALL_TIMEOUT, DeadlineTimer, ExpiringFuture, reply_margin
from raft.errors import (
    EnqueueTimeoutError,
    NotAppliedError,
    OutcomeUnknownError,
    ResultTimeoutError,
    TransportShutdownError,
)
from raft.futures import ApplyFuture, Future
from raft.ipc.client_futures import ClientFutureHost, complete_from_answer
from raft.ipc.commands import RETRY_DELAY, Client, Command
from raft.ipc.connection import ClientConnection
from raft.ipc.protocol import MAX_IN_FLIGHT_REQUESTS
from raft.ipc.sequence_numbers import SequenceNumbers
from raft.runtime import THREADS, Deadline, LazyThread
from raft.util.lockfree import Waiters

_NOT_SENT = "the command was not sent"
# Seconds for which a chain may go without any result. A hung state machine looks like a slow one,
# so this is long. The client keeps the time, because `apply` may hold the node's interpreter lock.
_HANG_TIMEOUT = 600.0
_HUNG = "no command has had a result for 10 minutes. `raft doctor` says what the node is doing"


class _Path(NamedTuple):
    """Where a command is sent. `chain` is 0 for a command with a deadline."""

    link: ClientConnection
    numbers: SequenceNumbers | None
    chain: int = 0


class _Apply(Command):
    """A command of `apply`."""

    future: ApplyFuture
    position: int  # in the order of the calls
    thread = 0  # the id of the caller's thread, if the command is ordered and `apply` has sent it
    due = math.inf  # when the future must complete; infinite if the command is ordered
    gives_up_at = math.inf  # while it waits for the background thread
    request: tuple[ClientConnection, int] | None = None  # the latest attempt, if it has a deadline


class _Reply(Future[Any]):
    """The node's reply to one attempt. It needs no callbacks, which would slow down an import."""

    def __init__(self, sender: CommandSender, command: _Apply) -> None:
        super().__init__()
        self._sender, self._command = sender, command

    def _complete(self, value: Any, error: BaseException | None) -> bool:
        if not super()._complete(value, error):
            return False
        command = self._command
        del self._command  # it holds the client, and the reader thread keeps its latest reply
        if error is None:
            self._sender._on_answer(command, value)
        else:
            self._sender._on_error(command, error)
        return True


class CommandSender:
    """The unanswered commands of one client in one process. Takes no lock.

    Each of them keeps the client alive, and nothing else here does.
    """

    def __init__(self, host: ClientFutureHost) -> None:
        self.host = host
        self._pending: dict[Future[Any], _Apply] = {}
        self._waiting: set[_Apply] = set()  # for the background thread
        # True while that thread sends a command, which leaves `_waiting` first. Read it second.
        self._is_resending = False
        self._chain: _Path | None = None  # None once it has ended
        self._in_chain: set[_Apply] = set()  # sent in the latest chain, and not answered
        self._quiet_since: float | None = None  # None again whenever an ordered command ends
        self._positions, self._chain_numbers = count(), count(1)
        self._barriers: deque[tuple[list[Future[Any]], Callable[[], None]]] = deque()
        self._room, self._wakeup = Waiters(THREADS), THREADS.gate()
        self._is_stopped = False
        self._thread = LazyThread("raft-client-commands", self._run)
        self._timer = DeadlineTimer(THREADS, self._expire)
        self._timer_thread = LazyThread("raft-client-deadlines", self._timer.run)

    def stop(self) -> None:
        """Let the threads exit. Lock-free, for use in `__del__`."""
        self._is_stopped = True
        self._wakeup.open()
        self._timer.stop()

    # ---- on the caller's thread ----

    def apply(
        self, client: Client, data: bytes, operation_id: str, due: Deadline, deadline: Deadline
    ) -> ApplyFuture:
        """Send a command or queue it, blocking until `deadline`. The future completes by `due`."""
        command = _Apply(client, data, operation_id, due)
        command.position = next(self._positions)
        self._thread.start()
        if due.at is None:
            future = command.future = ApplyFuture(self.host)
        else:
            self._timer_thread.start()
            command.due, margin = due.at, reply_margin(due.remaining() or 0.0)
            future = command.future = ExpiringFuture(self.host, due.at - margin)
        try:
            self.host.track(future)
            try:
                if not self._send_now(command, deadline):
                    self._hand_over(command, deadline)
            except (NotAppliedError, TransportShutdownError) as error:
                self._fail(command, error)
            if isinstance(future, ExpiringFuture):
                self._timer.add(future)
            else:
                command.thread = threading.get_ident()
        except BaseException:  # such as that of a signal handler
            self._fail(command, OutcomeUnknownError("the caller was interrupted"))
            self.host.finish(future)
            raise
        return future

    def _send_now(self, command: _Apply, deadline: Deadline) -> bool:
        """Send a command if nothing has to be opened or sent first. Return False otherwise."""
        client = command.client
        link = client._usable_connection()
        if command.due < math.inf:
            if not (link.is_connected() and (command.operation_id or client._knows_session())):
                return False
            return self._submit(command, _Path(link, client._own_sequence_numbers()), deadline)
        chain = self._chain
        if chain is None or chain.link is not link or self._waiting or self._is_resending:
            return False
        return self._submit(command, chain, deadline)

    def _hand_over(self, command: _Apply, deadline: Deadline) -> None:
        """Wait for a node and for room, and leave the command to the background thread."""

        def connect(link: ClientConnection) -> None:
            if link.is_connected():
                pass
            elif command.due < math.inf:
                link.connect(command.deadline, grace=0.0)
            else:
                link.connect(connect_deadline)

        connect_deadline = Deadline(THREADS, STALL_TIMEOUT) if deadline.at is None else deadline
        # Behind commands that wait for the node, a failure would leave a gap in an import.
        if deadline.at is not None or not (self._waiting or self._in_chain):
            command.client._with_connection(connect_deadline, connect)
        while self._is_full():
            if not self._room.wait(self._is_full, deadline):
                raise EnqueueTimeoutError(
                    f"the node is busy: {MAX_IN_FLIGHT_REQUESTS} commands from this client are"
                    " pending"
                )
        self._pending[command.future] = command
        self._queue(command)

    def _is_full(self) -> bool:
        return len(self._pending) >= MAX_IN_FLIGHT_REQUESTS

    def wait_for_own_commands(self, deadline: Deadline) -> None:
        """Block until this thread's ordered commands are done, so that a `call` follows them."""
        for future, command in self._pending.copy().items():
            try:
                if command.thread == threading.get_ident():
                    future.exception(deadline.remaining())
            except ResultTimeoutError:
                raise EnqueueTimeoutError(
                    f"{_NOT_SENT}: timed out waiting for this thread's earlier calls of `apply`"
                ) from None

    def after_pending(self, callback: Callable[[], None]) -> bool:
        """Call `callback`, which must not block, once the commands that are pending now are done.

        Return False instead if there are none.
        """
        if earlier := list(self._pending.copy()):
            self._barriers.append((earlier, callback))
            self._wakeup.open()
        return bool(earlier)

    # ---- on any thread ----

    def _submit(self, command: _Apply, path: _Path, deadline: Deadline) -> bool:
        """Make an attempt. Return False if the chain or the connection has ended meanwhile."""
        future, link, timeout = command.future, path.link, None
        link.wait_for_capacity(deadline)
        if isinstance(future, ExpiringFuture):
            if (timeout := future.expires_at - THREADS.monotonic()) <= 0.0:
                raise EnqueueTimeoutError(f"{_NOT_SENT}: timed out waiting for the node")
            if not future.claim():
                return True  # it has expired
        else:
            self._in_chain.add(command)
        # The chain is checked second, so that the next one cannot begin without this command.
        if (path.chain and self._chain is not path) or not link.is_usable():
            self._withdraw(command)
            return False
        self._pending[future] = command
        self._waiting.discard(command)
        if path.chain or not command.operation_id:
            command.join(path.numbers)
        reply = _Reply(self, command)
        try:
            number = link.submit_now(reply, "apply", *command.arguments(timeout), path.chain)
        except NotAppliedError as error:
            reply.fail(error)
        else:
            command.request = None if path.chain else (link, number)
        return True

    def _withdraw(self, command: _Apply) -> None:
        """Record that a command is no longer in flight."""
        if isinstance(command.future, ExpiringFuture):
            command.future.release()
        self._in_chain.discard(command)
        self._wakeup.open()

    def _queue(self, command: _Apply) -> None:
        command.gives_up_at = THREADS.monotonic() + STALL_TIMEOUT
        if isinstance(command.future, ExpiringFuture):
            command.gives_up_at = command.future.expires_at
        if command.deadline.at is not None:
            command.gives_up_at = min(command.gives_up_at, command.deadline.at)
        self._waiting.add(command)
        self._wakeup.open()
        if command.client._is_closed:  # the background thread may have exited
            self._fail(command, TransportShutdownError("the client was closed"))

    def _on_answer(self, command: _Apply, answer: bytes) -> None:
        self._forget(command, has_completed_it=complete_from_answer(command.future, answer))

    def _on_error(self, command: _Apply, error: BaseException) -> None:
        if command in self._in_chain:
            self._chain = None
        if command.future.done():
            self._forget(command, has_completed_it=False)
        elif (final := command.prepare_retry(error)) is None:
            self._queue(command)  # first, so that the next chain cannot begin without it
            self._withdraw(command)  # only this lets the background thread send it
        else:
            self._fail(command, final)

    def _fail(self, command: _Apply, error: BaseException) -> None:
        if command in self._in_chain:
            self._chain = None
        has_completed_it = command.future.fail(command.final_error(error))
        self._waiting.discard(command)
        self._forget(command, has_completed_it=has_completed_it)

    def _forget(self, command: _Apply, *, has_completed_it: bool) -> None:
        command.leave()
        if command.due == math.inf:
            self._quiet_since = None
        self._in_chain.discard(command)
        self._pending.pop(command.future, None)
        if self._barriers or (self._waiting and not self._in_chain):
            self._wakeup.open()
        self._room.wake()
        if has_completed_it:  # otherwise another thread may still have to queue its callbacks
            self.host.finish(command.future)

    def _expire(self, future: ExpiringFuture) -> None:
        """Ask for a command's outcome shortly before it is due, and fail it when it is."""
        if (command := self._pending.get(future)) is None:
            return
        if future.claim():  # nothing is in flight, and nothing will be
            self._fail_unsent(command)
        elif future.expires_at < command.due:
            future.expires_at = command.due
            self._timer.add(future)
            if (request := command.request) is not None:
                request[0].cancel(request[1])  # only the node knows whether it can take effect
        else:
            self._fail(command, ResultTimeoutError(NO_ANSWER))

    def _fail_unsent(self, command: _Apply) -> None:
        client = command.client
        if client._connection.is_connected():
            cause = "timed out waiting for a session. See `raft status` for what delays writes"
            self._fail(command, EnqueueTimeoutError(f"{_NOT_SENT}: {cause}"))
        else:
            self._fail(command, client._no_node_error("the connection is not open"))

    # ---- on the background thread ----

    def _run(self) -> None:
        while not self._is_stopped:
            self._wakeup.wait(STALL_TIMEOUT)
            self._check_progress()
            self._release_barriers()
            self._send_waiting()

    def _check_progress(self) -> None:
        now, since = THREADS.monotonic(), self._quiet_since
        if not self._in_chain:
            self._quiet_since = None
            return
        if since is None:
            since = self._quiet_since = now
        if now - since >= _HANG_TIMEOUT:
            self._abandon_ordered_commands()

    def _abandon_ordered_commands(self) -> None:
        """Fail these commands, and close the connection to free the slots of their requests."""
        chain, self._chain = self._chain, None
        ordered = [each for each in self._pending.copy().values() if each.due == math.inf]
        links = {chain.link} if chain else {each.client._connection for each in ordered}
        for link in links:  # first, so that a caller who sees a failure gets a new connection
            link.request_close()
        for each in ordered:
            if each in self._waiting:
                self._fail(each, EnqueueTimeoutError(f"{_NOT_SENT}: {_HUNG}"))
            else:
                self._fail(each, ResultTimeoutError(f"the command may still take effect: {_HUNG}"))

    def _release_barriers(self) -> None:
        while self._barriers:
            earlier, callback = self._barriers[0]
            while earlier and earlier[-1].done():
                earlier.pop()
            if earlier:
                return
            self._barriers.popleft()
            callback()

    def _send_waiting(self) -> None:
        """Open what the waiting commands need, and send them in the order of the calls."""
        if not (waiting := list(self._waiting.copy())):
            return
        gives_up_at = min(each.gives_up_at for each in waiting)
        deadline = Deadline(THREADS, max(0.0, gives_up_at - THREADS.monotonic()))
        needs_session = any(each.due == math.inf or not each.operation_id for each in waiting)
        client = waiting[0].client
        try:
            link = client._with_connection(deadline, partial(_connected, deadline))
            numbers = client._begin_session(deadline) if needs_session else None
        except Exception as error:  # noqa: BLE001 - reported to the commands that wait
            self._give_up(error, is_final=not deadline.is_over())
            return
        chain = self._chain
        has_ended = chain is None or chain.link is not link or chain.numbers is not numbers
        if has_ended and any(each.due == math.inf for each in waiting):
            self._chain = None
            if not self._in_chain:
                self._chain = _Path(link, numbers, next(self._chain_numbers))
        # Look again, because the last commands of the previous chain may have returned meanwhile.
        waiting = sorted(self._waiting.copy(), key=attrgetter("position"))
        chain = self._chain  # read second, because a command that returns has ended its chain
        for command in waiting:
            if command.future.done():
                self._waiting.discard(command)
            elif command.due < math.inf and (needs_session or command.operation_id):
                self._resend(command, _Path(link, numbers))
            elif command.due == math.inf and chain is not None:
                chain = chain if self._resend(command, chain) else None

    def _resend(self, command: _Apply, path: _Path) -> bool:
        is_endless = command.deadline.at is None
        deadline = Deadline(THREADS, _HANG_TIMEOUT) if is_endless else command.deadline
        self._is_resending = True
        try:
            return self._submit(command, path, deadline)
        except EnqueueTimeoutError as error:
            if is_endless:  # this thread cannot check the progress while it waits for room
                self._abandon_ordered_commands()
            else:
                self._fail(command, error)
            return True
        finally:
            self._is_resending = False

    def _give_up(self, error: Exception, *, is_final: bool) -> None:
        """Fail the waiting commands whose time is up. The ordered ones fail together."""
        now, waiting = THREADS.monotonic(), sorted(self._waiting.copy(), key=attrgetter("position"))
        is_stalled = any(each.due == math.inf and each.gives_up_at <= now for each in waiting)
        for each in waiting:
            if is_final or (is_stalled if each.due == math.inf else each.gives_up_at <= now):
                self._fail(each, error)
        if self._waiting:
            threading.Event().wait(RETRY_DELAY)
            self._wakeup.open()


def _connected(deadline: Deadline, link: ClientConnection) -> ClientConnection:
    link.connect(deadline)
    return link
