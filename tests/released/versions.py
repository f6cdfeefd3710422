"""Stored data that uses versions: of a `VersionedFSM`, and version 2 of the shared parts."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import cbor2

import raft
from raft.backup import restore_backup, save_backup
from raft.shared import Shared
from tests.released.nodes import differences, leading, running, unpack
from tests.released.shop import TIMEOUT, wait_until

# Up to 0.9.0, the entry that raises a version is a command if the shared parts are in use.
KINDS = {"plain": {"by": "open_node"}, "shared": {"by": "open_node", "shared": True}}
_TOKEN_STEP = 2**59  # far ahead of any clock, so that only `above` explains such tokens


class Tally(raft.VersionedFSM):
    """Counts commands by the version that was in use when each was applied."""

    def __init__(self, version: int) -> None:
        self.version, self.in_use, self.counts = version, 0, [0, 0, 0]

    def use_version(self, version: int) -> None:
        self.in_use = version

    def apply(self, _: raft.Log) -> None:
        self.counts[self.in_use] += 1

    def snapshot(self) -> bytes:
        return json.dumps(self.counts).encode()

    def restore(self, reader: BinaryIO) -> None:
        self.counts = json.loads(reader.read())


def record(folder: Path, how: dict[str, Any]) -> None:
    """Deploy versions 0, 1 and 2, with a snapshot and a backup at version 1."""
    for version in range(3):
        machine = Tally(version)
        with running(folder / "n1", how, machine) as node:
            leading([node])
            wait_until(lambda m=machine: m.in_use == m.version, f"version {version}")
            for _ in range(version + 1):
                node.apply(b"").result(TIMEOUT)
            if how.get("shared") and version:
                # The leader writes this after a restore, if tokens were ahead of its clock.
                above = cbor2.dumps(["above", version * _TOKEN_STEP])
                node.call(b"\0raft.shared 2\n" + above, TIMEOUT)
            if version == 1:
                save_backup(node, folder / "backup.raft")


def reopen(folder: Path, how: dict[str, Any]) -> dict[str, Any]:
    """Return the state in a folder that `record` made, and the state in its backup."""
    found = {}
    for name, version in (("n1", 2), ("restored", 1)):
        machine = Tally(version)
        with running(folder / name, how, machine) as node:
            leading([node])
            if name == "restored":
                restore_backup(node, folder / "backup.raft", TIMEOUT)
            found[name] = {"counts": machine.counts, "version": machine.in_use}
            if how.get("shared"):
                with Shared(node, timeout=TIMEOUT).lock("any") as lock:
                    found[name]["token steps"] = lock.token // _TOKEN_STEP
    return found


def check_versions(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "versions.tar.xz", Path(temp))
        for kind, how in KINDS.items():
            yield from differences(promised[kind]["read"], reopen(stored / kind, how), kind)
