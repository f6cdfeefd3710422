"""Sentences that are part of a protocol, because another process recognizes them by their words.

Released servers and clients send and match exactly these texts, so they must never be reworded.
New code should use a field or an error class instead of adding a text here.
"""

from __future__ import annotations

import re

LEADER_IS_KNOWN = "leader {} is known"
"""Why a vote is rejected while the voter has a leader. `raft recover` must not go on then."""

NOT_A_VOTER = "not a voter in the configuration"
"""Why a vote is rejected if the candidate was removed or demoted. `explain` adds advice to it."""

METHOD_NOT_OFFERED = "this endpoint does not offer"
"""Starts the error for an unknown method. Clients then fall back to an older method."""

UNEXPECTED_COMMAND = "unexpected command"
"""How hashicorp/raft rejects an RPC that it does not know, such as a pre-vote."""

VERSION_HELD_BACK = "{name}: version {used:d}, and {wanted} waits for {voters}"
"""A clause of `stats()["versions"]`. The web page of any server reads the leader's."""


def names_a_leader(rejection: str) -> bool:
    """Return True if a vote was rejected because the voter has a leader."""
    return re.fullmatch(LEADER_IS_KNOWN.format(".*"), rejection) is not None


def is_unknown_method(error: BaseException) -> bool:
    """Return True if an endpoint has rejected a request because its release lacks the method."""
    return METHOD_NOT_OFFERED in str(error)


def voters_without(name: str, version: int, versions: str) -> str:
    """Return the voters that hold a version back according to `stats()["versions"]`, or ""."""
    found = re.search(rf"{re.escape(name)}: version \d+, and {version} waits for (.*)", versions)
    return found[1] if found else ""
