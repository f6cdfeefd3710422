"""docs/dataclass-reference.md: callers with newer and with older code than the active release."""
import socket
import tempfile
from dataclasses import dataclass, field

import raft
from raft.state import StateMachine, command, migration, query


def old_code():
    @dataclass
    class Order:
        item: str
        price: str

    @dataclass
    class Shop(StateMachine):
        orders: list[Order] = field(default_factory=list)

        @command
        def buy(self, item: str) -> int:
            self.orders.append(Order(item, "3"))
            return len(self.orders)

        @query
        def all(self) -> list[Order]:
            return self.orders

    return Shop


def new_code():
    @dataclass
    class Order:
        item: str
        price: int

    @dataclass
    class Shop(StateMachine):
        orders: list[Order] = field(default_factory=list)

        @command
        def buy(self, item: str, price: int = 300) -> int:
            self.orders.append(Order(item, price))
            return len(self.orders)

        @command
        def clear(self) -> None:
            self.orders.clear()

        @query
        def all(self) -> list[Order]:
            return self.orders

        @migration
        def to_cents(self) -> None:
            for order in self.all():
                order.price = int(order.price) * 100

    return Shop


def raises(kind, function, *arguments):
    try:
        function(*arguments)
    except kind:
        return True
    return False


def start(machine, release):
    config = raft.Config(local_id="n1", release=release)
    return raft.open_node(folder, machine, "n1", {"n1": address}, config=config)


folder, Old, New = tempfile.mkdtemp(), old_code(), new_code()
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"

with start(Old(), "a") as node:
    assert Old.connect(node, timeout=60).buy("tea") == 1
    assert New.connect(node, timeout=60).buy("salt") == 2  # without the new default
    impatient = New.connect(node, timeout=1)
    assert raises(raft.NotAppliedError, impatient.buy, "cake", 450)
    assert raises(raft.NotAppliedError, impatient.clear)

with start(New(), "b") as node:
    assert New.connect(node, timeout=60).buy("cake", 450) == 3
    assert [order.price for order in New.connect(node, timeout=60).all()] == [300, 300, 450]
    assert Old.connect(node, timeout=60).buy("tea") == 4
    assert raises(TypeError, Old.connect(node, timeout=60).all)  # it would misread the prices
