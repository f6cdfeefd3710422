"""Formats a `ClusterView` for `raft status` and `raft doctor`, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raft.service.cluster_view import ClusterView, ServerRow
from raft.service.findings import Finding
from raft.types import one_line
from raft.util.durations import format_duration

_COLUMNS = ("SERVER", "ADDRESS", "ROLE", "VOTE", "LAST CONTACT", "LAG", "RELEASE", "PROBLEM")


def align(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the rows of a table, with their cells in columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(map(str.ljust, row, widths)).rstrip()


def format_servers(view: ClusterView) -> Iterator[str]:
    """Yield a header, and a line for each server."""
    return align([_COLUMNS, *map(_cells, view.rows())])


def _cells(row: ServerRow) -> list[str]:
    contact = None
    if (seconds := row.last_contact) is not None:
        contact = f"{seconds:.1f} s" if seconds < 10 else format_duration(seconds)
    vote = "yes" if row.has_vote else "no"
    cells = row.id, row.address, row.role, vote, contact, row.lag, row.release, row.problem
    return ["unknown" if each is None else one_line(str(each)) or "-" for each in cells]


def format_findings(findings: Sequence[Finding]) -> Iterator[str]:
    """Yield a paragraph for each finding, with its numbered steps."""
    for finding in findings:
        yield ""
        yield one_line(finding.heading())
        yield from (f"  {number}. {step}" for number, step in enumerate(finding.steps, 1))


def view_as_json(view: ClusterView | None, findings: Sequence[Finding]) -> dict[str, object]:
    """Return the fields that both commands print with `--json`. None means "unknown"."""
    return {
        "takes_writes": view and view.takes_writes,
        "failure_tolerance": view and view.failure_tolerance,
        "findings": [each._asdict() for each in findings],
    }
