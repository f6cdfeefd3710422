"""Watches on keys: a bounded history of recent changes, and long polls for the next change.

This state is local to each server, and is not part of snapshots.
"""

import time
from collections import OrderedDict, deque
from itertools import takewhile
from typing import Any, NamedTuple

from raft.futures import Future
from raft.runtime import THREADS, start_thread
from raft.util.lockfree import drain

_MAX_CHANGES = 10_000
_MAX_HISTORY_BYTES = 16 << 20  # size limit of the history, counting namespaces, keys and values
# Limits on the deletions that are retained after they have left the history, and on the namespaces
# for which the newest forgotten deletion is tracked.
_MAX_TOMBSTONES, _MAX_TOMBSTONE_BYTES, _MAX_HORIZONS = 10_000, 4 << 20, 1000
# Up to this many watchers are notified at once. For more, a thread waits `_NOTIFY_DELAY`
# seconds, so that the writer gets its response first.
_MAX_INLINE_RESPONSES = 4
_NOTIFY_DELAY = 0.002

LEASED_NAMESPACES = ("lock/", "semaphore/", "queue/")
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


class Horizon(NamedTuple):
    """The point after which a server knows every deletion in a namespace."""

    version: int
    at: float  # a `THREADS.elapsed` time at which this server had already applied that version


class Tombstones:
    """The deletions that have left the `ChangeHistory`, for watchers that resume from before them.

    Horizons are kept per namespace, so that a busy cache does not expire watches on other dicts.
    """

    def __init__(self, version: int) -> None:
        self._deletions: deque[tuple[str, DictChange, float]] = deque()  # oldest first
        self._bytes = 0
        self._horizons: OrderedDict[str, Horizon] = OrderedDict()  # oldest first
        self._default_horizon = Horizon(version, THREADS.elapsed())

    def add(self, part: str, deletion: DictChange) -> None:
        self._deletions.append((part, deletion, THREADS.elapsed()))
        self._bytes += _change_size(part, deletion)
        while len(self._deletions) > _MAX_TOMBSTONES or self._bytes > _MAX_TOMBSTONE_BYTES:
            part, oldest, at = self._deletions.popleft()
            self._bytes -= _change_size(part, oldest)
            self._horizons[part] = Horizon(oldest.version, at)
            self._horizons.move_to_end(part)
            if len(self._horizons) > _MAX_HORIZONS:
                _, self._default_horizon = self._horizons.popitem(last=False)

    def horizon(self, part: str) -> Horizon:
        return self._horizons.get(part, self._default_horizon)

    def deleted_after(self, version: int, part: str) -> list[str]:
        new = takewhile(lambda each: each[1].version > version, reversed(self._deletions))
        return [deletion.key for where, deletion, _ in new if where == part]


