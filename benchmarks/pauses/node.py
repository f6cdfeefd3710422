"""The state machine of this library's nodes. Imports count toward a restart, so it has few."""

import json

import raft


class Versions:
    """Counts the writes of each key, like the version of a key in etcd. A command is a key."""

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}

    def apply(self, log: raft.Log) -> None:
        key = log.data.decode()
        self._versions[key] = self._versions.get(key, 0) + 1

    def query(self, question: bytes) -> tuple[str, dict[str, int]]:
        """Return the path of the library that runs, and the versions of the keys with a prefix."""
        prefix = question.decode()
        return raft.__file__, {k: v for k, v in self._versions.items() if k.startswith(prefix)}

    def snapshot(self) -> bytes:
        return json.dumps(self._versions).encode()

    def restore(self, reader: raft.SnapshotReader) -> None:
        self._versions = json.loads(reader.read())
