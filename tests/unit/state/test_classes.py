"""Which classes are accepted, and how a snapshot is fitted to changed ones."""

import sys
from types import ModuleType

import pytest

from tests.unit.state.graphs import restored

IMPORTS = """
import abc, functools, itertools, uuid
from typing import *
from collections import Counter, defaultdict
from dataclasses import InitVar, dataclass, field
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, Flag
from raft.state import StateMachine, command, query
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["eager", "postponed"])
def shop(request, monkeypatch):
    """Return a function that builds a `Shop` from the body of its class, and the code before it."""

    def build(body, before="", decorator="@dataclass"):
        monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
        machine = f"class Shop(StateMachine):\n{body}".replace("\n", "\n ")
        exec("\n".join([request.param, IMPORTS, before, decorator, machine]), vars(module))
        return module.Shop()

    return build


def row(body, options="", name="Row"):
    return f"@dataclass({options})\nclass {name}:\n {body}\n"


ROWS = "rows: list[Row] = field(default_factory=list)"


@pytest.mark.parametrize(
    ("body", "before", "message"),
    [
        ("tags: dict[str, set[str]] | None = None", "", "Shop.tags: set .* keys of a dict"),
        ("n: dict = field(default_factory=lambda: defaultdict(int))", "", "Shop.n.* Use Counter"),
        (ROWS, "class Row(NamedTuple): a: int", "Shop.rows: Row .*frozen=True"),
        (ROWS, "class Row(Flag): A = 1", "Shop.rows: Row .* Use an int"),
        (ROWS, "class Row: pass", "Shop.rows: Row .* a dataclass"),
        (ROWS, "class Row(TypedDict): a: set", "Row.a: set"),
        (ROWS, "@dataclass\nclass Row(dict): pass", "Row inherits from dict"),
        (ROWS, "class A: __slots__ = 'x',\n@dataclass\nclass Row(A): pass", "Row.x would not be"),
        (ROWS, row("a: int", "unsafe_hash=True"), "Row has a hash that can change"),
        (ROWS, row("id: uuid.UUID = field(default_factory=uuid.uuid4)"), "Row.id.* an argument"),
        (ROWS, row("day: date = field(default_factory=date.today)"), "Row.day.*self.now"),
        (ROWS, row("a = functools.cached_property(id)"), "Row.a .* Use @property"),
        ("a: Row = Row()", row("n: int = 0", "eq=False"), "Shop.a: all objects would share"),
        ("a: dict = field(default_factory=A.copy)", "A = {1: []}", "Shop.a: all objects would"),
        ("a: 'Missing' = None", "", "annotation of Shop .* TYPE_CHECKING"),
        ("at: datetime = datetime(2030, 1, 1, 0, 0, 0, 7)", "", "Shop.at.*datetime.now"),
        ("@command\ndef buy(self, at=datetime(1, 1, 1, 0, 0, 0, 7)): pass", "", "`at`.*self.now"),
        ("@functools.cache\n@query\ndef sold(self): pass", "", "Shop.sold.* topmost"),
        ("@property\n@query\ndef sold(self): pass", "", "Shop.sold.* a property"),
        ("LIMIT: Final[int] = 3", "", "Shop.LIMIT .* Use ClassVar"),
        (ROWS, row("pass", name="A") + "class Row(A): n: int = 0", "Row needs the decorator"),
        (
            "def buy(self): pass",
            row("buy = command(id)", "", "StateMachine(StateMachine)"),
            "Mark it",
        ),
        ("a: 'Row[str]' = None", "Row = 1", "annotation of Shop .* hides"),
        ("orders = []", "", "Shop.orders would not be saved.* ClassVar"),
        ("ids = itertools.count()", "", "Shop.ids would not be saved"),
        ("settings = Row()", row("n: int = 0"), "Shop.settings would not be saved"),
        ("a: A = None\nb: Row = None", row("pass") + "A = Row\n" + row("pass"), "both be stored"),
        ("a: int = 0\nrenamed = {'Shop.a': 'b'}", "", "Shop.a as an old name"),
        ("digest: str = ''", "", "Shop.digest: the library uses that name"),
        ("@command\ndef restore(self): pass", "", "Shop.restore: the library uses"),
        ("@command\nasync def buy(self): pass", "", "Shop.buy must be a plain"),
        ("@command\ndef buy(self, **more): pass", "", "Shop.buy.*`more`.* a dict"),
        ("@command\ndef buy(self, tags=[]): pass", "", "Shop.buy.*`tags`.* Use None"),
        ("@query\ndef tags(self) -> set: pass", "", "result of Shop.tags: set"),
        ("def snapshot(self): pass\ndef restore_legacy(self, r): pass", "", "Remove it"),
    ],
)
def test_a_refusal_names_the_place_and_the_alternative(shop, body, before, message):
    with pytest.raises(TypeError, match=message):
        shop(body, before)


def test_a_class_without_the_decorator_is_refused(shop):
    with pytest.raises(TypeError, match="Shop needs the decorator @dataclass"):
        shop("total: int = 0", decorator="")


def holding(value, kind="Row"):
    return f"a: Optional[{kind}] = None\ndef __post_init__(self): self.a = {value}"


@pytest.mark.parametrize(
    ("body", "before"),
    [
        ("PRICES: ClassVar[dict] = {}\nLIMIT = Decimal(1)\nNAMES = frozenset('a')", ""),
        ("a: 'list[str]' = None\nb: datetime = datetime.max\n@query\ndef list(self): pass", ""),
        ("class Kind(Enum): A = 1\nkind: Kind = Kind.A", ""),
        ("a: Decimal = field(default_factory=Decimal)\nb: InitVar[list] = []", ""),
        (holding("[Row()]", "Sequence[Annotated[Row, 1]]"), row("next: 'Row | None' = None")),
        (holding("Row()", "Id"), row("pass", "slots=True") + "Id = NewType('Id', Row)"),
        (holding("Row.A", "Literal[Row.A]"), "class Row(str, Enum): A = 'a'"),
        (
            holding("Row[int](1)", "Row[int]"),
            "T = TypeVar('T')\n" + row("a: T", "", "Row(Generic[T])"),
        ),
        (holding("Row()"), row("n: int = field(init=False, default=1)", "", "Row(abc.ABC)")),
        (holding("Row()"), row("n: int = 1", "", "Row(StateMachine)")),
        (holding("Row()"), "class P(Protocol): pass\n" + row("n: int = 1", "", "Row(P)")),
    ],
)
@pytest.mark.parametrize("decorator", ["@dataclass", "@dataclass(slots=True, kw_only=True)"])
def test_an_ordinary_class_is_accepted(shop, body, before, decorator):
    machine = shop(body, before, decorator)

    assert restored(type(machine)(), machine) == machine


def test_a_new_field_gets_its_default_or_stops_the_restore(shop):
    old = shop(holding("Row(1)"), row("n: int"))

    new = restored(shop(holding(None) + "\nb: int = 5", row("n: int; m: str = 'x'")), old)
    assert repr(new) == "Shop(a=Row(n=1, m='x'), b=5)"
    with pytest.raises(ValueError, match=r"Row\.m. Give that field a default"):
        restored(shop(holding(None), row("n: int; m: str")), old)


def test_a_rollback_drops_a_field_only_while_it_has_its_default(shop):
    money = row("cents: int = 0", "frozen=True", "Money")
    new = shop(holding("[Row(), Row()]"), money + row("fee: Money = Money(); n: int = 0"))
    old = restored(shop(holding(None), row("pass")), new)

    new.a[0].n = False  # equal to the default, but not the same
    with pytest.raises(ValueError, match=r"Row\.n has data.* revert the logic, but keep the field"):
        restored(old, new)
    assert repr(old) == "Shop(a=[Row(), Row()])"


@pytest.mark.parametrize("forgotten", [None, "Row", "Sale.item", "State.OPEN", "Shop.gone"])
def test_renames_keep_the_data_and_a_forgotten_one_is_refused(shop, forgotten):
    classes = "class State(Enum): OPEN = 1\n" + row("item: State") + row("row: Row", name="Gone")
    old = shop(
        "gone: Gone = None\n" + holding("Row(State.OPEN); self.gone = Gone(self.a)"), classes
    )
    names = {"Row": "Sale", "Sale.item": "sku", "State.OPEN": "NEW", "Shop.gone": None}
    names.pop(forgotten, None)
    classes = "class State(Enum): NEW = 1\n" + row("sku: State = None", name="Sale")
    new = shop(f"a: Sale = None\nrenamed = {names}", classes)

    if forgotten:
        with pytest.raises(ValueError, match=f"{forgotten}.*renamed"):
            restored(new, old)
    else:
        assert repr(restored(new, old)) == "Shop(a=Sale(sku=<State.NEW: 1>))"


def test_keys_that_a_change_makes_equal_stop_the_restore(shop):
    old = shop(holding("{Row(1): 1, Row(2): 2}"), row("n: int", "frozen=True"))
    new = shop("a: Row = None\nrenamed = {'Row.n': None}", row("pass", "frozen=True"))

    with pytest.raises(ValueError, match="would lose an item"):
        restored(new, old)


def test_an_older_caller_ignores_a_new_field_but_not_a_renamed_one(shop):
    method = type(shop("@command\ndef buy(self) -> Row: pass", row("item: str = ''"))).buy

    assert method.decode({"Row": {"item": "tea", "fee": {"Money": {}}}}).item == "tea"
    with pytest.raises(TypeError, match=r"has run.* renamed Row\.item to sku"):
        method.decode({"Row": {"sku": "tea"}})


def test_a_hand_written_snapshot_is_adopted_only_if_it_can_be_saved_again(shop):
    with pytest.raises(ValueError, match="restore_legacy"):
        restored(shop("a: int = 0"), b"3")
    machine = shop("a: Any = 0\ndef restore_legacy(self, reader): self.a = eval(reader.read())")

    assert restored(machine, b"[3]").a == [3]
    with pytest.raises(TypeError, match=r"Shop\.a: set"):
        restored(machine, b"{3}")
    assert machine.a == [3]
