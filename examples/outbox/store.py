"""The state machine to which the outbox in `models.py` sends its rows."""

from dataclasses import dataclass, field

from raft.state import StateMachine, command, query


@dataclass
class Store(StateMachine):
    """The stock, the orders, and the keys of the latest rows of the outbox."""

    stock: dict[str, int] = field(default_factory=lambda: {"tea": 10})
    orders: list[str] = field(default_factory=list)
    bought: list[str] = field(default_factory=list)

    @command
    def buy(self, item: str) -> None:
        """Sell one item, or raise `ValueError`."""
        if not self.stock.get(item):
            raise ValueError(f"{item} is sold out")
        self.stock[item] -= 1
        self.orders.append(item)

    @command
    def buy_once(self, key: str, item: str) -> None:
        """Like `buy`, but skip a row that the job sends again because it died before deleting it.

        An `operation_id` would not do: it expires, and a deployment can change the bytes that it
        belongs to.
        """
        if key not in self.bought:
            self.buy(item)
            self.bought = [*self.bought[-1000:], key]

    @query
    def sold(self) -> int:
        """Return the number of orders."""
        return len(self.orders)
