"""`LogCache`, provided for applications that are ported from hashicorp/raft."""

from collections.abc import Callable, Mapping, Sequence

from raft.interfaces import LogStore
from raft.runtime import THREADS, Runtime
from raft.types import Log


class LogCache:
    """A `LogStore` that forwards every call to another store, including its optional methods.

    It caches nothing, because a node already keeps its newest entries in memory (see
    `Config.recent_log_bytes`). It is not a `StableStore`, so pass the wrapped store for that role.
    """

    # Each of these optional methods is set only if the wrapped store has it.
    replace_suffix: Callable[[int, Sequence[Log]], None]
    get_range: Callable[[int, int, int], list[Log]]
    is_monotonic: Callable[[], bool]
    stage_commit_index: Callable[[int], None]
    get_commit_index: Callable[[], int]
    maintain: Callable[[], bool | None]
    reopen: Callable[[], None]
    copy_for_recovery: Callable[[str], None]
    is_full: Callable[[], bool]
    stats: Callable[[], Mapping[str, int]]

    def __init__(self, capacity: int, store: LogStore, *, runtime: Runtime = THREADS) -> None:
        if capacity <= 0:
            raise ValueError("capacity must be positive")
        self._store = store
        for name in LogCache.__annotations__:
            if hasattr(store, name):
                setattr(self, name, getattr(store, name))

    def store_below(self) -> LogStore:
        """Return the wrapped log store."""
        return self._store

    def first_index(self) -> int:
        """Return the index of the first stored entry, or 0 if the log is empty."""
        return self._store.first_index()

    def last_index(self) -> int:
        """Return the index of the last stored entry, or 0 if the log is empty."""
        return self._store.last_index()

    def get_log(self, index: int) -> Log:
        """Return the entry at `index`, or raise `LogNotFoundError`."""
        return self._store.get_log(index)

    def store_log(self, log: Log) -> None:
        """Store one log entry in the wrapped store."""
        self._store.store_log(log)

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store log entries in the wrapped store."""
        self._store.store_logs(logs)

    def delete_range(self, first: int, last: int) -> None:
        """Delete the entries from `first` to `last`, inclusive."""
        self._store.delete_range(first, last)
