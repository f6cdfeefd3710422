"""Jinja filters that format numbers, times and application values for the admin web page."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any

from raft.service.operations import moment
from raft.types import one_line, printable

_UNITS = (86400, "days"), (3600, "h"), (60, "min")


def duration(seconds: float) -> str:
    """Format a duration, rounded to whole seconds, minutes, hours or days."""
    for size, unit in _UNITS:
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def counted(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, as in `1 run` and `2,000 runs`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def clip(text: object, most: int = 200) -> str:
    """Return `text` as a single printable line, truncated with an ellipsis if it is too long."""
    whole = str(text)
    return one_line(whole if len(whole) <= most else f"{whole[:most]}…")


def _fine_duration(seconds: float) -> str:
    if seconds < 1.0:
        return f"{max(0.0, seconds) * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 10.0 else duration(seconds)


def _moment(at: datetime | float) -> str:
    return moment(at.timestamp() if isinstance(at, datetime) else at)


def _value(value: object, most: int = 2000) -> str:
    try:
        return clip(repr(value), most)
    except Exception:  # noqa: BLE001 - repr() can fail for a custom class or a huge integer
        return f"<{type(value).__name__}>"


FILTERS: dict[str, Callable[..., Any]] = {
    "clip": clip,
    "counted": counted,
    "duration": duration,
    "fine_duration": _fine_duration,
    "moment": _moment,
    "number": lambda number: f"{int(number):,}",
    "printable": printable,
    "value": _value,
}
"""Maps the filter names used in the templates to their functions."""
