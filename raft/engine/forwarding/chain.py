"""Keeps a client's commands in order on their way to the leader, with or without a session.

A *chain* holds the commands of `RaftClient.apply` that have no deadline. Each request with commands
of a chain begins with its oldest unanswered one, and continues without a gap. The leader appends a
prefix of those (`overload/admission.py`), and a prefix of its log commits. So no command can
precede the ones before it in the log, however often requests are lost, refused or repeated.

If a command fails without reaching the state machine, the rest of its chain fails too. Its client
may be about to send it to another node, and the others must not pass it meanwhile.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from raft._deadlines import STALL_TIMEOUT
from raft.engine.forwarding.forwarded_calls import ForwardedCall, ForwardedCalls
from raft.runtime import Runtime


class Chain:
    """The unanswered commands of one chain. Thread-safe, but not for use in a signal handler."""

    def __init__(
        self, runtime: Runtime, calls: ForwardedCalls, queue: Callable[[Chain, ForwardedCall], None]
    ) -> None:
        """`queue` gets each call that becomes the first while it is not in flight."""
        self._all_calls, self._queue = calls, queue
        self._lock = runtime.lock()
        self._calls: deque[ForwardedCall] = deque()
        self._failure = ""  # why the chain is broken
        self._stalled_since: float | None = None

    def add(self, call: ForwardedCall) -> None:
        """Append a new call, which is cancelled at once if the chain is broken."""
        call.followers = self.after
        with self._lock:
            self._calls.append(call)
            call.is_blocked = is_blocked = len(self._calls) > 1
            failure = self._failure
        call.future.add_done_callback(partial(self._on_done, call))
        if failure:
            call.cancel(failure)
        elif not is_blocked:
            self._queue(self, call)

    def after(self, first: ForwardedCall) -> list[ForwardedCall]:
        """Return the calls that may follow `first` in a request, in order."""
        with self._lock:
            return list(self._calls)[1:] if self._calls and self._calls[0] is first else []

    def first(self) -> ForwardedCall | None:
        """Return the oldest unanswered call, if there is one."""
        with self._lock:
            return self._calls[0] if self._calls else None

    def has_stalled(self, now: float, *, is_accepted: bool) -> bool:
        """Note whether a leader has the first call. Return True if none has had it for too long."""
        since = self._stalled_since
        self._stalled_since = None if is_accepted else now if since is None else since
        return not is_accepted and since is not None and now - since >= STALL_TIMEOUT

    def _on_done(self, call: ForwardedCall, _: object) -> None:
        if not call.is_settled:
            self._all_calls.drop(call)
            if not call.cancel_reason:
                self._break_after(call)
        with self._lock:
            calls = self._calls
            while calls and calls[0].future.done() and self._may_be_passed(calls[0]):
                calls.popleft()
                self._stalled_since = None
            if not (calls and calls[0].is_blocked):
                return
            first = calls[0]
            first.is_blocked = False
        if first.is_queued():
            self._queue(self, first)

    @staticmethod
    def _may_be_passed(done: ForwardedCall) -> bool:
        """Return False for a failed call until the calls behind it have been cancelled."""
        return done.is_settled or bool(done.cancel_reason)

    def _break_after(self, failed: ForwardedCall) -> None:
        reason = f"an earlier command of this client has failed: {failed.future.exception(0)}"
        with self._lock:
            self._failure = reason
            calls = list(self._calls)
            later = calls[calls.index(failed) + 1 :] if failed in calls else []
            for each in (failed, *later):
                each.cancel_reason = reason
        for each in later:
            each.cancel(reason)
