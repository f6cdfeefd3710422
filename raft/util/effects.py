"""Tracks whether a web request has changed anything, so that its error response is true.

An error describes only the call that raised it. Whether the whole request had no effect depends on
every command that it has sent. The web integrations begin a record for each request, and nodes and
clients add their commands to it. The record also gives those commands their operation ids.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial, wraps
from typing import Protocol

from raft.errors import NotAppliedError
from raft.types import check_type
from raft.util.positions import Position, RequestIDs


class _Outcome(Protocol):
    """The part of a command's future that tells whether the command has had an effect."""

    def done(self) -> bool: ...
    def exception(self, timeout: float, /) -> BaseException | None: ...


class _BlockingCall:
    """The outcome of a command whose sender has no future."""

    is_done = is_refused = False

    def done(self) -> bool:
        return self.is_done

    def exception(self, _: float, /) -> BaseException | None:
        return NotAppliedError() if self.is_refused else None


class RequestEffects:
    """The commands of one request. Its threads and tasks share this object, which takes no lock."""

    def __init__(self) -> None:
        self._has_effect = False
        self._undecided: set[_Outcome] = set()
        self._prune_at = 1
        self.ids: dict[str, RequestIDs] = {}  # by the operation id that the view passes

    def add_effect(self) -> None:
        """Record a change that is certain."""
        self._has_effect = True

    def add_command(self, future: _Outcome) -> None:
        """Record a command, which counts as an effect unless it fails with `NotAppliedError`."""
        if not self._has_effect:
            self._undecided.add(future)
            if len(self._undecided) > self._prune_at:  # an import must not keep all its results
                self._prune()
                self._prune_at = 2 * len(self._undecided)

    def is_empty(self) -> bool:
        """Return True if the request has certainly had no effect, and has no command pending."""
        self._prune()
        return not self._undecided and not self._has_effect

    def _prune(self) -> None:
        for future in self._undecided.copy():
            if future.done():
                if not isinstance(future.exception(0), NotAppliedError):
                    self._has_effect = True
                self._undecided.discard(future)


CURRENT_REQUEST: ContextVar[RequestEffects | None] = ContextVar("raft.request", default=None)


WRITE_OBSERVER: ContextVar[Callable[[bytes], None] | None] = ContextVar("raft.writes", default=None)
"""Set by the worker of a durable function, whose replays would repeat a write outside a step."""


def note_write(command: bytes = b"") -> None:
    """Report a write that has no operation id. Pass `command` if it may be the library's own."""
    if (observer := WRITE_OBSERVER.get()) is not None:
        observer(command)


def take_position(command: bytes, operation_id: str | None) -> Position:
    """Return a command's position in the current request. Outside one, its id stays as it is."""
    if not operation_id or (effects := CURRENT_REQUEST.get()) is None:
        return Position(operation_id or "", 0, command)
    check_type("operation_id", operation_id, str)
    return effects.ids.setdefault(operation_id, RequestIDs(operation_id)).take(command)


def note_command[F: _Outcome](future: F) -> F:
    """Add a command to the current request, if there is one. Call it on the sender's thread."""
    if (effects := CURRENT_REQUEST.get()) is not None:
        effects.add_command(future)
    return future


def send_conditional[T](send: Callable[[], T], has_effect: Callable[[T], object]) -> T:
    """Call `send`, which waits for a command whose result tells whether it has changed anything."""
    if CURRENT_REQUEST.get() is None:
        return send()
    outcome = note_command(_BlockingCall())
    try:
        with CURRENT_REQUEST.set(None):
            result = send()
        outcome.is_refused = not has_effect(result)
        return result
    except NotAppliedError:
        outcome.is_refused = True
        raise
    finally:
        outcome.is_done = True


def noted_as_command[**P, R](send: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function that sends a command and waits for its result, like `note_command`."""

    @wraps(send)
    def send_and_note(*args: P.args, **kwargs: P.kwargs) -> R:
        if CURRENT_REQUEST.get() is None:
            return send(*args, **kwargs)
        return send_conditional(partial(send, *args, **kwargs), lambda _: True)

    return send_and_note
