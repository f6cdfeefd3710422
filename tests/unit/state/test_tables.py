"""A snapshot has a table for each class. It restores exactly, and so does the legacy format."""

import random
from unittest.mock import Mock

import pytest

from raft.state.export import export_state
from raft.state.reader import StateReader
from raft.testing.determinism import snapshot_bytes
from tests.amounts import amount
from tests.unit.state.graphs import CONSTANTS, Graph, Link, restored, set_limits, survey
from tests.unit.state.legacy import legacy_snapshot
from tests.unit.state.versions import load

SEEDS = range(amount(15, full=300))
FORMATS = pytest.mark.parametrize("write", [snapshot_bytes, legacy_snapshot])


def random_graph(chance):
    machine = Graph()
    for _ in range(20):
        Graph.grow._function(machine, chance.getrandbits(32), chance.choice(CONSTANTS))
    return machine


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_state_is_the_same_after_a_snapshot_of_either_format(seed, monkeypatch):
    machine = random_graph(chance := random.Random(seed))
    set_limits(monkeypatch, rows=chance.choice([1, 3, 2048]), line_bytes=chance.choice([1, 1000]))
    old = legacy_snapshot(machine, chance.choice([1, 100, 1 << 16]), chance.choice([1, 3, 30]))
    exports = []

    for data in snapshot_bytes(machine), old:
        copy = restored(Graph(), data)
        assert survey(copy)[0] == survey(machine)[0]
        assert copy.digest() == machine.digest()
        assert not copy._raft_status.is_converted
        exports.append(repr(export_state(data.splitlines()[2:])))
    assert exports[0] == exports[1]


def test_a_chain_has_no_more_lines_than_a_list_of_its_length():
    chain = None
    for _ in range(500):
        chain = Link([chain])
    rows = [Link([None]) for _ in range(500)]

    assert snapshot_bytes(Graph([chain])).count(b"\n") < 2 * snapshot_bytes(Graph(rows)).count(
        b"\n"
    )


def test_plain_values_of_several_types_share_one_column():
    values = [None, 1, 1.0, True, "1"]

    data = snapshot_bytes(Graph(values))

    assert b'["json"]\n[null,1,1.0,true,"1"]\n' in data
    assert repr(restored(Graph(), data).roots) == repr(values)


@pytest.mark.parametrize("odd", [2**63, -(2**63), float("inf")])
def test_a_number_that_json_lacks_leaves_the_column_of_plain_values(odd):
    values = [None, 1, 1.5, odd]

    data = snapshot_bytes(Graph(values))

    assert b'["mixed"' in data
    assert restored(Graph(), data).roots == values


def test_long_texts_among_other_plain_values_are_written_in_short_lines():
    data = snapshot_bytes(Graph([None, "x" * 1000] * 1000))

    assert max(map(len, data.splitlines())) < 80_000


def test_a_shared_frozen_record_stays_shared():
    app = load(SHOP.format(fields="", classes=""))
    fee = app.Money(5)

    first, second = restored(app.Shop(), app.Shop([fee, fee])).orders

    assert first is second


SHOP = """
@dataclass(frozen=True)
class Money:
    cents: int
{classes}
@dataclass
class Order:
    number: int = 0
{fields}
@dataclass
class Shop(StateMachine):
    orders: list[Order | Money] = field(default_factory=list)
"""
NEW_CLASSES = """
class Kind(enum.Enum):
    PLAIN, GIFT = 1, 2

@dataclass(frozen=True)
class Tax:
    kind: Kind = Kind.PLAIN
"""
NEW_FIELDS = """
    tax: Tax = Tax()
    notes: dict[str, Any] = field(default_factory=lambda: {"fees": [Money(0)]})
    previous: Any = None
"""


@FORMATS
def test_older_code_drops_the_fields_in_which_every_record_has_the_default(write):
    new = load(SHOP.format(fields=NEW_FIELDS, classes=NEW_CLASSES))
    old = load(SHOP.format(fields="", classes=""))

    shop = restored(old.Shop(), write(new.Shop([new.Order(1), new.Order(2, new.Tax())])))

    assert [vars(each) for each in shop.orders] == [{"number": 1}, {"number": 2}]


