"""A node's record of the dataclass that it has run, by which it notices edits and new migrations.

Snapshots cannot show that a migration is new, because a restored backup lacks migrations too.
"""

from __future__ import annotations

import ast
import json
import sys
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from raft.engine.state import read_value
from raft.errors import InvalidConfigError
from raft.interfaces import StableStore
from raft.util.machine_status import WithStatus

_KEY = b"MachineCode"
_KEPT_RELEASES = 8
_LIBRARY_FOLDERS = ("site-packages", "dist-packages")


class CodeRecord(NamedTuple):
    """The stored record. Its defaults stand for a node of 0.5.0, which kept none."""

    source: int = 0  # hashes of the last code, and of its fields
    types: int = 0
    migrations: Mapping[str, list[str]] = {}  # by release, ending with the last

    @classmethod
    def load(cls, stable: StableStore, release_record: bytes) -> CodeRecord:
        """Read the record. `release_record` is that of `RELEASE_KEY`, which 0.5.0 writes too."""
        last_release = release_record.decode().partition(" ")[0]
        record = cls(*read_value(stable, _KEY, json.loads, [])[: len(cls._fields)])
        if last_release in record.migrations:
            return record
        return cls(migrations={**record.migrations, last_release: []})

    def save(self, stable: StableStore) -> None:
        """Store the record durably."""
        stable.set(_KEY, json.dumps(self).encode())

    def after(self, machine: WithStatus, release: str) -> CodeRecord:
        """Return the record once `machine` has started under the name `release`."""
        code = machine._raft_describe_code()
        others = [each for each in self.migrations.items() if each[0] != release]
        migrations = dict([*others, (release, code.migrations)][-_KEPT_RELEASES:])
        kind: type = type(machine)
        return CodeRecord(_hash_code(kind), zlib.crc32(code.types), migrations)

    def new_migrations(self, machine: WithStatus, release: str) -> list[str]:
        """Return the migrations that `release` did not have here, or without one the last code."""
        own = machine._raft_describe_code().migrations
        *_, last = self.migrations.values()
        known = self.migrations.get(release, own) if release else last
        return [name for name in own if name not in known]

    def check_migrations(self, machine: WithStatus, release: str) -> None:
        """Refuse a migration that each server would run at another entry, or not at all."""
        if new := self.new_migrations(machine, release):
            advice = (
                f"this server has run release {release} without it. Deploy it under a new name"
                if release
                else "this cluster uses no releases. First run the earlier code under a name on all"
                " servers, and then deploy this code under another"
            )
            raise InvalidConfigError(
                f"the migration {new[0]} needs a new RAFT_RELEASE (or Config.release), because"
                f" {advice}. Nothing was changed"
            )


@cache
def _hash_code(kind: type) -> int:
    """Hash the version of Python, a class's module, and the modules of its project that it imports.

    Only the files are read, so the result does not depend on what else this process has imported.
    """
    checksum, module = sys.version_info.minor, sys.modules.get(kind.__module__)
    if not (file := getattr(module, "__file__", None)):
        return checksum
    package = [name for name in (getattr(module, "__package__", "") or "").split(".") if name]
    paths = [Path(file).absolute()]  # grows during the loop
    root = paths[0].parents[len(package)]
    for path in paths:
        with suppress(OSError, SyntaxError, ValueError, RecursionError):
            tree = ast.parse(path.read_bytes())
            checksum = zlib.crc32(ast.dump(tree).encode(), checksum)
            for parts in _imported_names(tree, path.parent.relative_to(root).parts):
                is_library = root.name in _LIBRARY_FOLDERS and parts[:1] != package[:1]
                if parts and parts[0] not in ("raft", "raftsqlite") and not is_library:
                    base = root.joinpath(*parts)
                    files = base.with_suffix(".py"), base / "__init__.py"
                    paths += [each for each in files if each not in paths and each.is_file()]
    return checksum


def _imported_names(tree: ast.AST, package: tuple[str, ...]) -> Iterator[list[str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (each.name.split(".") for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = [*package[: len(package) + 1 - node.level]] if node.level else []
            base += node.module.split(".") if node.module else []
            yield base
            yield from ([*base, each.name] for each in node.names)
