"""The node of one host, for `raft serve`."""

import json
import os
from collections import Counter
from pathlib import Path
from typing import BinaryIO

from raft import Log, Raft
from raft.folder import open_node
from raft.shared import SharedMachine
from raft.transport import TCPTransport


class Ledger:
    """Counts how often each command was applied."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()

    def apply(self, log: Log) -> None:
        self._counts[log.data.decode()] += 1

    def query(self, prefix: bytes) -> dict[str, int]:
        return {key: n for key, n in self._counts.items() if key.startswith(prefix.decode())}

    def snapshot(self) -> bytes:
        return json.dumps(self._counts).encode()

    def restore(self, reader: BinaryIO) -> None:
        self._counts = Counter(json.load(reader))


def make_node() -> Raft:
    name = os.environ["HOST"]
    members = dict(each.split("=") for each in os.environ["MEMBERS"].split(","))
    secret = Path(os.environ["SECRET_FILE"]).read_bytes()
    transport = TCPTransport(members[name], members[name], secret=secret, bind_timeout=30)
    return open_node(name, SharedMachine(Ledger()), name, members, transport=transport)
