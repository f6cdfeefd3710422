"""Adds advice for operators to the OS and OpenSSL errors from connecting to another server.

The library's own errors already include advice as a second sentence, so none is added to them.
"""

from __future__ import annotations

import re

from raft.compat.texts import NOT_A_VOTER

_UNREACHABLE_PATTERN = (
    "Connection refused|timed out|timeout|in time|No route|unreachable|reset by peer|no answer"
)
_ADVICE = (
    (
        r" (\d+(\.\d+){3}|\[.*\]|localhost):\d+: .*Connection refused",
        "Nothing listens there: start its service.",
    ),
    # If the address is a host name, the peer may resolve it to a different address than this server
    # does, and be listening there.
    ("Connection refused", "Nothing listens there. Run `raft doctor` on that host."),
    (
        "not known|name resolution|No address associated",
        "This host cannot resolve that name: fix DNS, or correct the address.",
    ),
    (
        NOT_A_VOTER,
        "If this server was removed, stop it. To let it rejoin, add it on the leader's host.",
    ),
    ("not yet valid", "Compare the clocks of both machines."),
    (
        "CRL",
        "Renew the list of revoked certificates, copy it to all servers, and restart them one after"
        " the other.",
    ),
    (
        "alert certificate expired",
        "The certificate of this server has expired. Issue a new one, copy it here, and restart"
        " this service.",
    ),
    ("expired", "Issue a new certificate, copy it to its server, and restart that server."),
    ("certificate", "Check the certificates of both servers."),
    ("No space left|disk", "Check the disk of that server."),
    (
        "no progress on the connection",
        "Look at its log, because it may still be starting. Check that machine, and the network and"
        " firewalls in between.",
    ),
    (
        _UNREACHABLE_PATTERN,  # "Connection refused" never gets here, because it matches above
        "Check that machine, and the network and firewalls in between.",
    ),
)


def is_unreachable(error: str) -> bool:
    """Return True if the error message means that the peer did not respond at all."""
    return re.search(_UNREACHABLE_PATTERN, error) is not None


def add_advice(error: str) -> str:
    """Return the error message as a sentence, followed by advice if a pattern matches."""
    # Drop the list of other possible causes that follows a certificate alert.
    error = re.sub(r"(alert certificate [^)]*\)): .*", r"\1", error)
    has_advice = ". " in error
    found = next((t for pattern, t in _ADVICE if not has_advice and re.search(pattern, error)), "")
    return f"{error.rstrip('.')}. {found}".rstrip()
