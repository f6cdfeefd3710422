"""A node's record of the code that it has run, by which it notices new migrations.

Snapshots cannot show that a migration is new, because a restored backup lacks migrations too.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple

from raft.consensus.state import read_value
from raft.errors import InvalidConfigError
from raft.interfaces import StableStore
from raft.status.machine_status import WithStatus

_KEY = b"MachineCode"
_PARTS_KEY = b"CodeParts"  # `CodeName.parts` by release, ending with the last
_KEPT_RELEASES = 8
_NAMED_PARTS = 5  # in a message


class CodeRecord(NamedTuple):
    """The stored record. Its defaults stand for a folder that has none."""

    source: int = 0  # unused, like `types`, but part of the stored format
    types: int = 0
    migrations: Mapping[str, list[str]] = {}  # by release, ending with the last

    @classmethod
    def load(cls, stable: StableStore, release_record: bytes) -> CodeRecord:
        """Read the record. `release_record` is that of `RELEASE_KEY`, which may exist alone."""
        last_release = release_record.decode().partition(" ")[0]
        record = cls(*read_value(stable, _KEY, json.loads, [])[: len(cls._fields)])
        if last_release in record.migrations:
            return record
        return cls(migrations={**record.migrations, last_release: []})

    def save(self, stable: StableStore) -> None:
        stable.set(_KEY, json.dumps(self).encode())

    def after(self, machine: object, release: str) -> CodeRecord:
        """Return the record once `machine` has started under the name `release`."""
        others = [each for each in self.migrations.items() if each[0] != release]
        migrations = dict([*others, (release, _migrations(machine))][-_KEPT_RELEASES:])
        return CodeRecord(migrations=migrations)

    def new_migrations(self, machine: object, release: str) -> list[str]:
        """Return the migrations that `release` did not have here, or without one the last code."""
        own = _migrations(machine)
        *_, last = self.migrations.values()
        known = self.migrations.get(release, own) if release else last
        return [name for name in own if name not in known]

    def check_migrations(self, machine: object, release: str) -> None:
        """Refuse a migration that each server would run at another entry, or not at all."""
        if new := self.new_migrations(machine, release):
            advice = (
                f"this server has run release {release} without it. Deploy it under a new"
                " RAFT_RELEASE (or Config.release)"
                if release
                else "this cluster uses no releases yet. First run the earlier code on all servers,"
                " until `raft status` shows its release, and then deploy this code"
            )
            raise InvalidConfigError(
                f"the migration {new[0]} needs a new release, because {advice}. Nothing was changed"
            )


def load_parts(stable: StableStore) -> dict[str, dict[str, str]]:
    """Return the parts of the derived names that this server has run last."""
    return read_value(stable, _PARTS_KEY, json.loads, {})


def save_parts(stable: StableStore, name: str, parts: Mapping[str, str]) -> None:
    """Store the parts of a derived name durably, so that later code can say what has changed."""
    known = load_parts(stable)
    others = [each for each in known.items() if each[0] != name]
    if known.get(name) != dict(parts):
        kept = [*others, (name, dict(parts))][-_KEPT_RELEASES:]
        stable.set(_PARTS_KEY, json.dumps(dict(kept)).encode())


def describe_changes(stable: StableStore, parts: Mapping[str, str]) -> dict[str, str]:
    """Return, for each release that this server has run, the parts in which `parts` differ."""
    changes = {}
    for name, earlier in load_parts(stable).items():
        labels = sorted(i for i in {*parts, *earlier} if parts.get(i) != earlier.get(i))
        more = f" and {len(labels) - _NAMED_PARTS} more" if len(labels) > _NAMED_PARTS else ""
        changes[name] = ", ".join(labels[:_NAMED_PARTS]) + more
    return changes


def _migrations(machine: object) -> list[str]:
    return machine._raft_describe_code().migrations if isinstance(machine, WithStatus) else []
