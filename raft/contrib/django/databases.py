"""Connects the steps of durable functions with Django's database connections and transactions."""

import re
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager
from typing import Any

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections

# Any other statement counts as a write.
_READ_ONLY = re.compile(
    r"[\s(]*(SELECT|SAVEPOINT|RELEASE|ROLLBACK|SET|SHOW|EXPLAIN|LOCK"
    r"|WITH(?!.*\b(INSERT|(?<!FOR )UPDATE|DELETE|MERGE)\b))\b",
    re.IGNORECASE | re.DOTALL,
)


class _PendingWrite:
    """An `on_commit` callback. Django drops it when its transaction or savepoint is rolled back."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.is_committed = False
        connection.on_commit(self)
        # Go first, because an earlier callback that raises would keep this one from being called.
        connection.run_on_commit.insert(0, connection.run_on_commit.pop())

    def __call__(self) -> None:
        self.is_committed = True

    def is_open(self) -> bool:
        return any(entry[1] is self for entry in self._connection.run_on_commit)


class _Transaction:
    """The open `atomic` block of one connection."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.database: str = connection.alias

    def watch(self, on_write: Callable[[], object]) -> AbstractContextManager[object]:
        def observe(execute: Callable[..., object], sql: object, *rest: object) -> object:
            result = execute(sql, *rest)
            if not _READ_ONLY.match(str(sql)):
                on_write()
            return result

        wrapper: AbstractContextManager[object] = self._connection.execute_wrapper(observe)
        return wrapper

    def track_write(self) -> _PendingWrite:
        return _PendingWrite(self._connection)


def open_transactions() -> list[_Transaction]:
    """Return the calling thread's open `atomic` blocks, one for each database."""
    opened = connections.all(initialized_only=True)
    return [_Transaction(each) for each in opened if each.in_atomic_block]


@asynccontextmanager
async def own_connections() -> AsyncIterator[None]:
    """Give an async step its own thread for database calls, as Django does for an async view.

    Otherwise all async steps would share one connection, which nothing replaces once it is broken.
    """
    AsyncToSync.executors.current = None  # the caller's thread may be blocked, waiting for the step
    # asgiref shows the caller's active language and time zone to this thread only after it has
    # itself carried them here.
    await sync_to_async(lambda: None, thread_sensitive=False)()
    async with ThreadSensitiveContext() as context:
        try:
            yield
        finally:
            if context in SyncToAsync.context_to_thread_executor:  # the step has used its thread
                await sync_to_async(_close_connections)()


def _close_connections() -> None:
    for each in connections.all(initialized_only=True):
        if not each.in_atomic_block:
            each.close()
