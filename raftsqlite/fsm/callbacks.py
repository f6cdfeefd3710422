"""Keeps the exceptions of the functions and aggregates that a command registers.

`sqlite3` replaces them with an `OperationalError`, which would hide a fault of this server.
"""

import sqlite3
from collections.abc import Callable
from typing import Any


class Callbacks:
    """Wraps the callbacks of one connection, and holds the exception that one of them raised."""

    def __init__(self) -> None:
        self._raised: BaseException | None = None

    def wrap_function(self, function: Callable[..., Any], is_cleanup: bool = False) -> Any:
        """Record what `function` raises. A cleanup does not replace an earlier exception."""

        def call(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except BaseException as error:
                if self._raised is None or not is_cleanup:
                    self._raised = error
                raise

        return call

    def wrap_aggregate(self, factory: Callable[[], Any]) -> Any:
        """Record what the constructor and the methods of an aggregate or window function raise."""
        wrap = self.wrap_function

        class Aggregate:
            def __init__(self) -> None:
                self._instance = wrap(factory)()

            def __getattr__(self, name: str) -> Any:
                method = wrap(getattr(self._instance, name), is_cleanup=name == "finalize")
                setattr(self, name, method)
                return method

        return Aggregate

    def take_original(self, error: BaseException) -> BaseException | None:
        """Return the exception that `sqlite3` replaced with `error`, if there is one."""
        raised, self._raised = self._raised, None
        if isinstance(raised, StopIteration):  # it would silently end a loop over the cursor
            return None
        is_overflow = isinstance(raised, OverflowError) and isinstance(error, sqlite3.DataError)
        return raised if is_overflow or str(error).startswith("user-defined") else None
