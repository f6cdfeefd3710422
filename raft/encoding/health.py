"""The status that a server sends to the leader, and the health report that tools request.

Both records are for operators. The cluster may use them only to break a tie. Their fields have
names. A reader ignores unknown ones.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypedDict

from raft.status.findings import Finding
from raft.types import ServerID, sendable_text

MAX_LAG_ENTRIES = 1000
"""A peer or the state machine is reported as lagging if it is more entries behind than this."""

MAX_CLOCK_SKEW = 5.0
"""Clocks are reported if they differ by more seconds than this."""

_MAX_STATUS_BYTES = 16 * 1024  # a peer refuses a response of four times that size


class Health(TypedDict, total=False):
    """The answer to the request `health`. Only a leader knows all of it."""

    obstacle: str  # why the cluster takes no writes, or ""
    failure_tolerance: int  # how many more servers may fail, whichever they are
    silent: list[ServerID]
    successors: list[ServerID]  # the voters that could take over as the leader
    diverged: list[ServerID]
    slow: list[ServerID]  # the hosts that are much slower than the others
    fsm_version: int  # of the application's state machine, as this server's state uses it
    findings: list[dict[str, Any]]
    leader_findings: list[dict[str, Any]]  # from its heartbeats, in case it cannot be asked
    servers: dict[ServerID, dict[str, Any]]  # "version", "uptime", "clock_offset" and "is_ready"


class HostDelays(NamedTuple):
    """The seconds that a server has lately waited for its host, on average."""

    processor: float = 0.0  # until a thread that is due runs
    disk: float = 0.0  # for a write


class ServerStatus(NamedTuple):
    """The field `status` of a heartbeat and of its response. It travels as a JSON object."""

    version: str  # of the library
    is_ready: bool
    findings: Sequence[Finding]
    # The voters that accept no new connection from this server. Each has the sender's uptime at
    # the earlier of the last two attempts, and the error.
    failed_links: Mapping[ServerID, tuple[float, str]]
    uptime: float = 0.0  # seconds
    unapplied: int = 0  # committed entries
    clock: float = 0.0  # seconds since 1970
    delays: HostDelays | None = None  # unknown while the process is busy

    def encode(self) -> bytes:
        """Return all but the fields that `add_times` adds. Findings that do not fit are cut."""
        findings = [each.sanitized().to_fields() for each in self.findings]
        fields = self._asdict() | {"findings": findings}
        del fields["uptime"], fields["unapplied"], fields["clock"]
        while len(text := json.dumps(fields)) > _MAX_STATUS_BYTES:
            if not findings:
                return b""
            findings.pop()
        return text.encode()

    @staticmethod
    def add_times(encoded: bytes, uptime: float, clock: float, unapplied: int = 0) -> bytes:
        """Complete the result of `encode`. This is cheap enough for every heartbeat."""
        fields = uptime, clock, unapplied, encoded[1:]
        return b'{"uptime": %.3f, "clock": %.3f, "unapplied": %d, %b' % fields

    @classmethod
    def decode(cls, data: bytes) -> ServerStatus | None:
        """Parse untrusted data. Return None if it is invalid or empty."""
        try:
            fields = json.loads(data[: 2 * _MAX_STATUS_BYTES])
            links = fields["failed_links"].items()
            delays = fields.get("delays")
            return cls(
                sendable_text(fields["version"]),
                bool(fields["is_ready"]),
                [Finding.from_fields(each).sanitized() for each in fields["findings"]],
                {peer: (_seconds(at), sendable_text(error)) for peer, (at, error, *_) in links},
                _seconds(fields["uptime"]),
                _count(fields["unapplied"]),
                _seconds(fields["clock"]),
                HostDelays(*map(_seconds, delays[:2])) if delays else None,
            )
        except ValueError, TypeError, LookupError, AttributeError, RecursionError:
            return None


def _count(value: int) -> int:
    if not 0 <= value < 2**64:
        raise ValueError("a count is out of range")
    return int(value)


def _seconds(value: float) -> float:
    if not abs(value) < 1e12:
        raise ValueError("a time is out of range")
    return float(value)
