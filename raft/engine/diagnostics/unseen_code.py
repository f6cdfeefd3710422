"""Tells the operator which code the derived name of the release does not cover."""

from collections.abc import Iterator

from raft.engine.releases.code_name import CodeName
from raft.engine.services import Services
from raft.interfaces import WithForwarding
from raft.runtime import THREADS
from raft.status.findings import Finding, Kind

_MAX_LISTED = 3
_WITHOUT_RELEASES = CodeName(
    "",
    frozendict(),
    ("the whole state machine, because this transport cannot carry releases",),
    ("Keep the old rules in `apply` for the commands in the log, or move to a TCPTransport.",),
)


def describe_unseen_code(core: Services) -> Iterator[Finding]:
    """Yield a forecast, because nothing is wrong until somebody edits that code."""
    is_on_disk = core.runtime is THREADS and core.fsm.checks.record.path is not None
    lacks_releases = is_on_disk and not isinstance(core.transport, WithForwarding)
    code = _WITHOUT_RELEASES if lacks_releases else core.code
    if code is None or not code.unseen:
        return
    more = len(code.unseen) - _MAX_LISTED
    listed = "; ".join(code.unseen[:_MAX_LISTED]) + (f"; and {more} more" if more > 0 else "")
    summary = f"Forecast: an edit could change past writes. No release name covers {listed}."
    yield Finding(Kind.FORECAST, summary, list(code.advice), cause="unseen code")
