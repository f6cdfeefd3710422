"""Watches on keys: a bounded history of recent changes, and long polls for the next change.

This state is local to each server, and is not part of snapshots.
"""

from __future__ import annotations

import time
from collections import deque
from itertools import takewhile
from typing import Any, NamedTuple

from raft.futures import Future
from raft.runtime import start_thread
from raft.util.lockfree import take_out

_MOST_CHANGES = 10_000
_MOST_BYTES = 16 << 20  # size limit of the history, counting namespaces, keys and values
# Seconds to delay notifications, so that the writer gets its response before the watchers do.
_PAUSE = 0.002

HELD = ("lock/", "semaphore/", "queue/")
"""Prefixes of the namespaces whose keys are leased. Watchers there are waiting for a lease."""


class DictChange(NamedTuple):
    """A change to one key of a shared dict: the key was set, deleted or has expired."""

    key: str
    """The key that has changed."""
    value: Any  # stays encoded by `raft.encoding.values` inside the state machine
    """The new value, or None if the key was deleted or has expired."""
    version: int
    """The version of the change. Pass it to `watch` as `since` to continue after it."""
    why: str
    """The kind of change: `set`, `deleted`, `expired` or `merged`.

    `merged` means that the watcher fell behind, and this change stands for one or more missed
    changes.
    """


class History:
    """Retains recent key changes for watchers that lag, and notifies watchers that are waiting.

    Owned by the FSM thread. A short-lived helper thread completes the watchers' futures.
    """

    def __init__(self, version: int = 0) -> None:
        """Start an empty history for a state at `version`. Earlier changes are unknown."""
        self._since = version  # the history holds every change after this version
        self._told = version  # watchers have been notified up to this version
        self._first = 0  # version of the first command applied since this history was created
        self._changes: deque[tuple[str, DictChange]] = deque()  # (namespace, change), oldest first
        self._bytes = 0
        # Waiting watchers by namespace and key prefix. Futures that have completed or were
        # cancelled are queued in `_gone`, and removed by the next call of `wait`.
        self._waiting: dict[str, dict[str, dict[Future[Any], None]]] = {}
        self._gone: deque[tuple[str, str, Future[Any]]] = deque()
        # Responses for the helper thread to deliver.
        self._answers: list[tuple[Future[Any], Any]] = []
        self._is_telling = False

    def note(self, part: str, change: DictChange) -> None:
        self._changes.append((part, change))
        self._bytes += _weigh(part, change)

    def after(self, version: int, part: str, prefix: str) -> list[DictChange] | None:
        """Return the changes after `version`, or None if the history does not have them all."""
        # A version in this range was issued before a backup was restored, so it is not part of the
        # current state's history.
        is_of_ended_past = self._since < version < self._first
        if version < self._since or is_of_ended_past:
            return None
        new = takewhile(lambda each: each[1].version > version, reversed(self._changes))
        return [each for where, each in new if where == part and each.key.startswith(prefix)][::-1]

    def wait(self, part: str, prefix: str) -> Future[Any]:
        """Return a future for the next changes to keys that start with `prefix`.

        For locks, semaphores and queues, the future carries no changes. It only signals that the
        watcher should try again to acquire a lease.
        """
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
        """Queue the response to another kind of long poll. The next `tell` delivers it."""
        self._answers.append((future, answer))

    def tell(self, version: int) -> None:
        """Notify watchers of the changes up to `version`, and trim the history to its limits."""
        new: dict[tuple[str, str], list[DictChange]] = {}
        before, self._told = self._told, version
        for part, change in takewhile(lambda at: at[1].version > before, reversed(self._changes)):
            if part.startswith("queue/") and change.value is None:
                continue  # deleting a finished queue item frees nothing for waiting consumers
            # Clients before 0.1.0 could send keys that are not strings.
            for prefix in _beginnings(str(change.key), self._waiting.get(part, {})):
                new.setdefault((part, prefix), []).append(change)
        for (part, prefix), changes in new.items():
            waiting = self._waiting[part][prefix]
            told, some = changes[::-1], [each for each in waiting if not each.done()]
            # Only one waiter can acquire each freed key, so wake one per change. See `Parts.take`.
            if part.startswith(HELD):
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
        # Clear the flag before draining, so that a response queued later starts a new thread.
        self._is_telling = False
        for future, answer in take_out(self._answers):
            future.respond(answer)

    def end(self) -> None:
        """Fail all watches after a snapshot restore, so that their clients poll again."""
        for prefixes in self._waiting.values():
            for future in [each for waiting in prefixes.values() for each in waiting]:
                future.fail(TimeoutError("the state was restored from a snapshot: retry the query"))


def _weigh(part: str, change: DictChange) -> int:
    return len(part) + len(change.key) + len(change.value or b"")


def _beginnings(key: str, prefixes: dict[str, Any]) -> list[str]:
    """Return the members of `prefixes` that `key` starts with."""
    if len(prefixes) <= len(key):
        return [each for each in prefixes if key.startswith(each)]
    return [key[:end] for end in range(len(key) + 1) if key[:end] in prefixes]
