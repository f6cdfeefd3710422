"""Reads the sentences in which versions up to 0.5.0 report their problems.

No other module may search a finding's wording. Such a text states the problem first, and then has
one sentence for each step, which begins with a verb or a condition.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace

from raft.compat.texts import (
    BACKUP_OVERDUE,
    BARE_QUORUM,
    DEPLOYING,
    FINDING_SEPARATOR,
    FORECAST,
    MIGRATION_FAILURE,
    SNAPSHOT_FAILED,
    STANDS_BY,
)
from raft.status.findings import Finding, Kind
from raft.types import ServerID

_FIRST_WORDS_OF_STEPS = (
    "Add|Ask|Check|Compare|Correct|Deploy|Find|Finish|Fix|For|Give|Hash|If|Install|Issue|Keep|Look|Make"
    "|Nothing listens there:|Pause|Raise|Remove|Renew|Restart|Run|Start|Stop|Then|To|Unless|Upgrade"
    "|Use|Wrap|Write"
)
_OUTSIDE_EXCEPTION = r"""(?![^(]*["']\))"""  # whose text may have sentences of its own
_BEFORE_STEP = re.compile(rf"(?<=\.) {_OUTSIDE_EXCEPTION}(?=(?:{_FIRST_WORDS_OF_STEPS}) (?!not\b))")
_ABOUT_REPORTER = re.compile(r"\bthis (server|host|node|process)\b", re.IGNORECASE)
# The figures in which the servers' reports of one problem differ.
_VARYING = re.compile(r"\b[\d.]+ (ms|s|min|h)\b|(state at|with) entry \d+")
_RELAYED = re.compile(r"(.+?) (?:says|said last): (.*)")
_SILENCE = (
    "Connection refused|timed out|timeout|in time|No route|unreachable|reset by peer|no answer"
    "|not known|name resolution|connection lost|no progress|failed to connect"
)
_KINDS_BY_START = {
    FORECAST: Kind.FORECAST,
    DEPLOYING: Kind.DEPLOYMENT,
    BARE_QUORUM: Kind.NO_SPARE,
    BACKUP_OVERDUE: Kind.BACKUP_OVERDUE,
    MIGRATION_FAILURE: Kind.MIGRATION_FAILED,
    SNAPSHOT_FAILED: Kind.SNAPSHOT_FAILED,
}


def parse_report(reporter: ServerID, text: str, members: Collection[ServerID]) -> list[Finding]:
    """Return the findings in a forecast, or in an item of `Raft.explain`."""
    relayed = _RELAYED.fullmatch(text)
    if relayed and relayed[1] in members:
        return [replace(i, text=text, reporter=relayed[1]) for i in parse_troubles(relayed[2])]
    return [_parse(text, members).reported_by(reporter)]


def parse_troubles(troubles: str) -> list[Finding]:
    """Return the findings in `RPCHeader.troubles`."""
    return [_parse(text, ()) for text in troubles.split(FINDING_SEPARATOR) if text]


def reports_failed_snapshot(troubles: str) -> bool:
    """Return True if `RPCHeader.troubles` says that its sender's last snapshot has failed."""
    return SNAPSHOT_FAILED in troubles


def reports_silence(error: str) -> bool:
    """Return True if `Peer.last_error` says that the peer did not respond at all."""
    return re.search(_SILENCE, error) is not None


def _parse(text: str, members: Collection[ServerID]) -> Finding:
    summary, *steps = _BEFORE_STEP.split(text)
    kinds = (kind for start, kind in _KINDS_BY_START.items() if text.startswith(start))
    kind = next(kinds, Kind.STANDBY if STANDS_BY in summary else Kind.OTHER)
    servers: list[ServerID] | None = None
    if kind in (Kind.NO_SPARE, Kind.BACKUP_OVERDUE, Kind.MIGRATION_FAILED):
        servers = []
    elif kind != Kind.FORECAST and not _ABOUT_REPORTER.search(summary):
        servers = [each for each in members if _is_named(each, summary)] or None
    return Finding(kind, summary, steps, servers, cause=_VARYING.sub("", summary))


def _is_named(server_id: ServerID, text: str) -> bool:
    return re.search(rf"(?<!\S){re.escape(server_id)}[.,:;]?(?!\S)", text) is not None
