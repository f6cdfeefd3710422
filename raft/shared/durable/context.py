"""Tracks whether the current code runs in a direct call, in a step, or in a worker's attempt.

`step`, `sleep` and `wait_for` look up the current execution context to decide what to do.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from raft.shared.client.validation import Value
from raft.shared.durable.results import StepError, pack_result, unpack_result


class ExecutionContext:
    """An execution context that records nothing: a direct call, or the inside of a step.

    Workers use the subclass `Attempt`, which records steps in the log.
    """

    def __init__(self, prefix: str = "", *, is_step: bool = False) -> None:
        # The prefix of the idempotency keys of steps called here. In a step, it is the step's own
        # key.
        self.key_prefix = prefix or f"local-{os.urandom(8).hex()}"
        self.is_step = is_step
        self._call_counts: Counter[str] = Counter()

    def next_step_key(self, name: str) -> str:
        """Return the idempotency key for the next call of the step `name`.

        Calls are counted per name, so the key stays the same if new code inserts other steps
        earlier.
        """
        self._call_counts[name] += 1
        return f"{self.key_prefix}-{name}-{self._call_counts[name]}"

    def call_unrecorded(self, name: str, work: Callable[[], Any]) -> Any:
        """Run a step without recording it.

        In a direct call, the result is encoded and decoded, so it looks the same as on a worker.
        """
        with use_context(ExecutionContext(self.next_step_key(name), is_step=True)):
            value = work()
        return value if self.is_step else unpack_result(pack_step(name, value))

    def wait(self, alarm: str, seconds: float | None, awaits: str = "") -> bytes | None:
        """Wait for the signal `awaits`, or until `seconds` have passed.

        Only a worker can suspend a run, so this base implementation always raises `StepError`.
        """
        function_name = alarm.partition(" ")[0]
        if self.is_step:
            raise StepError(
                f"{function_name}() cannot be used inside a step, because the step would restart"
                " after the wait. Call it between two steps, or use time.sleep() inside the step"
            )
        raise StepError(
            f"{function_name}() needs a worker, but the durable function was called directly: run"
            " it"
            " with start(), or mock the call in your test"
        )


current_context: ContextVar[ExecutionContext | None] = ContextVar("raft.shared place", default=None)


@contextmanager
def use_context(context: ExecutionContext) -> Iterator[None]:
    """Set the execution context for the duration of the block."""
    token = current_context.set(context)
    try:
        yield
    finally:
        current_context.reset(token)


def pack_step(name: str, value: Value) -> bytes:
    """Encode the result of a step or function for the log. Raise `StepError` if that fails."""
    try:
        return pack_result(f"the result of {name}", value)
    except ValueError as error:
        # Fail permanently: a retry would repeat the side effect and then fail in the same way.
        raise StepError(str(error)) from None
