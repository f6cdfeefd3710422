"""The execution context of a durable function: a direct call, a step, or a worker's `Attempt`."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from raft.shared.client.validation import Value
from raft.shared.durable.results import StepError, open_result, pack_result


class Place:
    """Where code runs, and nothing is recorded: in a direct call, or inside a step."""

    def __init__(self, prefix: str = "", *, is_step: bool = False) -> None:
        self.prefix = prefix or f"local-{os.urandom(8).hex()}"  # of the keys of its steps
        self.is_step = is_step
        self._times: Counter[str] = Counter()

    def next_key(self, name: str) -> str:
        """Return the key of a step. It stays the same if new code puts other steps before."""
        self._times[name] += 1
        return f"{self.prefix}-{name}-{self._times[name]}"

    def call_unrecorded(self, name: str, work: Callable[[], Any]) -> Any:
        """Run a step without recording it. A direct call gets the result as a worker would."""
        with entered(Place(self.next_key(name), is_step=True)):
            value = work()
        return value if self.is_step else open_result(pack_step(name, value))

    def wait(self, alarm: str, seconds: float | None, awaits: str = "") -> bytes | None:
        """Return an answer; None if the time is over before, which is a step named `alarm`."""
        called = alarm.partition(" ")[0]
        if self.is_step:
            raise StepError(
                f"{called}() cannot be used inside a step, which would run again afterwards. Call"
                " it between two steps; time.sleep() waits inside a step"
            )
        raise StepError(
            f"{called}() needs a worker, and the function was called directly: use its start(),"
            " or replace the call in your test"
        )


here: ContextVar[Place | None] = ContextVar("raft.shared place", default=None)


@contextmanager
def entered(place: Place) -> Iterator[None]:
    """Have code run at a place."""
    before = here.set(place)
    try:
        yield
    finally:
        here.reset(before)


def pack_step(name: str, value: Value) -> bytes:
    """Return the result of a step or a function as it is recorded."""
    try:
        return pack_result(f"the result of {name}", value)
    except ValueError as error:
        raise StepError(str(error)) from None  # a retry would act again, and fail again
