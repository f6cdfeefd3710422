"""Parses and formats durations for operators."""

import re

_DURATION_UNITS = (86400, "days"), (3600, "h"), (60, "min")


def parse_duration(text: str) -> float:
    """Return the seconds in a text such as `2`, `2s` or `500ms`, or raise `ValueError`.

    The caller checks the range, because a number without a unit may be `nan` or `inf`.
    """
    if match := re.fullmatch(r"(.*\d)(m?s)", text):
        return float(match[1]) / (1000 if match[2] == "ms" else 1)
    return float(text)


def format_duration(seconds: float) -> str:
    """Format a duration, rounded to whole seconds, minutes, hours or days."""
    for size, unit in _DURATION_UNITS:
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"
