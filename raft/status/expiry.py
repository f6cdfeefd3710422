"""Announces the end of a certificate or revocation list, in the log and as a finding."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from enum import StrEnum
from typing import NamedTuple

from raft.logs import get_logger
from raft.status.findings import Finding, Kind

_log = get_logger("raft.transport.tls")  # users may filter these warnings by that name

DAY = 86400.0  # seconds
_WARNING_PERIOD = 14 * DAY


class Part(StrEnum):
    """The parts of a TLS identity that expire. Clients send these values to their node."""

    CERTIFICATE = "certificate"
    INTERMEDIATE = "intermediate certificate"
    AUTHORITY = "certificate authority"
    REVOCATIONS = "list of revoked certificates"


_SERVER_STEPS = {
    Part.CERTIFICATE: "Issue another one, copy it here, and reload or restart this service"
    " (`raft help life of a certificate`).",
    Part.INTERMEDIATE: "Get a new chain from your CA, copy it here, and reload this service.",
    Part.AUTHORITY: "Replace it on all servers and clients, because new certificates from it do not"
    " help (`raft help replacing the certificate authority`).",
    Part.REVOCATIONS: "Without a valid one it accepts no other server. Renew it, copy it to all"
    " servers, and reload or restart one after the other (`raft help life of a certificate`).",
}
_CLIENT_STEP = (
    "Renew it, and copy the new files to that client (`raft help life of a certificate`)."
)


class Expiry(NamedTuple):
    """The time from which new TLS connections fail, and the part that causes it."""

    at: float  # Unix time
    part: Part
    client: str = ""  # the id of the TCP client that has the part; empty for this process's own


def expiry_findings(expiries: Iterable[Expiry], now: float) -> Iterator[Finding]:
    """Yield a finding for each part that has expired, or does so within two weeks."""
    # All connections of one client, or a server's transport and endpoint, share a finding.
    earliest = {(each.client, each.part): each.at for each in sorted(expiries, reverse=True)}
    for (client, part), at in sorted(earliest.items()):
        if at - now < _WARNING_PERIOD:
            owner = f"the TCP client {client}" if client else "this server"
            end = _describe_end(at, now)
            step = _CLIENT_STEP if client else _SERVER_STEPS[part]
            yield Finding(Kind.CERTIFICATE, f"The {part} of {owner} {end}.", [step])


def _describe_end(at: float, now: float) -> str:
    if at <= now:
        return "has expired"
    if at - now < 2 * DAY:
        # The leader keeps a server's last report after the expiry has cut that server off.
        return f"expires at {datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M} UTC"
    return f"expires in {(at - now) / DAY:.0f} days"


def name_expired(expiries: Iterable[Expiry], now: float) -> str:
    """Return a sentence to append to an error, as OpenSSL does not say which part has expired."""
    first = min(expiries, default=None)
    if first is None or first.at > now:
        return ""
    return f". The {first.part} of this process has expired: see `raft help life of a certificate`"


class ExpiryLog:
    """Logs each near expiry once a day, and once it has passed. Racing threads may repeat one."""

    def __init__(self) -> None:
        self._logged: set[tuple[Expiry, str]] = set()
        self._cleared_at = 0.0

    def warn(self, expiries: Iterable[Expiry], now: float, address: str) -> None:
        """Log the parts that have expired, or do so within two weeks."""
        if now - self._cleared_at >= DAY:
            self._logged, self._cleared_at = set(), now
        for each in expiries:
            status = "expires soon" if each.at > now else "has expired"
            if each.at - now < _WARNING_PERIOD and (each, status) not in self._logged:
                self._logged.add((each, status))
                _log.warning(
                    "%s %s, replace it address=%s days_left=%.1f%s",
                    each.part,
                    status,
                    address,
                    (each.at - now) / DAY,
                    f" client={each.client}" if each.client else "",
                )
