"""The frozen formats and names of `raft.shared` that every node needs.

A node without the shared primitives has no `PartsFSM`, but it may still lead servers that have
them, and it must be able to report which feature it is missing. These bytes appear in stored logs,
so they must never change.
"""

import re

SHARED_NAME = "raft.shared"
"""The name of the shared primitives in error messages and in `stats()["fsm_versions"]`."""

VERSION_ENTRY_DATA = b"\x00raft.shared 1\n\x81gversion"
"""The payload of a version upgrade entry: the version 1 prefix, then `["version"]` in CBOR."""

SIZES_QUERY = b"\x00raft.shared 1\n\x81esizes"
"""The query of `Shared.sizes`, which `raft status` sends without importing `raft.shared`."""

SHARED_COMMAND_PREFIX = b"\0raft.shared "
"""The bytes with which every command of the shared primitives begins, before its version."""

_COMMAND_PREFIX = re.compile(rb"\0raft\.shared (\d{1,9})\n")


def shared_version_of(command: bytes) -> int:
    """Return the version of the shared primitives that a command needs, or 0 for other commands."""
    found = _COMMAND_PREFIX.match(command)
    return int(found[1]) if found else 0


def describe_shared_version(version: int) -> str:
    """Return how an error message names a version of the shared primitives."""
    return SHARED_NAME if version == 1 else f"version {version} of {SHARED_NAME}"
