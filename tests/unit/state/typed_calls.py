"""`make lint` checks this file. Each wrong call has an ignore comment, which must be needed."""
# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from dataclasses import dataclass, field
from datetime import datetime
from typing import assert_type

from raft import FSM, Raft, RaftClient, Watch
from raft.state import StateMachine, command, query


@dataclass
class Order:
    item: str
    at: datetime


@dataclass
class Shop(StateMachine):
    orders: list[Order] = field(default_factory=list[Order])
    renamed = {"Sale": "Order", "Shop.old": None}  # noqa: RUF012 - as the manual writes it

    @command
    def buy(self, item: str, *, count: int = 1) -> Order:
        self.orders += [Order(item, self.now)] * count
        return self.orders[self.sold() - 1]

    @query
    def sold(self) -> int:
        return len(self.orders)

    @query
    def of(self, item: str) -> list[Order]:
        return [order for order in self.orders if order.item == item]


def right_calls(client: RaftClient, node: Raft) -> FSM:
    assert_type(Shop.connect(client).buy("tea", count=2), Order)
    assert_type(Shop.connect(node, timeout=None, is_consistent=False).sold(), int)
    assert_type(Shop.buy.decode(node.apply(Shop.buy.encode(item="tea")).result()), Order)
    assert_type(Shop(orders=[]).buy("tea").at, datetime)
    return Shop()


def wrong_calls(client: RaftClient) -> str:
    shop = Shop.connect(client)
    shop.buy(3)  # type: ignore[arg-type]
    shop.buy()  # type: ignore[call-arg]
    shop.buy("tea", size=2)  # type: ignore[call-arg]
    shop.sell("tea")  # type: ignore[attr-defined]
    Shop.buy.encode(b"tea")  # type: ignore[arg-type]
    Shop.connect("raft.sock")  # type: ignore[arg-type]
    Shop(items=[])  # type: ignore[call-arg]
    Shop().total = 1  # type: ignore[attr-defined]
    return shop.sold()  # type: ignore[return-value]


async def watches(client: RaftClient) -> None:
    watch = assert_type(Shop.of.watch(client, "tea"), Watch[list[Order]])
    assert_type(watch.get(), list[Order])
    assert_type(watch.wait_for(lambda orders: orders[0].item, timeout=1), list[Order])
    assert_type(await watch.wait_for_async(bool), list[Order])
    for orders in watch:
        assert_type(orders, list[Order])
    async for orders in watch:
        assert_type(orders, list[Order])
    Shop.of.watch(client, 3)  # type: ignore[arg-type]
    Shop.of.watch(client)  # type: ignore[call-arg]
    watch.wait_for(str.isdigit)  # type: ignore[arg-type]
