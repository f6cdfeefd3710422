"""Formats durations for operators."""

from __future__ import annotations

_DURATION_UNITS = (86400, "days"), (3600, "h"), (60, "min")


def format_duration(seconds: float) -> str:
    """Format a duration, rounded to whole seconds, minutes, hours or days."""
    for size, unit in _DURATION_UNITS:
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"
