"""What `raft.shared.make_node` reads from environment variables. Empty ones count as not set."""

from __future__ import annotations

import os
from pathlib import Path

from raft.errors import InvalidConfigError
from raft.files import warn_of_readers
from raft.types import ServerAddress, ServerID


def read_members(listed: str, own: ServerID) -> dict[ServerID, ServerAddress]:
    """Return the servers of `n1=10.0.0.1:7000,n2=10.0.0.2:7000`, among which is `own`."""
    members: dict[ServerID, ServerAddress] = {}
    for each in _split(listed):
        name, _, address = map(str.strip, each.partition("="))
        if name in members:
            raise InvalidConfigError(
                f"MEMBERS has {name} twice, at {members[name]} and at {address}: give each server"
                " a name of its own, and list it once"
            )
        members[name] = address
    if own not in members or not all(members.values()):
        raise InvalidConfigError(
            f"MEMBERS is {listed!r}: give NAME=HOST:PORT,NAME=HOST:PORT, and HOST, {own!r}, in it"
        )
    return members


def read_secrets(listed: str) -> list[bytes]:
    """Return what files hold whose names have commas between them, the one to dial with first.

    Lines of one file cannot stand for several secrets: a long or a binary one has line ends.
    """
    secrets = []
    for path in [listed] if os.path.exists(listed) else _split(listed):
        secrets.append(Path(path).read_bytes())
        warn_of_readers(path, "secret")
    return secrets


def _split(listed: str) -> list[str]:
    return [each.strip() for each in listed.split(",") if each.strip()]
