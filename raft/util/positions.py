"""Gives each command of a web request or a proxy its own operation id, which a retry repeats.

The first command uses the caller's id itself. The later ones use a hash of that id and their
position, so they are never too long, and no id that a program chooses equals one by accident. Ids
are stored, so this rule must not change.
"""

import hashlib
from itertools import count
from operator import attrgetter
from typing import Protocol

from raft.errors import FSMError, RaftError


def id_at(first: str, position: int) -> str:
    """Return the operation id of the command at `position`, counted from 0."""
    if not position:
        return first
    digest = hashlib.sha256(f"{position} {first}".encode(errors="replace"))
    return f"raft:{digest.hexdigest()[:32]}"


def is_result(error: BaseException | None) -> bool:
    """Return True if a command has succeeded, or has raised its own exception."""
    if isinstance(error, RaftError):
        return isinstance(error, FSMError) or error.is_answer
    return error is None or isinstance(error, Exception)


class _Future(Protocol):
    _last_wait: str

    def done(self) -> bool: ...
    def exception(self, timeout: float, /) -> BaseException | None: ...


class Position:
    """The position of a command in a request. Send the command inside its `with` block."""

    future: _Future | None = None  # set by a sender that does not wait for the result
    _has_ended = _has_failed = False  # the `with` block

    def __init__(self, first: str, number: int, command: bytes) -> None:
        self.operation_id, self.number, self.command = id_at(first, number), number, command

    def __enter__(self) -> Position:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._has_failed = not is_result(error)
        self._has_ended = True

    def is_settled(self) -> bool:
        """Return True if the command has a result, and its sender has no reason to repeat it."""
        if (future := self.future) is None:
            return self._has_ended and not self._has_failed
        return future.done() and future._last_wait != "timeout" and not _has_failed(future)

    def is_free_for(self, command: bytes) -> bool:
        """Return True if `command` takes this position, because its holder has had no result."""
        if (future := self.future) is None:
            return self._has_failed
        if future._last_wait == "timeout":
            return True
        # Until the view has seen the failure, another command is just the next one of its batch.
        return _has_failed(future) and (future._last_wait == "outcome" or command == self.command)


def _has_failed(future: _Future) -> bool:
    return future.done() and not is_result(future.exception(0))


class RequestIDs:
    """The positions of one operation id in one web request. Takes no lock.

    A command takes the position of one that has failed, so that a repeated command is applied once.
    If it differs from that command, at most one of the two is ever applied.
    """

    def __init__(self, first: str) -> None:
        self._first, self._numbers = first, count()
        self._unsettled: set[Position] = set()

    def take(self, command: bytes) -> Position:
        """Return the position for a command that is about to be sent."""
        position = Position(self._first, self._take_number(command), command)
        self._unsettled.add(position)
        return position

    def _take_number(self, command: bytes) -> int:
        free = []
        for each in self._unsettled.copy():
            if each.is_settled():
                self._unsettled.discard(each)
            elif each.is_free_for(command):
                free.append(each)
        free.sort(key=attrgetter("number"))
        for each in [each for each in free if each.command == command] + free:
            try:
                self._unsettled.remove(each)
            except KeyError:
                continue  # another thread has taken it
            return each.number
        return next(self._numbers)
