"""The main thread's inbox, which decides the order in which a node handles its messages.

There are three queues. Control messages, which the node's own threads post (commits, votes,
finished transfers), come first. Expired deadlines come next. Peer RPCs and client requests then
alternate, so that neither can starve the other. Only the client queue is bounded.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from raft.consensus.batching import RequestBatcher
from raft.consensus.inbox_messages import (
    Apply,
    ChangeConfiguration,
    ClientMessage,
    ControlMessage,
    Message,
    ReadBarrier,
    ReadConfirmed,
    SnapshotReceived,
    TransferLeadership,
    VerifyLeader,
)
from raft.consensus.role_lock import RoleLock
from raft.errors import EnqueueTimeoutError, RaftError, ShutdownNotAppliedError
from raft.messages import RPC
from raft.runtime import Deadline, Runtime
from raft.types import ChangeKind as ChangeKind  # re-exported: applications import it from here
from raft.util.lockfree import Waiters, drain

_NEVER = float("inf")
# The request types that may be delayed for batching.
_BATCHED_TYPES = (
    Apply,
    VerifyLeader,
    ReadBarrier,
)


def fail_request(message: Message, error: RaftError) -> None:
    """Fail the request that a message stands for, if anybody waits for one."""
    if isinstance(message, ClientMessage):
        message.fail(error)
    elif isinstance(message, RPC):
        message.respond(None, error)
    elif isinstance(message, SnapshotReceived):
        message.rpc.respond(None, error)
    elif isinstance(message, ReadConfirmed):
        for future in message.futures:
            future.fail(error)


class Inbox:
    """The message queue of the main thread. Any thread may post; only the main thread takes.

    The queues are lock-free (see `raft.util.lockfree`). Invariant: if `submit` raises, the request
    is never handled. If `submit` returns, the thread that dequeues the request completes it.
    """

    def __init__(self, runtime: Runtime, client_limit: int) -> None:
        self._runtime = runtime
        self._limit = client_limit
        self.role_lock = RoleLock(runtime)
        # Handles a message inline, as the main thread would. The current role sets this callback.
        self.inline_handler: Callable[[Message], None] = lambda _: None
        self._capacity_waiters = Waiters(runtime)
        self._control: deque[ControlMessage] = deque()
        self._rpcs: deque[RPC] = deque()
        self._clients: deque[ClientMessage] = deque()
        # Decides how long client requests wait to form a batch. None unless this node leads.
        self.batcher: RequestBatcher | None = None
        # How many of the queued client requests have finished waiting for a batch.
        self._released_count = 0
        # True while the main thread has a timer set for the batch that is waiting, so that new
        # requests need not wake it.
        self._has_batch_timer = False
        self._interrupted = False
        self._prefer_rpc = True
        self.closed = False  # set at shutdown, and never cleared
        self.is_stopping_cleanly = False  # set by `Raft.shutdown`, possibly before `closed`
        self.failure = ""  # why the node has shut itself down, if it has

    # ---- methods for any thread ----

    def closed_error(self) -> ShutdownNotAppliedError:
        """Return the error for a request that the application makes after the shutdown."""
        cause = f": {self.failure}" if self.failure else ""
        return ShutdownNotAppliedError(f"the node is shut down{cause}")

    def post(self, message: ControlMessage) -> None:
        """Queue a control message for the main thread. Never blocks."""
        self._control.append(message)
        self.role_lock.wake()

    def handle_or_post(self, message: ControlMessage) -> None:
        """Handle a control message on the calling thread if the main thread is idle, or queue it.

        The caller must be one of the node's own threads, and must not hold a lock.
        """
        if not self._try_handle_inline(message):
            self.post(message)

    def _try_handle_inline(self, message: Message) -> bool:
        """Handle a message on the calling thread, in place of the main thread.

        Return False without handling it if the role lock is busy or other messages are waiting.
        """
        role_lock = self.role_lock
        if not role_lock.try_acquire():
            return False
        try:
            if self.closed or self._interrupted or self._control or self._rpcs:
                return False  # earlier messages must be handled first
            if self._clients and not self._has_batch_timer:
                return False
            self.inline_handler(message)
            return True
        finally:
            role_lock.release()

    def deliver(self, rpc: RPC) -> None:
        """Pass a peer's request to the node.

        If `rpc.is_awaited` is set and the main thread is idle, the calling thread may handle the
        request itself. It then also blocks on any disk write that the request needs.
        """
        if rpc.is_awaited and self._try_handle_inline(rpc):
            return
        self._rpcs.append(rpc)
        self.role_lock.wake()
        if self.closed:  # the inbox may already have been drained, so fail the request here
            for queued in drain(self._rpcs):
                queued.respond(None, ShutdownNotAppliedError("the node is shut down"))

    def submit(self, message: ClientMessage, deadline: Deadline) -> None:
        """Queue a client request, blocking until the deadline if the queue is full.

        Leadership transfers and membership changes bypass the limit, because an operator needs them
        most when the leader is overloaded.

        Raises:
            EnqueueTimeoutError: the queue was still full at the deadline.
            ShutdownNotAppliedError: the node is shut down.
        """
        if len(self._clients) >= self._limit and not isinstance(
            message, TransferLeadership | ChangeConfiguration
        ):
            self._wait_for_capacity(message, deadline)
        if self.closed:
            raise self.closed_error()
        self._clients.append(message)
        # Do not wake the main thread if this request joins a batch that is still incomplete. The
        # main thread already has a timer set for that batch.
        batcher = self.batcher  # read the field once, because leadership may end concurrently
        if not (
            self._has_batch_timer
            and batcher is not None
            and len(self._clients) < batcher.target_size
            and isinstance(message, _BATCHED_TYPES)
        ):
            self.role_lock.wake()
        self._fail_clients_if_closed()

    def _wait_for_capacity(self, message: ClientMessage, deadline: Deadline) -> None:
        while self._is_full() and not self.closed:
            if deadline.remaining() == 0.0:
                if isinstance(message, Apply) and message.window is not None:
                    return  # that window bounds the queue, and a pause must not cut an import
                raise EnqueueTimeoutError("timed out enqueuing operation")
            self._capacity_waiters.wait(lambda: self._is_full() and not self.closed, deadline)

    def _fail_clients_if_closed(self) -> None:
        """Fail all queued client requests if the inbox is closed.

        Shutdown may already have drained the inbox, and then nothing else would fail them.
        """
        if self.closed:
            for message in drain(self._clients):
                message.fail(self.closed_error())

    def _is_full(self) -> bool:
        return len(self._clients) >= self._limit

    def poke(self) -> None:
        """Make the current or next call of `take` return None."""
        self._interrupted = True
        self.role_lock.wake()

    def close(self) -> None:
        """Stop accepting requests, and wake the main thread so that it exits its loop."""
        self.closed = True
        self.role_lock.wake()
        self._capacity_waiters.wake_all()

    def drain(self) -> list[Message]:
        """Remove and return all queued messages. Call this after `close`."""
        return [*drain(self._clients), *drain(self._rpcs), *drain(self._control)]

    # ---- methods for the main thread ----

    def take(self, until: float | None, *, only_clients: bool = False) -> Message | None:
        """Block until a message is available, and return it.

        Return None when the monotonic time `until` is reached, after `poke`, or if the inbox is
        closed. With `only_clients`, leave all other messages queued; the main thread uses this
        while it waits for a disk write.
        """
        while not self.closed:
            if self._interrupted:
                self._interrupted = False
                return None
            now = self._runtime.monotonic()
            try:
                if self._control and not only_clients:
                    return self._control.popleft()
                if until is not None and now >= until:
                    return None
                client_at = self._next_client_time(now, at_once=only_clients)
                is_client_next = client_at <= now
                if self._rpcs and not only_clients and (self._prefer_rpc or not is_client_next):
                    self._prefer_rpc = False
                    return self._rpcs.popleft()
                if is_client_next:
                    self._prefer_rpc = True
                    message = self._clients.popleft()
                    self._record_dequeued(1)
                    return message
            except IndexError:
                continue  # the inbox is closing, and another thread has failed the message
            at = min(client_at, _NEVER if until is None else until)
            seconds = None if at == _NEVER else at - now
            if only_clients:
                self.role_lock.wait(seconds)
            else:
                self._has_batch_timer = client_at < _NEVER
                self._wait_unlocked(seconds)
                self._has_batch_timer = False
        return None

    def _next_client_time(self, now: float, *, at_once: bool) -> float:
        """Return the time at which to dequeue the next client request, or infinity if none waits.

        The time is in the future while the batcher is waiting for more requests.
        """
        if not self._clients:
            return _NEVER
        if at_once or self._released_count or self.batcher is None:
            return now
        if isinstance(self._clients[-1], _BATCHED_TYPES):
            at = self.batcher.dispatch_time(len(self._clients), now)
            if at > now:
                return at
        self._released_count = len(self._clients)
        return now

    def _wait_unlocked(self, seconds: float | None) -> None:
        """Release the role lock while waiting for a wake-up, then reacquire it.

        Other threads may take the lock and handle their own messages in the meantime. During
        shutdown, return without the lock if its holder is blocked in a disk write, which may never
        finish.
        """
        self.role_lock.release_and_wait(seconds)
        while not self.role_lock.try_reacquire():
            if self.closed and self.role_lock.inline_write_in_progress:
                return
            self.role_lock.wait(None)

    def record_dispatched(self, count: int) -> None:
        """Notify the batcher that `count` client requests were dispatched."""
        if self.batcher is not None:
            self.batcher.record_dispatched(count)

    def record_completed(self, count: int) -> None:
        """Tell the batcher that `count` requests completed, so their callers may soon send more."""
        if self.batcher is not None and count:
            self.batcher.record_completed(count, len(self._clients))
            if self._clients:
                self.role_lock.wake()  # the queued requests may now be due earlier

    def put_back(self, rpc: RPC) -> None:
        """Return an RPC to the front of the queue, for the next role to handle."""
        self._rpcs.appendleft(rpc)
        self._prefer_rpc = True

    def requeue_clients(self, messages: Sequence[ClientMessage]) -> None:
        """Return client requests to the front of the queue, preserving their order."""
        self._clients.extendleft(reversed(messages))
        self._fail_clients_if_closed()

    def take_applies(self, limit: int, max_bytes: int) -> list[Apply]:
        """Dequeue consecutive `Apply` requests for a group commit, within limits. Never blocks."""
        batch: list[Apply] = []
        size = 0
        in_front = self._take_while(Apply)
        while len(batch) < limit and size < max_bytes and (message := next(in_front, None)):
            batch.append(message)
            size += len(message.data) + len(message.extensions)  # `Apply.size`, inlined for speed
        self._record_dequeued(len(batch))
        return batch

    def take_reads(self) -> list[VerifyLeader | ReadBarrier]:
        """Dequeue consecutive reads, for one heartbeat round to confirm. Never blocks."""
        batch = list(self._take_while(VerifyLeader | ReadBarrier))
        self._record_dequeued(len(batch))
        return batch

    def _take_while(self, kind: Any) -> Iterator[Any]:
        """Dequeue and yield client requests for as long as the first one is of type `kind`."""
        while self._clients:
            try:
                message = self._clients.popleft()
            except IndexError:
                return  # the inbox is closing, and another thread has failed the message
            if not isinstance(message, kind):
                self._clients.appendleft(message)
                return
            yield message

    def _record_dequeued(self, count: int) -> None:
        """Account for `count` dequeued requests, and wake as many callers blocked in `submit`."""
        self._released_count = max(0, self._released_count - count)
        self._capacity_waiters.wake(count)
