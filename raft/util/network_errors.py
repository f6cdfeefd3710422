"""Classifies errors of connections to peers, and adds advice to those of the OS and TLS.

The library's own errors already include advice as a second sentence, so none is added to them.
"""

import re

from raft.errors import ConnectionLostError, PeerUnreachableError, RemoteError

SILENCE = (PeerUnreachableError, ConnectionLostError, OSError)
"""The errors of a request that got no answer. Timeouts are among the `OSError`s."""

EXPIRED_ADVICE = (
    "A certificate, an authority or a revocation list has expired. The servers' logs say which one:"
    " replace that (`raft help life of a certificate`)."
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
    ("not yet valid", "Compare the clocks of both machines."),
    (
        "CRL",
        "Renew the list of revoked certificates, copy it to all servers, and restart them one after"
        " the other.",
    ),
    (
        "alert certificate expired",
        "The certificate of the connecting server, or an authority in its chain, has expired. That"
        " server's log says which one: replace it (`raft help life of a certificate`).",
    ),
    ("expired", EXPIRED_ADVICE),
    ("certificate", "Check the certificates of both servers."),
    ("No space left|disk", "Check the disk of that server."),
    (
        "no progress on the connection",
        "Look at its log, because it may still be starting. Check that machine, and the network and"
        " firewalls in between.",
    ),
    (
        "timed out|timeout|in time|No route|unreachable|reset by peer|no answer",
        "Check that machine, and the network and firewalls in between.",
    ),
)


class RemoteStorageError(RemoteError):
    """The peer has refused a request because its disk has failed."""


class RemoteShutdownError(RemoteError):
    """The peer did not handle a request, because it is shutting down."""


class RemoteConflictError(RemoteError):
    """The peer has refused a leader that lacks committed entries."""


def is_unreachable(error: BaseException) -> bool:
    """Return True if a failed request has shown no sign of life from the peer."""
    # A peer that hangs up during the handshake may be running with other credentials.
    has_hung_up = isinstance(error, PeerUnreachableError) and isinstance(
        error.__cause__, ConnectionLostError
    )
    return isinstance(error, SILENCE) and not has_hung_up


def add_advice(error: str) -> str:
    """Return the error message as a sentence, followed by advice if there is any."""
    sentence, steps = advise(error)
    return " ".join([sentence, *steps])


def advise(error: str) -> tuple[str, list[str]]:
    """Return the error message as a sentence, and the steps that may fix its cause."""
    # Drop the list of other possible causes that follows a certificate alert.
    error = re.sub(r"(alert certificate [^)]*\)): .*", r"\1", error)
    has_advice = ". " in error
    found = next((t for pattern, t in _ADVICE if not has_advice and re.search(pattern, error)), "")
    return f"{error.rstrip('.')}.", [found] if found else []
