"""The same store as a dataclass and as a hand-written machine with JSON, for `--machines`."""

import json
from dataclasses import dataclass, field

from raft import Log, RaftClient, SnapshotReader
from raft.state import StateMachine, command, migration, query


@dataclass
class Item:
    """A value, and the number of the write that has set it."""

    value: str
    revision: int


@dataclass
class Store(StateMachine):
    """The library encodes, dispatches and saves this one."""

    items: dict[str, Item] = field(default_factory=dict)
    writes: int = 0

    @migration
    def count_earlier_writes(self) -> None:
        """A class with a migration checks the arguments of each call, so this one has one."""
        self.writes = max(self.writes, len(self.items))

    @command
    def put(self, key: str, value: str) -> int:
        self.writes += 1
        self.items[key] = Item(value, self.writes)
        return self.writes

    @query
    def get(self, key: str) -> str:
        return self.items[key].value

    @query
    def count(self) -> int:
        return self.writes


class JSONStore:
    """The baseline."""

    def __init__(self) -> None:
        self._items: dict[str, dict[str, object]] = {}
        self._writes = 0

    def apply(self, log: Log) -> int:
        request = json.loads(log.data)
        if request["op"] != "put":
            raise ValueError("unknown command")
        self._writes += 1
        self._items[request["key"]] = {"value": request["value"], "revision": self._writes}
        return self._writes

    def query(self, question: bytes) -> object:
        request = json.loads(question)
        return self._items[request["key"]]["value"] if request["op"] == "get" else self._writes

    def snapshot(self) -> bytes:
        return json.dumps([self._items, self._writes]).encode()

    def restore(self, reader: SnapshotReader) -> None:
        self._items, self._writes = json.load(reader)


@dataclass
class JSONProxy:
    """The caller's side of `JSONStore`."""

    client: RaftClient
    timeout: float

    def put(self, key: str, value: str) -> object:
        request = {"op": "put", "key": key, "value": value}
        return self.client.call(json.dumps(request).encode(), self.timeout)

    def get(self, key: str) -> str:
        return str(self.client.query(json.dumps({"op": "get", "key": key}).encode(), self.timeout))

    def count(self) -> object:
        return self.client.query(b'{"op": "count"}', self.timeout)
