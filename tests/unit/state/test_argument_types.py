"""The caller's check of arguments looks through aliases, and changes no replay."""

import pytest

from raft.testing import Cluster
from tests.unit.state.graphs import entry
from tests.unit.state.versions import load

SHOP = """
from typing import Annotated, TYPE_CHECKING
if TYPE_CHECKING:
    from decimal import Context

class Color(enum.StrEnum):
    RED, BLUE = "red", "blue"

KEEP = sentinel("KEEP")
type Cents = int
type Price = Annotated[Cents, "net"] | None
type Maybe[T] = T | None
type Rows[T] = list[T]
type Tree = int | list[Tree]
type Loop = int | Loop
type Stars = Literal[1, 2, 3]
type Hidden = Context

@dataclass
class Shop(StateMachine):
    values: list = field(default_factory=list)

    @command
    def add(self, value: {}) -> None:
        self.values.append(value)
"""


@pytest.mark.parametrize(
    ("annotation", "right", "wrong", "message"),
    [
        ("Cents", 3, "3", "expected int, but got str"),
        ("Price", None, "3", "expected int or NoneType, but got str"),
        ("NewType('Id', Cents)", 3, "3", "expected int, but got str"),
        ("Maybe[Maybe[Cents]]", 3, "3", "expected int or NoneType, but got str"),
        ("Rows[int]", [3], (3,), "expected list, but got tuple"),
        ("Tree", [[3]], "3", "expected int or list, but got str"),
        ("Loop", 3, "3", "expected int, but got str"),
        ("Stars", 3, "3", "expected 1 or 2 or 3, but got '3'"),
        ("Stars", 3, 4, "expected 1 or 2 or 3, but got 4"),
        ("Stars", 3, 3.0, "expected 1 or 2 or 3, but got 3.0"),
        ("Literal['all'] | int", "all", "3", "expected int or 'all', but got '3'"),
        ("int | KEEP", 3, "3", "expected int or KEEP, but got '3'"),
    ],
)
def test_a_wrong_argument_is_refused_in_the_caller(annotation, right, wrong, message):
    shop = load(SHOP.format(annotation)).Shop()

    shop.add(right)
    with pytest.raises(TypeError, match=f"Shop.add, argument `value`: {message}"):
        shop.add(wrong)

    assert shop.values == [right]


def test_a_subclass_of_str_matches_a_literal():
    app = load(SHOP.format("Literal['red']"))

    assert app.Shop.add.encode(app.Color.RED) == b'@add !{"value":"red"}'


def test_an_alias_without_its_type_argument_accepts_anything():
    assert load(SHOP.format("Maybe")).Shop.add.encode("3") == b'@add !{"value":"3"}'


@pytest.mark.parametrize("annotation", ["Context", "Hidden", "list[Hidden]"])
def test_a_type_that_only_a_type_checker_imports_gets_advice(annotation):
    with pytest.raises(TypeError, match=r"'Context' is not defined.* TYPE_CHECKING"):
        load(SHOP.format(annotation)).Shop()


@pytest.mark.parametrize("annotation", ["Cents", "Stars"])
def test_a_stored_command_is_applied_although_a_caller_would_refuse_it(annotation):
    shop = load(SHOP.format(annotation)).Shop()

    shop.apply(entry(b'@add {"value":"3"}'))

    assert shop.values == ["3"]


@pytest.mark.parametrize(("annotation", "is_applied"), [("Cents", 1), ("Stars", 1), ("int", 0)])
def test_a_direct_call_in_a_hand_written_machine_keeps_its_outcome(annotation, is_applied):
    shop = load(SHOP.format(annotation)).Shop()

    class Wrapper:
        def apply(self, log):
            try:
                shop.add(log.data.decode())
            except TypeError:
                return 0
            return 1

        def snapshot(self):
            return b""

        def restore(self, reader): ...

    with Cluster(1, make_fsm=Wrapper) as cluster:
        assert cluster.leader().node.call(b"3") == is_applied
