"""The client session through which this server's commands are applied exactly once.

See `raft.sessions`. Only the forwarder thread uses the session, unless a method says otherwise.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raft.engine.context import World
from raft.engine.fsm.forwarded_calls import Call, ForwardedCalls
from raft.futures import ApplyFuture
from raft.sessions import Operation, encode_opening, extend

# Random bytes in the request that opens a session.
_CHANCE_BYTES = 4


class ClientSession:
    """Opens a session on demand, and assigns each command a sequence number in that session."""

    def __init__(
        self,
        world: World,
        lifetime: float,
        calls: ForwardedCalls,
        wake: Callable[[], None],
    ) -> None:
        self._runtime, self._local_id = world.runtime, world.config.local_id
        self._lifetime = lifetime
        self._calls = calls
        self._wake = wake  # wakes the forwarder thread when opening a session completes
        self._name = ""
        self._opening: Call | None = None
        self._count = 0
        # Commands that may still be waiting for a result, with their sequence numbers.
        self._numbered: deque[tuple[int, Call]] = deque()

    def opening(self) -> Call | None:
        """Claim and return the command that opens a session, or None if it need not be sent now."""
        if self._opening is not None and self._opening.future.done():
            if self._opening.future.exception(0) is None:
                self._name, self._count = self._opening.future.result(0), 0
                self._numbered.clear()
            self._opening = None
        if self._name:
            return None
        if self._opening is not None:
            # A failed claim means that the command is already in flight.
            return self._opening if self._opening.claim() else None
        future = ApplyFuture()
        future.add_done_callback(lambda _: self._wake())
        call = Call(self.new_place(), b"", future)
        call.is_numbered = True
        self._calls.add(call)
        call.claim()
        self._opening = call
        return call

    def new_place(self) -> bytes:
        """Return the encoded session header for a command that opens a new session. Thread-safe."""
        chance = self._runtime.random_bytes(_CHANCE_BYTES)
        return encode_opening(self._local_id, chance, self._lifetime)

    def is_opening(self, call: Call) -> bool:
        """Return True if `call` is the command that opens the session, which is never queued."""
        return call is self._opening

    def refusal_of(self, call: Call) -> str:
        """Return the reason why a command has not been accepted yet. Thread-safe.

        For a command that is waiting for the session to open, this is the opening command's reason.
        """
        opening = self._opening
        return call.refusal if call.is_numbered or opening is None else opening.refusal

    def admit(self, call: Call) -> bool:
        """Assign a sequence number to `call` if it has none. Return False if no session is open."""
        if call.is_numbered:
            return True
        if not self._name:
            return False
        self._count += 1
        self._numbered.append((self._count, call))
        while len(self._numbered) > 1 and not self._calls.has(self._numbered[0][1]):
            self._numbered.popleft()
        operation = Operation(self._name, self._count, self._numbered[0][0], call.operation_id)
        call.is_numbered = True
        self._calls.rename(call, extend(operation.encode(), call.extensions))
        return True

    def lose(self, call: Call) -> None:
        """Discard the session of `call`, which the state machine no longer knows.

        The next command opens a new session. Called on the FSM thread.
        """
        if self._name and call.id.startswith(f"once/{self._name}/".encode()):
            self._name = ""
        call.is_numbered = False
