"""The latest changes of a `Table`, and those who wait for the next: local to each server."""

from __future__ import annotations

import time
from collections import deque
from itertools import takewhile
from typing import Any, NamedTuple

from raft.futures import Future
from raft.runtime import start_thread
from raft.util.lockfree import take_out

_MOST_CHANGES = 10_000
_MOST_BYTES = 16 << 20  # of parts' names, keys and values
_PAUSE = 0.002  # seconds: who makes a change has his answer before all others hear of it

HELD = ("lock/", "semaphore/", "queue/")
"""Parts whose keys have owners. Who waits for a change there wants to be one."""


class DictChange(NamedTuple):
    """A key has another value, or is gone."""

    key: str
    """The key that has changed."""
    value: Any  # in the table as `raft.encoding.values` encodes it
    """The new value, None if the key is gone."""
    version: int
    """The version of the change. Pass it to `watch` as `since` to continue after it."""
    why: str
    """`set`, `deleted`, `expired`; or `merged`, after changes that came too fast to tell each."""


class History:
    """Keeps changes for those who come late, and answers those who are early. FSM thread only."""

    def __init__(self, version: int = 0) -> None:
        """Begin with a state that has a version, and whose past is not known."""
        self._since = version  # all changes after this one are here
        self._told = version  # those who wait have heard of all changes up to this one
        self._first = 0  # version of the first command that was applied to that state
        self._changes: deque[tuple[str, DictChange]] = deque()  # each with its part
        self._bytes = 0
        # By part, and by prefix. Those who have an answer, or have left, are to be taken out.
        self._waiting: dict[str, dict[str, dict[Future[Any], None]]] = {}
        self._gone: deque[tuple[str, str, Future[Any]]] = deque()
        self._answers: list[tuple[Future[Any], Any]] = []  # that a thread is about to give
        self._is_telling = False

    def note(self, part: str, change: DictChange) -> None:
        self._changes.append((part, change))
        self._bytes += _weigh(part, change)

    def after(self, version: int, part: str, prefix: str) -> list[DictChange] | None:
        """Return the changes after a version, None if not all are known."""
        is_of_ended_past = self._since < version < self._first  # before a backup was restored
        if version < self._since or is_of_ended_past:
            return None
        new = takewhile(lambda each: each[1].version > version, reversed(self._changes))
        return [each for where, each in new if where == part and each.key.startswith(prefix)][::-1]

    def wait(self, part: str, prefix: str) -> Future[Any]:
        """Return what will have the next changes; for parts in `HELD` the next chance."""
        future: Future[Any] = Future()
        for left in take_out(self._gone):
            self._let_go(*left)
        self._waiting.setdefault(part, {}).setdefault(prefix, {})[future] = None
        future.add_done_callback(lambda _: self._gone.append((part, prefix, future)))
        return future

    def _let_go(self, part: str, prefix: str, future: Future[Any]) -> None:
        prefixes = self._waiting.get(part, {})
        waiting = prefixes.get(prefix, {})
        waiting.pop(future, None)
        if not waiting:
            prefixes.pop(prefix, None)
        if not prefixes:
            self._waiting.pop(part, None)

    def answer(self, future: Future[Any], answer: Any) -> None:
        """Have somebody answered who has waited for something else, by the next `tell`."""
        self._answers.append((future, answer))

    def tell(self, version: int) -> None:
        """Answer those who wait for what a command has changed; forget what is too old."""
        new: dict[tuple[str, str], list[DictChange]] = {}
        before, self._told = self._told, version
        for part, change in takewhile(lambda at: at[1].version > before, reversed(self._changes)):
            if part.startswith("queue/") and change.value is None:
                continue  # an item is done: nothing for those who wait
            # An early client may have sent a key that is no string.
            for prefix in _beginnings(str(change.key), self._waiting.get(part, {})):
                new.setdefault((part, prefix), []).append(change)
        for (part, prefix), changes in new.items():
            waiting = self._waiting[part][prefix]
            told, some = changes[::-1], [each for each in waiting if not each.done()]
            if part.startswith(HELD):  # of all who look, one gets it; see `Parts.take`
                told, some = [], some[: len(changes)]
            for future in some:
                del waiting[future]
                self._answers.append((future, ["changes", version, told]))
        self._first = self._first or version
        while len(self._changes) > _MOST_CHANGES or self._bytes > _MOST_BYTES:
            part, oldest = self._changes.popleft()
            self._bytes -= _weigh(part, oldest)
            self._since = oldest.version
        if self._answers and not self._is_telling:
            self._is_telling = True
            start_thread("raft-shared-news", self._give_answers)

    def _give_answers(self) -> None:
        time.sleep(_PAUSE)
        self._is_telling = False  # first: for what comes from now on there is another thread
        for future, answer in take_out(self._answers):
            future.respond(answer)

    def end(self) -> None:
        """Have all who wait ask again: the state is another one now."""
        for prefixes in self._waiting.values():
            for future in [each for waiting in prefixes.values() for each in waiting]:
                future.fail(TimeoutError("the state is another one now"))


def _weigh(part: str, change: DictChange) -> int:
    return len(part) + len(change.key) + len(change.value or b"")


def _beginnings(key: str, prefixes: dict[str, Any]) -> list[str]:
    """Return those prefixes with which a key begins."""
    if len(prefixes) <= len(key):
        return [each for each in prefixes if key.startswith(each)]
    return [key[:end] for end in range(len(key) + 1) if key[:end] in prefixes]
