"""Base classes and helpers shared by the store and transport contract tests."""

import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any
from unittest import SkipTest

from raft.types import Configuration, Log, Server, ServerSuffrage

WAIT_TIMEOUT = 8.0  # seconds to wait for an expected event before failing the test

CONFIGURATION = Configuration(
    [Server("a", "a:1"), Server("b", "b:1"), Server("c", "c:1", ServerSuffrage.NONVOTER)]
)


def entries(first: int, last: int, *, term: int = 1, size: int = 10) -> list[Log]:
    """Return checksummed command entries with distinct data, from index `first` through `last`."""
    return [
        Log(index, term, data=(b"%d/%d " % (index, term) * size)[:size]).sealed()
        for index in range(first, last + 1)
    ]


def stored(store: Any) -> list[tuple[int, int]]:
    """Return the (index, term) of every entry in a log store. The log must have no gaps."""
    first, last = store.first_index(), store.last_index()
    return [(log.index, log.term) for log in map(store.get_log, range(first, last + 1)) if first]


@contextmanager
def raises(expected: type[BaseException]) -> Iterator[None]:
    """Fail unless the body raises `expected`."""
    try:
        yield
    except expected:
        return
    raise AssertionError(f"{expected.__name__} was not raised")


class Contract:
    """Base class of the store contract test suites."""

    def restarted(self, store: Any) -> Any:
        """Simulate a restart and return the reopened store. Override this for a durable store."""
        return store


class StrictContract(Contract):
    """Mixin that makes the optional contract tests fail instead of being skipped.

    The optional tests cover behavior that nodes do not rely on, but that the built-in stores
    provide.
    """


def not_needed(test: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
    """Mark a test as optional: a failure skips it, unless the suite is a `StrictContract`."""

    @wraps(test)
    def run(self: Contract, store: Any) -> None:
        try:
            test(self, store)
        except Exception as error:
            if isinstance(self, StrictContract):
                raise
            raise SkipTest(f"the store fails an optional contract test: {error!r}") from error

    return run


class InBackground:
    """Runs a function on a background thread. Call `outcome` to wait for its result."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._outcome: queue.Queue[Any] = queue.Queue()
        threading.Thread(target=self._run, args=(call,), name="calling", daemon=True).start()

    def _run(self, call: Callable[[], object]) -> None:
        try:
            self._outcome.put(call())
        except Exception as exc:  # noqa: BLE001 - the test inspects the exception
            self._outcome.put(exc)

    def outcome(self, timeout: float = WAIT_TIMEOUT) -> Any:
        """Wait for and return the call's result or exception. Raises `queue.Empty` on timeout."""
        return self._outcome.get(timeout=timeout)
