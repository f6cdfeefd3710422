"""One state machine of each kind that stores a visitor's value under a key, for `raft serve`."""

import json
from dataclasses import dataclass, field
from typing import Any

from raft.state import StateMachine, command, query
from raftsqlite import SQLiteFSM


class HandWritten:
    """A command is a key, a space and JSON. Without a key, the document is only returned."""

    def __init__(self):
        self.documents = {}

    def apply(self, log):
        key, _, text = log.data.decode().partition(" ")
        document = json.loads(text)
        if key:
            self.documents[key] = document
        return document

    def query(self, question):
        return self.documents[question.decode()]

    def snapshot(self):
        return json.dumps(self.documents).encode()

    def restore(self, reader):
        self.documents = json.load(reader)


@dataclass
class Documents(StateMachine):
    documents: dict[str, Any] = field(default_factory=dict)

    @command
    def put(self, key: str, value: Any) -> Any:
        self.documents[key] = value
        return value

    @query
    def get(self, key: str) -> Any:
        return self.documents[key]


def _insert(db, data):
    key, _, text = data.decode().partition(" ")
    document = json.loads(text)
    db["documents"].insert({"key": key, "value": [document]}, pk="key")
    return document


def tables(folder):
    return SQLiteFSM(folder, _insert)
