"""A dataclass that replaces a hand-written counter, and accepts its snapshots and commands."""

from dataclasses import dataclass
from typing import BinaryIO

from raft import Log
from raft.state import StateMachine, command


@dataclass
class Counter(StateMachine):
    """The old counter stored its total, and took each amount, as decimal digits."""

    total: int = 0

    @command
    def add(self, amount: int) -> int:
        """Add to the total, and return it."""
        self.total += amount
        return self.total

    def restore_legacy(self, reader: BinaryIO) -> None:
        """Load a snapshot of the old code."""
        self.total = int(reader.read())

    def apply(self, log: Log) -> object:
        """Translate the commands of old web servers. Override `query` in the same way."""
        if not log.data.startswith(b"@"):  # the library's own commands begin with @
            log = log._replace(data=Counter.add.encode(int(log.data)))
        return super().apply(log)
