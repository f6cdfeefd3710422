"""Formats a `ClusterView` for `raft status`, `raft watch` and `raft doctor`."""

import re
import shutil
import sys
from collections.abc import Iterator, Sequence

from raft.service.cluster_view import ClusterView, ServerRow
from raft.status.merged_findings import MergedFinding, list_ids
from raft.types import Peer, one_line
from raft.util.durations import format_duration

_COLUMNS = ("SERVER", "ADDRESS", "ROLE", "VOTE", "LAST CONTACT", "LAG", "RELEASE", "PROBLEM")
_LINK_COLUMNS = ("ROUND TRIP", "ACTIVITY")
# A terminal that is too narrow for the table gets these columns in a second one.
_DETAILS = ("ADDRESS", "RELEASE", *_LINK_COLUMNS)
# A command in backticks counts as one word, so that it can be copied.
_WORD = re.compile(r"(?:`[^`]*`|\S)+")


def _width() -> int:
    """Return the terminal's width. The output to a file or a pipe has no limit."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize


def wrap(text: str) -> str:
    """Break the lines that are too long for the terminal between words, and indent steps."""
    width, lines = _width(), []
    for line in text.split("\n"):
        if len(line) <= width:
            lines.append(line)
            continue
        number = found[0] if (found := re.match(r" +\d+\. ", line)) else ""
        first, *words = _WORD.findall(line.removeprefix(number)) or [""]
        lines.append(number + first)
        for word in words:
            if len(lines[-1]) + len(word) < width:
                lines[-1] += f" {word}"
            else:
                lines.append(" " * len(number) + word)
    return "\n".join(lines)


def align(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the rows of a table, with their cells in columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(map(str.ljust, row, widths, strict=False)).rstrip()


def format_servers(view: ClusterView, *, with_links: bool = False) -> list[str]:
    """Return a header, and a line for each server. A terminal gets many non-voters summed up."""
    names = [*_COLUMNS[:-1], *(_LINK_COLUMNS if with_links else ()), _COLUMNS[-1]]
    shown, others = view.brief_rows() if sys.stdout.isatty() else (view.rows(), "")
    rows = [_cells(row, view.peers.get(row.id)) for row in shown]

    def table(columns: list[str]) -> list[str]:
        return list(align([columns, *([row[name] for name in columns] for row in rows)]))

    if max(map(len, lines := table(names))) > _width():
        details = [name for name in names if name in _DETAILS]
        lines = [*table([i for i in names if i not in details]), "", *table([names[0], *details])]
    return [*lines, others] if others else lines


def format_versions(view: ClusterView) -> Iterator[str]:
    """Yield a line with the library's version on each server, and one with their uptimes."""
    (rows, _), by_version = view.brief_rows(), dict[str, list[str]]()
    for row in dict.fromkeys([*rows, *view.rows()]):
        by_version.setdefault(row.version or "unknown", []).append(row.id)
    if uptimes := [f"{i.id} {format_duration(i.uptime)}" for i in rows if i.uptime is not None]:
        yield "library: " + "; ".join(f"{i} on {list_ids(ids)}" for i, ids in by_version.items())
        yield f"uptime: {', '.join(uptimes)}"


def _cells(row: ServerRow, peer: Peer | None) -> dict[str, str]:
    contact = None
    if (seconds := row.last_contact) is not None:
        contact = f"{seconds:.1f} s" if seconds < 10 else format_duration(seconds)
    vote = "yes" if row.has_vote else "no"
    cells = row.id, row.address, row.role, vote, contact, row.total_lag, row.release, row.problem
    link = (
        (f"{peer.round_trip * 1000:.1f} ms", peer.activity)
        if peer and peer.round_trip
        else ("", "")
    )
    texts = ["unknown" if each is None else one_line(str(each)) or "-" for each in cells + link]
    return dict(zip(_COLUMNS + _LINK_COLUMNS, texts, strict=True))


def format_findings(findings: Sequence[MergedFinding]) -> Iterator[str]:
    """Yield a paragraph for each finding, with its numbered steps."""
    for finding in findings:
        yield ""
        yield from map(one_line, finding.lines)
        yield from (f"  {number}. {step}" for number, step in enumerate(finding.steps, 1))


def view_as_json(view: ClusterView | None, findings: Sequence[MergedFinding]) -> dict[str, object]:
    """Return the fields that both commands print with `--json`. None means "unknown"."""
    fields = "kind", "servers", "summary", "steps", "is_fault", "is_forecast"
    return {
        "takes_writes": view and view.takes_writes,
        "failure_tolerance": view and view.failure_tolerance,
        "findings": [{name: getattr(each, name) for name in fields} for each in findings],
    }
