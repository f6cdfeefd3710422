"""Carries a trace from the caller of `start` to each attempt of the run.

`raft.contrib.otel` provides the tracer. The trace context is stored at the end of the run's encoded
arguments, after a marker, and is no part of their digest.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

from raft.encoding.values import dump_value, load_value
from raft.errors import ProtocolError
from raft.shared.durable.context import CurrentRun
from raft.shared.fsm.commands import ReportRun

_MARKER = b"\xffraft trace "  # no text contains the first byte


class Tracer(Protocol):
    """Makes the spans of durable functions. It raises only what the code that it calls raises."""

    def context_for_start(self, function: str) -> bytes:
        """Return the trace context to store with a new run, or empty bytes."""

    def trace_attempt(
        self, run: CurrentRun, context: bytes, execute: Callable[[], ReportRun | None]
    ) -> ReportRun | None:
        """Call `execute` in a span that continues the stored `context`, and return its report."""

    def trace_step(self, run: CurrentRun, work: Callable[[], Any]) -> Any:
        """Call `work` in a span, and return its result."""


tracers: list[Tracer] = []
"""The tracer of this process, or nothing."""


def with_trace_context(data: bytes, context: bytes, *, accepts_one_argument: bool) -> bytes:
    """Add a trace context to encoded arguments, so that a worker of 0.1.0 still executes the run.

    Such a worker ignores bytes after the encoded value, unless that has a number as a dict key or
    set member. It ignores further fields only if the function could not take a due time. Where
    neither works, return `data` unchanged.
    """
    if not context:
        return data
    with suppress(ProtocolError):
        load_value(extended := data + _MARKER + context)
        return extended
    if accepts_one_argument:
        return data
    args, named, *rest = load_value(data)
    extra = rest[-1] if rest else {}
    return dump_value([args, named, None, {**extra, "trace": _MARKER + context}])


def trace_context_of(data: bytes) -> bytes:
    """Return the context that `with_trace_context` has added, or empty bytes."""
    _, marker, context = data.rpartition(_MARKER)
    return context if marker else b""
