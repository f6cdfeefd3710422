"""An in-memory log store and stable store, for tests and experiments.

A node that restarts with a new store has forgotten its vote, so never use this store for a node
that rejoins under its old id.
"""

from collections.abc import Sequence

from raft.errors import KeyNotFoundError, LogNotFoundError
from raft.runtime import THREADS, Runtime
from raft.types import NO_INDEX, Log, check_entries, check_type


class InmemStore:
    """A `LogStore` and `StableStore` backed by dictionaries. Thread-safe.

    Entries are immutable, so they are stored by reference. The log may have gaps.
    """

    def __init__(self, *, runtime: Runtime = THREADS) -> None:
        self._lock = runtime.lock()  # guards all fields below
        self._logs: dict[int, Log] = {}
        # Invariant: these are the lowest and highest keys of `_logs`, or NO_INDEX if it is empty.
        self._first = NO_INDEX
        self._last = NO_INDEX
        self._commit_index = NO_INDEX
        self._staged_commit_index = NO_INDEX
        self._values: dict[bytes, bytes] = {}
        self._integers: dict[bytes, int] = {}

    def __repr__(self) -> str:
        return f"<InmemStore {self._first}..{self._last}>"

    # ---- LogStore ----

    def first_index(self) -> int:
        """Return the index of the first stored entry, or 0 if the log is empty."""
        with self._lock:
            return self._first

    def last_index(self) -> int:
        """Return the index of the last stored entry, or 0 if the log is empty."""
        with self._lock:
            return self._last

    def get_log(self, index: int) -> Log:
        """Return the entry at `index`, or raise `LogNotFoundError`."""
        with self._lock:
            return self._get(index)

    def get_range(self, first: int, last: int, max_bytes: int) -> list[Log]:
        """Return consecutive entries from `first` to `last`, limited to `max_bytes` in total.

        The result has at least one entry. Raises `LogNotFoundError` if there is no entry at
        `first`.
        """
        with self._lock:
            entries = [self._get(first)]
            size = entries[0].size()
            for index in range(first + 1, min(last, self._last) + 1):
                log = self._logs.get(index)
                if log is None or size + log.size() > max_bytes:
                    break
                size += log.size()
                entries.append(log)
            return entries

    def store_log(self, log: Log) -> None:
        """Store one log entry."""
        self.store_logs([log])

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store entries atomically, replacing existing entries at the same indexes."""
        with self._lock:
            self._store(logs)

    def delete_range(self, first: int, last: int) -> None:
        """Delete the entries from `first` to `last`, inclusive."""
        with self._lock:
            self._delete(first, last)

    def replace_suffix(self, first: int, logs: Sequence[Log]) -> None:
        """Atomically delete all entries from `first` on, and store `logs`."""
        check_entries(logs)
        with self._lock:
            self._delete(first, self._last)
            self._store(logs)

    def _get(self, index: int) -> Log:
        try:
            return self._logs[index]
        except KeyError:
            raise LogNotFoundError(f"log entry {index} not found") from None

    def _store(self, logs: Sequence[Log]) -> None:
        if not logs:
            return
        check_entries(logs)
        self._logs.update((log.index, log) for log in logs)
        indexes = [log.index for log in logs]
        self._first = min(self._first or indexes[0], *indexes)
        self._last = max(self._last, *indexes)
        if self._staged_commit_index:
            self._commit_index = min(self._staged_commit_index, max(indexes))
            self._staged_commit_index = NO_INDEX

    def _delete(self, first: int, last: int) -> None:
        first, last = max(first, self._first), min(last, self._last)
        if first > last or not self._logs:
            return
        if last - first < len(self._logs):
            for index in range(first, last + 1):
                self._logs.pop(index, None)
        else:  # the range is larger than the log, so scan the stored indexes instead
            for index in [index for index in self._logs if first <= index <= last]:
                del self._logs[index]
        # The new first or last index is next to the deleted range, unless the log has a gap there.
        if first == self._first:
            self._first = last + 1 if last + 1 in self._logs else min(self._logs, default=NO_INDEX)
        if last == self._last:
            self._last = first - 1 if first - 1 in self._logs else max(self._logs, default=NO_INDEX)

    # ---- CommitTrackingLogStore ----

    def stage_commit_index(self, index: int) -> None:
        """Stage a commit index to be stored with the next append, capped at its last entry."""
        with self._lock:
            self._staged_commit_index = index

    def get_commit_index(self) -> int:
        """Return the stored commit index, capped at the last index, or 0 if there is none."""
        with self._lock:
            return min(self._commit_index, self._last)

    # ---- StableStore ----

    def set(self, key: bytes, value: bytes) -> None:
        """Store `value` under `key`."""
        check_type("a key", key, bytes)
        check_type("a value", value, bytes)
        with self._lock:
            self._values[key] = value

    def get(self, key: bytes) -> bytes:
        """Return the value stored under `key`, or raise `KeyNotFoundError`."""
        with self._lock:
            return _look_up(self._values, key)

    def set_uint64(self, key: bytes, value: int) -> None:
        """Store an unsigned 64-bit integer. Its key is separate from the keys of `set`."""
        check_type("a key", key, bytes)
        check_type("a number", value, int)
        if not 0 <= value < 2**64:
            raise ValueError(f"{value} is not an unsigned 64-bit number")
        with self._lock:
            self._integers[key] = value

    def get_uint64(self, key: bytes) -> int:
        """Return the integer stored under `key`, or raise `KeyNotFoundError`."""
        with self._lock:
            return _look_up(self._integers, key)


def _look_up[T](values: dict[bytes, T], key: bytes) -> T:
    try:
        return values[key]
    except KeyError:
        raise KeyNotFoundError(f"no value for the key {key!r}") from None
