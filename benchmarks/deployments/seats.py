"""State machines like the tutorial's, whose results depend on the release that applies them."""

import json
import os
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal

from raft import Log, SnapshotReader
from raft.shared import SharedMachine
from raft.state import StateMachine, command, migration, query

ADD_MEGABYTE = b"add a megabyte"
DATACLASS_STATES = "dataclass", "orders", "migrations"


class Seats:
    """The holder of each seat. Its snapshot is one JSON document."""

    def __init__(self) -> None:
        self.holds: dict[str, object] = {}

    def apply(self, log: Log) -> object:
        """Reserve a seat if it is free, and return its holder."""
        if log.data == ADD_MEGABYTE:
            if os.environ.get("STATE") == "records":  # of 50 bytes, with a user and an expiry
                self.holds |= {
                    f"{log.index:04}.{i:05}": [f"user{i:05}", log.appended_at + i]
                    for i in range(20_000)
                }
            else:
                self.holds |= {f"{log.index}.{i}": "x" * 985 for i in range(1000)}
            return ""
        seat, user = json.loads(log.data)
        return self.holds.setdefault(seat, f"{user} in {os.environ['RAFT_RELEASE']}")

    def query(self, question: bytes) -> object:
        """Return the holder of one seat."""
        return self.holds.get(question.decode(), "")

    def snapshot(self) -> bytes:
        """Return the whole state."""
        return json.dumps(self.holds).encode()

    def restore(self, reader: SnapshotReader) -> None:
        """Replace the state with a snapshot."""
        self.holds = json.load(reader)


@dataclass
class Hold:
    """A record of about 100 bytes as plain JSON, with its key."""

    user: str
    until: datetime


@dataclass
class Order:
    """A record of about 200 bytes as plain JSON, with its key."""

    number: int
    email: str
    seats: list[str]
    price: Decimal
    is_paid: bool
    placed: datetime
    note: str | None = None


@dataclass
class DataclassSeats(StateMachine):
    """The same as a dataclass."""

    holds: dict[str, Hold] = field(default_factory=dict)
    orders: dict[int, Order] = field(default_factory=dict)

    @command
    def add_megabyte_of_orders(self) -> None:
        for number in range(len(self.orders), len(self.orders) + 5000):
            email, seats = f"visitor.{number}@example.org", [f"seat {number:07}", "parking"]
            price, placed = Decimal(number) / 100, self.now + timedelta(seconds=number)
            self.orders[number] = Order(number, email, seats, price, number % 4 > 0, placed)

    @command
    def add_megabyte(self) -> None:
        for number in range(len(self.holds), len(self.holds) + 10_000):
            until = self.now + timedelta(seconds=number)
            self.holds[f"seat {number:07}"] = Hold(f"user {number:07}", until)

    @command
    def reserve(self, seat: str, user: str) -> str:
        hold = Hold(f"{user} in {os.environ.get('RAFT_RELEASE', '')}", self.now)
        return self.holds.setdefault(seat, hold).user

    @query
    def holder(self, seat: str) -> str:
        return self.holds[seat].user if seat in self.holds else ""


def with_migrations(count: int) -> type[DataclassSeats]:
    """Return that class with some migrations, each of which changes every record."""

    @migration
    def extend_holds(self: DataclassSeats) -> None:
        for hold in self.holds.values():
            hold.until += timedelta(days=1)

    methods = {f"extend_holds_{number}": extend_holds for number in range(count)}
    return type("MigratedSeats", (DataclassSeats,), methods)


def is_dataclass_state() -> bool:
    """Return True if this process of the benchmark is to use `DataclassSeats`."""
    return os.environ.get("STATE") in DATACLASS_STATES


def machine() -> SharedMachine:
    """Return the seats together with the shared locks."""
    if os.environ.get("STATE") == "migrations":  # release r2 has two
        return SharedMachine(with_migrations(int(os.environ["RAFT_RELEASE"][1:]))())
    return SharedMachine(DataclassSeats() if is_dataclass_state() else Seats())
