"""Carries a trace from the caller of `start` to each attempt of the run.

`raft.contrib.otel` provides the tracer. The trace context is stored at the end of the run's encoded
arguments, after a marker, and is no part of their digest.
"""

from collections.abc import Callable
from typing import Any, Protocol

from raft.encoding.values import dump_value, load_value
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


def with_trace_context(data: bytes, context: bytes) -> bytes:
    """Add a trace context to encoded arguments, as the last of their extra fields."""
    if not context:
        return data
    args, named, *rest = load_value(data)
    extra = rest[-1] if rest else {}
    return dump_value([args, named, None, {**extra, "trace": _MARKER + context}])


def trace_context_of(data: bytes) -> bytes:
    """Return the context that `with_trace_context` has added, or empty bytes.

    In a legacy run (docs/formats.md), the marker may follow the encoded value instead.
    """
    _, marker, context = data.rpartition(_MARKER)
    return context if marker else b""
