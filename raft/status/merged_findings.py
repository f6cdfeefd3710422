"""Merges the findings of several servers for display, so that one cause gives one finding."""

from collections.abc import Sequence
from typing import NamedTuple

from raft.status.findings import Finding, Kind
from raft.types import ServerID, one_line

MAX_LISTED = 10
"""Displays name at most this many servers in a list, and sum up a larger cluster."""

# A finding of these kinds is left out if one of its servers also has one of the listed kinds.
_EXPLAINED_BY: dict[str, tuple[Kind, ...]] = {
    Kind.REFUSING: (Kind.DISK_FAILED, Kind.LOST_WRITES),
    Kind.LAGGING: (Kind.DISK_FAILED, Kind.LOST_DATA),
    Kind.NO_LEADER: (Kind.DISK_FAILED,),
    Kind.BACKLOG: (Kind.STUCK,),
    Kind.CONNECTION: (Kind.NO_DESCRIPTORS,),
    Kind.NOT_READY: (Kind.STUCK, Kind.LAGGING, Kind.DISK_FAILED, Kind.LOST_DATA),
}


class MergedFinding(NamedTuple):
    """One problem or forecast, however many servers report it."""

    kind: str
    servers: list[ServerID]  # empty if it concerns the cluster as a whole
    summary: str
    steps: list[str]
    is_fault: bool
    is_forecast: bool
    lines: list[str]  # the parts of the summary, after the servers unless it names them itself


def merge_findings(findings: Sequence[Finding]) -> list[MergedFinding]:
    """Return one finding for each cause, in the order of their first reports."""
    by_cause: dict[str, list[Finding]] = {}
    for each in findings:
        sent = each.sanitized()  # as a peer's report of the same would read
        by_cause.setdefault(sent.cause or sent.summary, []).append(each)
    merged = [_merge(reports) for reports in by_cause.values()]
    return [each for each in merged if not any(_explains(other, each) for other in merged)]


def list_ids(ids: Sequence[ServerID]) -> str:
    """Join ids with commas, but only count the end of a long list."""
    more = f" and {len(ids) - MAX_LISTED} more" if len(ids) > MAX_LISTED else ""
    return ", ".join(ids[:MAX_LISTED]) + more


def _explains(cause: MergedFinding, effect: MergedFinding) -> bool:
    is_possible = cause.kind in _EXPLAINED_BY.get(effect.kind, ())
    return is_possible and not set(cause.servers).isdisjoint(effect.servers)


def _merge(reports: list[Finding]) -> MergedFinding:
    servers = sorted({server for each in reports for server in each.affected()})
    # Servers that each speak of "this server" say the same, but for their figures.
    shown = [each for each in reports if each is reports[0] or each.servers is not None]
    lines = list(dict.fromkeys(one_line(each.summary) for each in shown))
    summary = " ".join(lines)
    if reports[0].servers is None:
        lines[0] = f"{list_ids(servers)}: {lines[0]}"
    steps = list(dict.fromkeys(one_line(step) for each in reports for step in each.steps))
    # A diagnosis ends with its conclusion.
    last = next((each for each in reversed(reports) if each.kind != Kind.OTHER), reports[0])
    is_forecast = last.kind == Kind.FORECAST
    return MergedFinding(last.kind, servers, summary, steps, last.is_fault, is_forecast, lines)
