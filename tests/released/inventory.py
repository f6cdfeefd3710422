"""A dataclass with each type of `raft.state 1`. A set stores a copy, which its check then runs."""

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from raft.state import StateMachine, command, query


class Status(Enum):
    OPEN = 1
    PAID = 2


@dataclass(frozen=True)
class Price:
    amount: Decimal


@dataclass
class Item:
    value: Any
    at: datetime
    status: Status = Status.OPEN
    price: Price = Price(Decimal("1.10"))


VALUES = [
    [None, True, "tea \u00e9 \ud800", 1.5, 7, 2**63, float("inf"), b"tea", UUID(int=7)],
    [date(2030, 1, 1), time(12, 30), timedelta(1, 2, 3)],
    datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=2), "fixed")),
    datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    [deque([1, 2], 3), {(1, 2): "pair"}, Counter("tee"), OrderedDict(b=1, a=2)],
    [Status.PAID, Price(Decimal("2.50"))],
]


@dataclass
class Inventory(StateMachine):
    items: list[Item] = field(default_factory=list)
    latest: Item | None = None  # also in `items`, so a snapshot has a reference
    labels: list[str] = field(default_factory=list)  # long enough to continue in another line

    @command
    def add(self, value: Any) -> Item:
        self.latest = Item(value, self.now)
        self.items.append(self.latest)
        self.labels += [f"label {i}" for i in range(4000)]
        return self.latest

    @query
    def describe(self) -> list[Any]:
        return [[ascii(i) for i in self.items], self.latest is self.items[-1], len(self.labels)]
