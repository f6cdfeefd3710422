"""The application of `bench_startup`. It imports little, because its start is measured."""

from dataclasses import dataclass, field

from raft import FSM
from raft.state import StateMachine, command, query


@dataclass
class Stock(StateMachine):
    """The number of each item."""

    items: dict[str, int] = field(default_factory=dict)

    @command
    def add(self, item: str, count: int) -> int:
        self.items[item] = self.items.get(item, 0) + count
        return self.items[item]

    @query
    def total(self) -> int:
        return sum(self.items.values())


def with_shared() -> FSM:
    """Return the stock together with the shared primitives."""
    from raft.shared import SharedMachine

    return SharedMachine(Stock())