@FORMATS
@pytest.mark.parametrize("name", ["tax", "notes", "previous"])
def test_older_code_refuses_a_field_in_which_one_record_has_data(write, name):
    new = load(SHOP.format(fields=NEW_FIELDS, classes=NEW_CLASSES))
    chain = None
    for _ in range(200):
        chain = [chain]
    data = {"tax": new.Tax(new.Kind.GIFT), "notes": {"fees": [new.Money(1)]}, "previous": chain}
    shop = new.Shop([new.Order(), new.Order(**{name: data[name]}), new.Order()])

    with pytest.raises(ValueError, match=rf"Order\.{name} has data"):
        restored(load(SHOP.format(fields="", classes="")).Shop(), write(shop))


def test_each_record_gets_its_own_default_for_a_new_field():
    new = load(SHOP.format(fields=NEW_FIELDS, classes=NEW_CLASSES))
    old = load(SHOP.format(fields="", classes=""))

    first, second = restored(new.Shop(), old.Shop([old.Order(), old.Order()])).orders

    assert first == second == new.Order()
    assert first.notes is not second.notes


SETTERS = """
class Copied:
    def __set_name__(self, owner, name):
        self.name = name

    def __get__(self, record, owner):
        return () if record is None else vars(record)[self.name]

    def __set__(self, record, value):
        assert all(each.parts is not None for each in value if type(each) is Item)
        vars(record)[self.name] = type(value)(value)

@dataclass
class Item:
    parts: Any = Copied()

@dataclass
class Shop(StateMachine):
    item: Item | None = None
"""


@FORMATS
def test_a_setter_gets_a_complete_value(write):
    app = load(SETTERS)
    shop = app.Shop(app.Item([app.Item({"tea": 1}), app.Item([2])]))

    assert restored(app.Shop(), write(shop)) == shop


KEYS = """
class Mixin:
    pass

@dataclass(frozen=True, slots=True)
class Slotted(Mixin):
    number: int
    owner: Any = field(default=None, compare=False)

@dataclass(frozen=True)
class Series:
    labels: dict = field(hash=False)

@dataclass(frozen=True)
class Basket:
    items: dict

    def __hash__(self):
        return hash(frozenset(self.items.items()))

class Cents:
    def __get__(self, record, owner):
        return 0 if record is None else vars(record)["euros"] // 100

    def __set__(self, record, value):
        vars(record)["euros"] = 100 * value

@dataclass(frozen=True)
class Price:
    euros: int = Cents()

@dataclass
class Shop(StateMachine):
    first: Any = None
    indexes: list[dict[Slotted | Series | Basket | Price, int]] = field(default_factory=list)
"""


@FORMATS
@pytest.mark.parametrize(
    "make_key",
    [
        lambda app, number: app.Slotted(number),
        lambda app, number: app.Series({"host": number}),
        lambda app, number: app.Basket({"tea": number}),
        lambda app, number: ("a", app.Basket({app.Basket({app.Price(number): 1}): 1})),
        lambda app, number: app.Price(number),
    ],
    ids=["slots", "compared dict", "hashed dict", "nested keys", "setter"],
)
def test_a_key_is_complete_before_it_is_hashed(write, make_key):
    app = load(KEYS)
    index = {"plain": 0} | {make_key(app, number): number for number in (1, 2)}

    for first in None, list(index)[1]:  # which changes the order of the tables
        (copy,) = restored(app.Shop(), write(app.Shop(first, [index]))).indexes

        assert [copy.get(key) for key in index] == list(copy.values()) == [0, 1, 2]


def test_tuples_of_plain_values_are_hashed_without_a_search_for_their_parts(monkeypatch):
    machine = Graph([{("shelf", (number, None)): number for number in range(3)}])
    monkeypatch.setattr(StateReader, "_parts", spy := Mock(return_value=()))

    assert restored(Graph(), machine) == machine
    spy.assert_not_called()


@FORMATS
def test_a_key_with_slots_may_refer_to_its_dict(write):
    app, index = load(KEYS), {}
    index[app.Slotted(1, index)] = 1

    (copy,) = restored(app.Shop(), write(app.Shop(None, [index]))).indexes

    assert copy[app.Slotted(1)] == 1
    assert next(iter(copy)).owner is copy
