"""Records the exceptions and the values of the functions and aggregates that a command registers.

`sqlite3` replaces an exception with an `OperationalError`, which would hide a fault of this server.
The values are part of the command's effect.
"""

import sqlite3
from collections.abc import Callable
from typing import Any

from raftsqlite.fsm.effects import Effect


class Callbacks:
    """Wraps the callbacks of one connection, and holds the exception that one of them raised."""

    def __init__(self) -> None:
        self._raised: BaseException | None = None
        self.effect = Effect()  # of the running command

    def wrap_function(self, function: Callable[..., Any], is_cleanup: bool = False) -> Any:
        """Record what `function` returns or raises."""
        guarded = self._guard(function, is_cleanup)

        def call(*arguments: Any) -> Any:
            value = guarded(*arguments)
            self.effect.add("returned", value)
            return value

        return call

    def _guard(self, function: Callable[..., Any], is_cleanup: bool = False) -> Any:
        """Record what `function` raises. A cleanup does not replace an earlier exception."""

        def call(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except BaseException as error:
                if self._raised is None or not is_cleanup:
                    self._raised = error
                self.effect.add("raised")
                raise

        return call

    def wrap_aggregate(self, factory: Callable[[], Any]) -> Any:
        """Like `wrap_function`, for the class of an aggregate or window function."""
        guard, wrap_function = self._guard, self.wrap_function

        class Aggregate:
            def __init__(self) -> None:
                self._instance = guard(factory)()

            def __getattr__(self, name: str) -> Any:
                wrap = wrap_function if name in ("finalize", "value") else guard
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