class ChangeHistory:
    """Retains recent key changes for watchers that lag, and notifies watchers that are waiting.

    Owned by the FSM thread. If many watchers wait, a short-lived thread completes their futures.
    """

    def __init__(self, version: int = 0) -> None:
        """Start an empty history for a state at `version`. Earlier changes are unknown."""
        self._start_version = version  # the history holds every change after this version
        self._notified_version = version  # watchers have been notified up to this version
        self._first_applied_version = (
            0  # version of the first command applied since this history was created
        )
        self._changes: deque[tuple[str, DictChange]] = deque()  # (namespace, change), oldest first
        self._bytes = 0
        self._restored_version = version
        self._tombstones = Tombstones(version)
        # Waiting watchers by namespace and key prefix. Futures that have completed or were
        # cancelled are queued in `_finished_watchers`, and removed by the next call of `wait`.
        self._watchers: dict[str, dict[str, dict[Future[Any], None]]] = {}
        self._finished_watchers: deque[tuple[str, str, Future[Any]]] = deque()
        # Responses for the helper thread to deliver.
        self._pending_responses: deque[tuple[Future[Any], Any]] = deque()
        self._is_delivery_scheduled = False

    def record(self, part: str, change: DictChange) -> None:
        self._changes.append((part, change))
        self._bytes += _change_size(part, change)

    def changes_after(self, version: int, part: str, prefix: str) -> list[DictChange] | None:
        """Return the changes after `version`, or None if the history does not have them all."""
        if version < self._start_version or self._is_undone(version):
            return None
        new = takewhile(lambda each: each[1].version > version, reversed(self._changes))
        return [each for where, each in new if where == part and each.key.startswith(prefix)][::-1]

    def deletions_after(self, version: int, part: str) -> tuple[list[str], bool, float]:
        """Return the keys of a dict that are known to have been deleted or expired after `version`.

        Also return whether those are all, and for how many seconds back no deletion is missing.
        """
        new = takewhile(lambda each: each[1].version > version, reversed(self._changes))
        keys = [each.key for where, each in new if where == part and each.value is None]
        horizon = self._tombstones.horizon(part)
        return (
            keys + self._tombstones.deleted_after(version, part),
            horizon.version <= version and not self._is_undone(version),
            THREADS.elapsed() - horizon.at,
        )

    def _is_undone(self, version: int) -> bool:
        """Return True if `version` was issued for a change that a restored backup has undone."""
        return self._restored_version < version and (
            version < self._first_applied_version or version > self._notified_version
        )

    def wait(self, part: str, prefix: str) -> Future[Any]:
        """Return a future for the next changes to keys that start with `prefix`.

        For locks, semaphores and queues, the future carries no changes. It only signals that the
        watcher should try again to acquire a lease.
        """
        future: Future[Any] = Future()
        for finished in drain(self._finished_watchers):
            self._remove_watcher(*finished)
        self._watchers.setdefault(part, {}).setdefault(prefix, {})[future] = None
        future.add_done_callback(lambda _: self._finished_watchers.append((part, prefix, future)))
        return future

    def _remove_watcher(self, part: str, prefix: str, future: Future[Any]) -> None:
        prefixes = self._watchers.get(part, {})
        waiting = prefixes.get(prefix, {})
        waiting.pop(future, None)
        if not waiting:
            prefixes.pop(prefix, None)
        if not prefixes:
            self._watchers.pop(part, None)

    def notify_watchers(self, version: int) -> None:
        """Notify watchers of the changes up to `version`, and trim the history to its limits."""
        new: dict[tuple[str, str], list[DictChange]] = {}
        before, self._notified_version = self._notified_version, version
        self._first_applied_version = self._first_applied_version or version
        if not self._changes or self._changes[-1][1].version <= before:
            return  # most commands of durable functions change no key
        for part, change in takewhile(lambda at: at[1].version > before, reversed(self._changes)):
            if part.startswith("queue/") and change.value is None:
                continue  # deleting a finished queue item frees nothing for waiting consumers
            # Logs from before 0.1.0 may have keys that are not strings.
            for prefix in _matching_prefixes(str(change.key), self._watchers.get(part, {})):
                new.setdefault((part, prefix), []).append(change)
        for (part, prefix), changes in new.items():
            waiting = self._watchers[part][prefix]
            payload, futures = changes[::-1], [each for each in waiting if not each.done()]
            # Only one waiter can acquire each freed key, so wake one per change. See
            # `SharedConnection.acquire_lease`.
            if part.startswith(LEASED_NAMESPACES):
                payload, futures = [], futures[: len(changes)]
            for future in futures:
                del waiting[future]
                self._pending_responses.append((future, ["changes", version, payload]))
        while len(self._changes) > _MAX_CHANGES or self._bytes > _MAX_HISTORY_BYTES:
            part, oldest = self._changes.popleft()
            self._bytes -= _change_size(part, oldest)
            self._start_version = oldest.version
            if oldest.value is None and not part.startswith(LEASED_NAMESPACES):
                self._tombstones.add(part, oldest)
        if len(self._pending_responses) <= _MAX_INLINE_RESPONSES:
            self._send_responses()
        elif not self._is_delivery_scheduled:
            self._is_delivery_scheduled = True
            start_thread("raft-shared-news", self._deliver_responses)

    def _deliver_responses(self) -> None:
        time.sleep(_NOTIFY_DELAY)
        # Clear the flag before draining, so that a response queued later starts a new thread.
        self._is_delivery_scheduled = False
        self._send_responses()

    def _send_responses(self) -> None:
        for future, response in drain(self._pending_responses):
            future.respond(response)

    def fail_watchers(self) -> None:
        """Fail all watches after a snapshot restore, so that their clients poll again."""
        for prefixes in self._watchers.values():
            for future in [each for waiting in prefixes.values() for each in waiting]:
                future.fail(TimeoutError("the state was restored from a snapshot: retry the query"))


def _change_size(part: str, change: DictChange) -> int:
    return len(part) + len(change.key) + len(change.value or b"")


def _matching_prefixes(key: str, prefixes: dict[str, Any]) -> list[str]:
    """Return the members of `prefixes` that `key` starts with."""
    if len(prefixes) <= len(key):
        return [each for each in prefixes if key.startswith(each)]
    return [key[:end] for end in range(len(key) + 1) if key[:end] in prefixes]
