"""Tells the operator which code the derived name of the release does not cover."""

from collections.abc import Iterator

from raft.engine.lifecycle.code_name import CodeName
from raft.status.findings import Finding, Kind

_MAX_LISTED = 3


def describe_unseen_code(code: CodeName | None) -> Iterator[Finding]:
    """Yield a forecast, because nothing is wrong until somebody edits that code."""
    if code is None or not code.unseen:
        return
    more = len(code.unseen) - _MAX_LISTED
    listed = "; ".join(code.unseen[:_MAX_LISTED]) + (f"; and {more} more" if more > 0 else "")
    summary = f"Forecast: an edit could change past writes. No release name covers {listed}."
    yield Finding(Kind.FORECAST, summary, list(code.advice), cause="unseen code")
