"""Turns the texts of `Raft.explain` into findings, each with its servers and its steps.

Servers of all versions exchange their problems as plain text. Such a text states the problem
first, and then has one sentence for each step, which begins with a verb or a condition.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

from raft.compat.texts import FINDING_SEPARATOR, FORECAST, RELAYED_FINDING
from raft.types import ServerID, one_line

_FIRST_WORDS_OF_STEPS = (
    "Add|Ask|Check|Compare|Correct|Deploy|Find|Finish|Fix|For|Give|Hash|If|Install|Issue|Keep|Look|Make"
    "|Nothing listens|Pause|Raise|Remove|Renew|Restart|Run|Start|Stop|Then|To|Unless|Upgrade|Use"
    "|Wrap|Write"
)
_OUTSIDE_EXCEPTION = r"""(?![^(]*["']\))"""  # whose text may have sentences of its own
_BEFORE_STEP = re.compile(rf"(?<=\.) {_OUTSIDE_EXCEPTION}(?=(?:{_FIRST_WORDS_OF_STEPS}) (?!not\b))")
_ABOUT_REPORTER = re.compile(r"\bthis (server|host|node|process)\b", re.IGNORECASE)
# The figures in which the servers' reports of one problem differ.
_VARYING = re.compile(r"\b[\d.]+ (ms|s|min|h)\b|(state at|with) entry \d+")


class Finding(NamedTuple):
    """One problem or forecast, however many servers report it."""

    summary: str
    steps: list[str]
    servers: list[ServerID]  # those that it concerns; empty if it is the cluster as a whole
    is_forecast: bool

    def heading(self) -> str:
        """Return the summary, after the servers unless it names them itself."""
        if _named_in(self.summary, self.servers) == self.servers:
            return self.summary
        return f"{', '.join(self.servers)}: {self.summary}"


def merge_findings(
    reports: Iterable[tuple[ServerID, str]], members: Collection[ServerID]
) -> list[Finding]:
    """Return the findings in some texts, each of which follows the server that has reported it."""
    merged: dict[str, Finding] = {}
    for reporter, report in reports:
        relayed = RELAYED_FINDING.fullmatch(report)
        if relayed := relayed if relayed and relayed[1] in members else None:
            reporter = relayed[1]
        for text in relayed[2].split(FINDING_SEPARATOR) if relayed else [report]:
            summary, *steps = _BEFORE_STEP.split(one_line(text))
            is_forecast = text.startswith(FORECAST)
            is_own = relayed or is_forecast or _ABOUT_REPORTER.search(summary)
            servers = [] if is_own else _named_in(summary, members)
            found = merged.setdefault(
                _VARYING.sub("", summary), Finding(summary, [], [], is_forecast)
            )
            found.steps.extend(each for each in steps if each not in found.steps)
            found.servers[:] = sorted({*found.servers, *(servers or [reporter])} - {""})
    return list(merged.values())


def _named_in(text: str, servers: Iterable[ServerID]) -> list[ServerID]:
    return [i for i in servers if re.search(rf"(?<!\S){re.escape(i)}[.,:;]?(?!\S)", text)]
