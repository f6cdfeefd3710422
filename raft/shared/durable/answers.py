"""Detects loops that read the same answer again, as if `wait_for` waited for a new one."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Literal

from raft.shared.durable import source


def reread_advice(name: str) -> str:
    """Return the text that tells the user what to write instead of `wait_for` in a loop."""
    return (
        f"wait_for({name!r}) returns its first answer each time, so this loop does not wait for"
        f" another. Write receive({name!r}), and send each value with run.send({name!r}, ...). If"
        " one answer is meant, read it before the loop"
    )


class AnswerReads:
    """The places at which one execution of a function has read each answer."""

    def __init__(self) -> None:
        self.waits = 0
        """The number of waits that have returned, not counting repeated reads of an answer."""
        self._reads: dict[str, dict[Hashable, int]] = {}  # `waits` at each place's latest read
        self._reported: set[Hashable] = set()

    def add(
        self, name: str, answer: object, *, is_replaying: bool
    ) -> Literal["", "repeated", "endless"]:
        """Note that the caller has read an answer, and return what to report about it.

        The result is "endless" if a loop around the caller provably cannot end, and "repeated" the
        first time that any other loop comes back to this call.
        """
        places, place = self._reads.setdefault(name, {}), source.call_site()
        is_first, previous = not places, places.get(place)
        self.waits -= not is_first
        places[place] = self.waits
        if is_first or is_replaying or place in self._reported:
            return ""
        if previous is not None:
            self._reported.add(place)
        if source.is_in_endless_loop(name, answer, is_spinning=previous == self.waits):
            return "endless"
        return "" if previous is None else "repeated"
