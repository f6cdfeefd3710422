"""Jinja filters that format numbers, times and application values for the admin web page."""

import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from raft.shared.inspection import format_zoned_time
from raft.types import _CONTROL_CHARACTER, one_line
from raft.util.durations import format_duration

_ESCAPE_SEQUENCE = re.compile(r"\\(?:\\|u([0-9a-f]{4})|U([0-9a-f]{8}))")


def _escape_controls(text: str) -> str:
    """Escape control characters. Unlike `one_line`, keep the joiners of Persian and of emoji."""
    return _CONTROL_CHARACTER.sub(lambda found: one_line(found[0]), text)


def _unescape(found: re.Match[str]) -> str:
    digits = found[1] or found[2]
    return chr(int(digits, 16)) if digits else found[0]


def format_count(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, as in `1 run` and `2,000 runs`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def truncate_line(text: object, max_length: int = 200) -> str:
    """Return `text` as a single printable line, truncated with an ellipsis if it is too long."""
    full_text = str(text)
    return _escape_controls(
        full_text if len(full_text) <= max_length else f"{full_text[:max_length]}…"
    )


def _format_precise_duration(seconds: float) -> str:
    if seconds < 1.0:
        return f"{max(0.0, seconds) * 1000:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 10.0 else format_duration(seconds)


def _format_timestamp(at: datetime | float) -> str:
    """Format a time in this host's zone, which it names because the browser may be elsewhere."""
    moment = at if isinstance(at, datetime) else datetime.fromtimestamp(at, UTC)
    return format_zoned_time(moment.astimezone())


def _safe_repr(value: object, max_length: int = 2000) -> str:
    try:
        return truncate_line(_ESCAPE_SEQUENCE.sub(_unescape, repr(value)), max_length)
    except Exception:  # noqa: BLE001 - repr() can fail for a custom class or a huge integer
        return f"<{type(value).__name__}>"


FILTERS: dict[str, Callable[..., Any]] = {
    "clip": truncate_line,
    "counted": format_count,
    "duration": format_duration,
    "fine_duration": _format_precise_duration,
    "moment": _format_timestamp,
    "number": lambda number: f"{int(number):,}",
    "printable": lambda text: "\n".join(map(_escape_controls, text.split("\n"))),
    "value": _safe_repr,
    "zoned": format_zoned_time,
}
"""Maps the filter names used in the templates to their functions."""
