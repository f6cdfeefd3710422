"""The client session through which this server's commands are applied exactly once.

See `raft.sessions`. Only the forwarder thread uses the session, unless a method says otherwise.
"""

from collections import deque
from collections.abc import Callable

from raft.consensus.context import NodeContext
from raft.engine.forwarding.forwarded_calls import ForwardedCall, ForwardedCalls
from raft.futures import ApplyFuture
from raft.sessions import Operation, encode_open_session, join_extensions

# The number of random bytes in the command that opens a session.
_NONCE_BYTES = 4


class ClientSession:
    """Opens a session on demand, and assigns each command a sequence number in that session."""

    def __init__(
        self,
        context: NodeContext,
        lifetime: float,
        calls: ForwardedCalls,
        wake: Callable[[], None],
    ) -> None:
        self._runtime, self._local_id = context.runtime, context.config.local_id
        self._lifetime = lifetime
        self._calls = calls
        self._wake = wake  # wakes the forwarder thread when opening a session completes
        self._name = ""
        self._open_command: ForwardedCall | None = None
        self._last_sequence_number = 0
        # Commands that may still be waiting for a result, with their sequence numbers.
        self._pending_calls: deque[tuple[int, ForwardedCall]] = deque()

    def claim_open_command(self) -> ForwardedCall | None:
        """Return the command that opens a session, claimed for sending by the caller.

        Return None if a session is already open, or if that command is already in flight.
        """
        if self._open_command is not None and self._open_command.future.done():
            if self._open_command.future.exception(0) is None:
                self._name, self._last_sequence_number = self._open_command.future.result(0), 0
                self._pending_calls.clear()
            self._open_command = None
        if self._name:
            return None
        if self._open_command is not None:
            # A failed claim means that the command is already in flight.
            return self._open_command if self._open_command.claim() else None
        future = ApplyFuture()
        future.add_done_callback(lambda _: self._wake())
        call = ForwardedCall(self.new_session_header(), b"", future)
        call.is_numbered = True
        self._calls.add(call)
        call.claim()
        self._open_command = call
        return call

    def new_session_header(self) -> bytes:
        """Return the encoded session header for a command that opens a new session. Thread-safe."""
        nonce = self._runtime.random_bytes(_NONCE_BYTES)
        return encode_open_session(self._local_id, nonce, self._lifetime)

    def is_open_command(self, call: ForwardedCall) -> bool:
        """Return True if `call` is the command that opens the session, which is never queued."""
        return call is self._open_command

    def rejection_reason(self, call: ForwardedCall) -> str:
        """Return why no leader has accepted a command yet. Thread-safe.

        The command that opens this server's session goes first, so its reason counts for all.
        """
        opening = self._open_command
        return call.refusal if opening is None else opening.refusal

    def assign_sequence_number(self, call: ForwardedCall) -> bool:
        """Assign a sequence number to `call` if it has none. Return False if no session is open."""
        if call.is_numbered:
            return True
        if not self._name:
            return False
        self._last_sequence_number += 1
        self._pending_calls.append((self._last_sequence_number, call))
        while len(self._pending_calls) > 1 and not self._calls.is_pending(
            self._pending_calls[0][1]
        ):
            self._pending_calls.popleft()
        operation = Operation(
            self._name, self._last_sequence_number, self._pending_calls[0][0], call.operation_id
        )
        call.is_numbered = True
        self._calls.change_id(call, join_extensions(operation.encode(), call.extensions))
        return True

    def invalidate(self, call: ForwardedCall) -> None:
        """Discard the session of `call`, which the state machine no longer knows.

        The next command opens a new session. Called on the FSM thread.
        """
        if self._name and call.id.startswith(f"once/{self._name}/".encode()):
            self._name = ""
        call.is_numbered = False
