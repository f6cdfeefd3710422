"""docs/dataclasses.md: a dataclass as the state, and a release that renames and adds fields."""
import socket
import tempfile
from dataclasses import dataclass, field
from datetime import datetime

import raft
from raft.state import StateMachine, command, query


@dataclass
class Order:
    item: str
    at: datetime


@dataclass
class Shop(StateMachine):
    stock: dict[str, int] = field(default_factory=lambda: {"tea": 10})
    orders: list[Order] = field(default_factory=list)

    @command
    def buy(self, item: str) -> Order:
        if not self.stock.get(item):
            raise ValueError(f"{item} is sold out")
        self.stock[item] -= 1
        self.orders.append(Order(item, self.now))
        return self.orders[-1]


@dataclass
class Sale:
    sku: str
    at: datetime
    count: int = 1


@dataclass
class NextShop(StateMachine):
    renamed = {"Order": "Sale", "Sale.item": "sku"}

    stock: dict[str, int] = field(default_factory=dict)
    orders: list[Sale] = field(default_factory=list)

    @query
    def sales(self) -> list[Sale]:
        return self.orders


assert Shop().buy("tea").item == "tea"
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
folder = tempfile.mkdtemp()
with raft.open_node(folder, Shop(), "n1", members, config=raft.Config("n1", release="a")) as node:
    shop = Shop.connect(node, timeout=60)
    orders = [shop.buy("tea"), Shop.buy.decode(node.apply(Shop.buy.encode("tea")).result(60))]
    for item, error in ("rye", ValueError), (3, TypeError):
        try:
            shop.buy(item)
        except error:
            continue
        raise AssertionError(item)
config = raft.Config("n1", release="b")
with raft.open_node(folder, NextShop(), "n1", members, config=config) as node:
    assert NextShop.connect(node, timeout=60).sales() == [Sale("tea", each.at) for each in orders]
