"""Record the calls of a function, so that a test can count work instead of timing it."""

from collections.abc import Callable
from typing import Any

import pytest

from raft import RaftClient


def record_calls(
    patch: pytest.MonkeyPatch, owner: object, name: str, note: Callable[..., Any] = lambda *_: None
) -> list[Any]:
    """Return a list that gets `note(*arguments)` before each call of a function or method."""
    function, notes = getattr(owner, name), []

    def call(*arguments: Any, **named: Any) -> Any:
        notes.append(note(*arguments))
        return function(*arguments, **named)

    patch.setattr(owner, name, call)
    return notes


def record_connect_timeouts(patch: pytest.MonkeyPatch) -> list[float]:
    """Return a list that gets the seconds for which each request may wait for a node."""
    return record_calls(
        patch, RaftClient, "_with_connection", lambda _, deadline, __: deadline.remaining()
    )
