"""A dataclass with three shapes of state: nested records, tuple keys, and a linked chain."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from uuid import UUID

from raft.state import StateMachine, command, migration, query

_START = datetime(2027, 1, 1, tzinfo=UTC)


class Stage(Enum):
    """How far a shipment has come."""

    PACKED = 0
    SHIPPED = 1
    DELIVERED = 2


@dataclass(frozen=True)
class Address:
    """An immutable part of a shipment."""

    street: str
    position: tuple[float, float]


@dataclass(slots=True)
class Parcel:
    """A part with slots and an optional field."""

    grams: int
    label: str | None


@dataclass
class Shipment:
    """A record that contains other records."""

    id: UUID
    stage: Stage
    to: Address
    parcels: list[Parcel]
    booked: datetime
    delivered: date | None


@dataclass
class Scan:
    """One link of the chain."""

    place: str
    previous: Scan | None


def shipment(number: int) -> Shipment:
    """Return a record with one to three parcels. A third of them have been delivered."""
    stage, booked = Stage(number % 3), _START + timedelta(minutes=number)
    address = Address(f"{number} Harbour Road", (number / 7, number / -9))
    parcels = [Parcel(number + i, "fragile" if i else None) for i in range(1 + number % 3)]
    delivered = booked.date() if stage is Stage.DELIVERED else None
    return Shipment(UUID(int=number), stage, address, parcels, booked, delivered)


@dataclass
class Depot(StateMachine):
    """Each field has one of the shapes."""

    shipments: dict[UUID, Shipment] = field(default_factory=dict)
    stock: dict[tuple[str, int], float] = field(default_factory=dict)
    last_scan: Scan | None = None

    @command
    def book(self, shipments: list[Shipment]) -> None:
        for each in shipments:
            self.shipments[each.id] = each

    @command
    def generate(self, count: int) -> None:
        self.book([shipment(number) for number in range(count)])

    @query
    def first(self, count: int) -> list[Shipment]:
        return [self.shipments[UUID(int=number)] for number in range(count)]


@dataclass
class MigratedDepot(Depot):
    """The next release, whose migration changes every shipment."""

    @migration
    def add_packaging(self) -> None:
        for each in self.shipments.values():
            each.parcels[0].grams += 50
