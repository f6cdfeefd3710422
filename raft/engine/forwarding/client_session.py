"""The session in which this server's callers have their commands applied exactly once.

See `raft.sessions`. Only the thread of the forwarder uses this, but for `lose`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raft.engine.context import World
from raft.engine.fsm.forwarded_calls import Call, ForwardedCalls
from raft.futures import ApplyFuture
from raft.sessions import Operation, encode_opening, extend

_CHANCE_BYTES = 4


class ClientSession:
    """Opens a session when one is needed, and gives each command its number there."""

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
        self._wake = wake  # the forwarder's thread: there is a session now
        self._name = ""
        self._opening: Call | None = None
        self._count = 0
        self._numbered: deque[tuple[int, Call]] = deque()  # those that may need an answer

    def opening(self) -> Call | None:
        """Return the command that opens a session, claimed, if it must be sent now."""
        if self._opening is not None and self._opening.future.done():
            if self._opening.future.exception(0) is None:
                self._name, self._count = self._opening.future.result(0), 0
                self._numbered.clear()
            self._opening = None
        if self._name:
            return None
        if self._opening is not None:
            return self._opening if self._opening.claim() else None  # else it is under way
        future = ApplyFuture()
        future.add_done_callback(lambda _: self._wake())
        call = Call(self.new_place(), b"", future)
        call.is_numbered = True
        self._calls.add(call)
        call.claim()
        self._opening = call
        return call

    def new_place(self) -> bytes:
        """Return the place of a command that opens another session, for a client; any thread."""
        chance = self._runtime.random_bytes(_CHANCE_BYTES)
        return encode_opening(self._local_id, chance, self._lifetime)

    def is_opening(self, call: Call) -> bool:
        """Tell whether a command is the one that opens the session: it does not wait in a queue."""
        return call is self._opening

    def refusal_of(self, call: Call) -> str:
        """Return why a command waits, which may be for the session; any thread."""
        opening = self._opening
        return call.refusal if call.is_numbered or opening is None else opening.refusal

    def admit(self, call: Call) -> bool:
        """Give a command its number, unless it has one; False while there is no session."""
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
        """Open another session: the one of this command is forgotten. The FSM thread calls."""
        if self._name and call.id.startswith(f"once/{self._name}/".encode()):
            self._name = ""
        call.is_numbered = False
