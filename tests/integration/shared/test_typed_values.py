"""Dataclasses and Pydantic models as the arguments and results of runs and steps."""

import enum
import functools
import gc
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence  # noqa: F401 - used by annotations in strings
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Generic, Literal, NamedTuple, TypedDict, TypeVar
from unittest import mock
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, Field
from typing_extensions import TypeAliasType

from raft.errors import OperationIDError
from raft.shared import RunFailedError, Shared, StepError, sleep, step
from raft.shared.durable.values.annotations import Hint
from raft.shared.durable.values.models import Model
from raft.testing import check_replay
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from fractions import Fraction

T = TypeVar("T")


class Color(enum.Enum):
    RED = enum.auto()
    BLUE = enum.auto()


class Status(enum.StrEnum):
    PAID = "paid"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True, slots=True)
class Item:
    sku: str
    cents: int = 0


@dataclass(frozen=True, slots=True)
class Gift(Item):
    pass


class Point(NamedTuple):
    x: int
    y: int


@dataclass(kw_only=True)
class Order:
    items: list[Item]
    gift: Item | None = None
    id: UUID = field(default_factory=uuid4)
    status: Status | str = Status.PAID
    access: Access = Access.READ | Access.WRITE
    place: Point = Point(1, 2)  # noqa: RUF009 - immutable
    stock: dict[Color, tuple[int, Item]] = field(default_factory=dict)
    total: int = field(init=False, default=0)

    def __post_init__(self):
        self.items = [*self.items, Item("postage")]

    @functools.cached_property
    def size(self):
        return len(self.items)


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class ItemBox(Box[Item]):
    pass


@dataclass
class Tree:
    children: list[Tree]


class User(BaseModel):
    model_config = pydantic.ConfigDict(extra="allow")
    name: str = Field(alias="userName")
    id: UUID = Field(default_factory=uuid4)
    site: pydantic.HttpUrl | None = None
    seen: datetime | None = None
    cart: list[Item] = []
    _visits: int = 0

    @pydantic.field_validator("name")
    @classmethod
    def greet(cls, name):
        return f"Dr {name}"


class Page(BaseModel, Generic[T]):
    rows: list[T]


class Login(BaseModel):
    password: pydantic.SecretStr | None = None
    token: str = Field("", exclude=True)


class Card(BaseModel, frozen=True):
    kind: Literal["card"] = "card"


class Cash(BaseModel, frozen=True):
    kind: Literal["cash"] = "cash"


@pydantic.dataclasses.dataclass
class Price:
    amount: Annotated[Decimal, pydantic.AfterValidator(lambda each: each * 2)]


class Basket(TypedDict):
    first: Item
    count: int


Items = pydantic.RootModel[list[Item]]
Pair = TypeAliasType("Pair", tuple[T, T], type_params=(T,))
TEA = Item("tea", 900)
LEAVES = [
    datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=1), "CET")),
    *(Decimal("1.10"), Decimal("-0"), Decimal("Infinity"), 2**70, b"\0", bytearray(b"a")),
    *(datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")), date(2026, 1, 2)),
    *(datetime(2026, 1, 2, tzinfo=UTC), datetime.fromisoformat("2026-01-02T03:04"), time(3, 4)),
    *(timedelta(1, 2, 3), Path("a/b"), (1, (2,)), {"$": "object"}, {(1, 2): None}, {1: {2}}),
]


def annotated(annotation, value):
    """Return a durable function and its step, which both take and return `annotation`."""

    def fetch():
        return value

    def main(given):
        fetched = step(fetch)
        sleep(1)
        seen.append((given, fetched))
        return fetched

    seen = main.seen = []
    fetch.__annotations__ = {"return": annotation}
    main.__annotations__ = {"given": annotation, "return": annotation}
    return main, fetch


def start(function, *args):
    driver = Driver()
    driver.start(function, *args, is_wrapped=False)
    return driver


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        ("Order", Order(items=[TEA], gift=TEA, stock={Color.RED: (1, TEA)})),
        ("Order", Order(items=[], status="paid", access=Access(0))),
        ("Item", Item(None, {"unlike": "its annotation"})),
        ("Box", Box(LEAVES)),
        (list["Item"], [TEA, TEA]),
        ("dict[str, Item | None]", {"a": TEA, "b": None}),
        ("Mapping[UUID, Sequence[Item]]", {UUID(int=1): (TEA,)}),
        ("tuple[Item, Color, Status]", (TEA, Color.BLUE, Status.PAID)),
        ("tuple[Item, ...]", (TEA, TEA)),
        ("set[Item]", {TEA}),
        ("frozenset[Color]", frozenset([Color.RED])),
        ("Item | dict[str, int] | Order", TEA),
        ("list[Card | Cash]", [Cash(), Card()]),
        ("Color", Color.RED),
        ("Box[Item]", Box[Item](TEA)),
        ("ItemBox", ItemBox(TEA)),
        ("Pair[Item]", (TEA, TEA)),
        ("Tree", Tree([Tree([])])),
        ("Basket", {"first": TEA, "count": 1}),
        ("User", User(userName="Ada", site="https://a.example", cart=[TEA], more=(1,))),
        ("Page[Card]", Page[Card](rows=[Card()])),
        ("Items", Items([TEA])),
        ("Price", Price("1.5")),
        ("Login", Login()),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_typed_value_comes_back_the_same_in_every_way_of_running(annotation, value):
    main, _ = annotated(annotation, value)
    driver = start(main, value)
    driver.finish()

    results = [driver.run.result(), check_replay(main, value), *main.seen[0]]

    assert results == [value] * 4
    assert {repr(each) for each in results} == {repr(value)}


def test_a_model_keeps_which_fields_were_set_and_its_parsed_time():
    user = User(userName="Ada", seen="2026-01-02T03:04:05+02:00")

    back = check_replay(annotated(User, user)[0], user)

    assert back.model_dump_json(exclude_unset=True) == user.model_dump_json(exclude_unset=True)
    assert (back._visits, back.model_copy(deep=True)) == (0, user)


def changed(value, **attributes):
    for name, each in attributes.items():
        setattr(value, name, each)
    return value


def cycle():
    tree = Tree([])
    tree.children.append(tree)
    return tree


@pytest.mark.parametrize(
    ("annotation", "value", "advice"),
    [
        ("object", TEA, "annotated as object. Annotate it with Item itself"),
        ("list", [TEA], r"\[0\] is an instance of Item, but has no annotation"),
        ("Item", Gift("a"), "instance of Gift, but is annotated as Item"),
        ("Order", Order(items=[Gift("a")]), r"\.items\[0\] is an instance of Gift"),
        ("Item | Gift", TEA, "fits both Item and Gift. Give each a field"),
        ("list[Item | Fraction]", [TEA], "name 'Fraction' is not defined.*TYPE_CHECKING"),
        ("Page[Card]", Page(rows=[Card()]), r"instance of Page, but is annotated as Page\[Card\]"),
        ("Card", Card.model_construct(kind="x"), "kind has a value that its Literal does not"),
        ("User", changed(User(userName=""), _visits=1), "_visits is a private attribute"),
        ("Login", Login(password="hunter2"), "password is a secret"),
        ("Login", Login(token="hunter2"), "token has exclude=True"),
        ("Tree", changed(Tree([]), depth=1), "depth is not a field of Tree"),
        ("Tree", cycle(), "contains itself"),
        ("Box", Box(defaultdict(list)), "type defaultdict.*Convert it with dict"),
        ("Sequence[Item]", deque([TEA]), "type deque.*Convert it with list"),
        ("Box", Box(object()), "content has the type object, which cannot be rebuilt"),
        ("Item", Item("x" * 65536), "limit is 65,536"),
        ("Box", Box([[0] * 1000] * 1000), "limit of 65,536"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_value_that_would_come_back_changed_is_refused_with_advice(annotation, value, advice):
    main, fetch = annotated(annotation, value)
    driver = start(lambda: step(fetch))

    with pytest.raises(ValueError, match=f"arguments of g cannot be recorded: .*{advice}") as error:
        driver.shared.durable(main, name="g").start(value)
    with pytest.raises(StepError, match=advice):
        driver._function()
    assert driver.attempt().state == "failed"
    with pytest.raises(RunFailedError, match=r"StepError.*the result of fetch"):
        driver.run.result()
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Item, {"sku": "tea"}, {"sku": "tea"}),
        (Item, {"$": "object", "sku": "tea"}, {"$": "object", "sku": "tea"}),
        (Point, Point(1, 2), [1, 2]),
        (str, Status.PAID, "paid"),
        ("Undefined", "typed", "typed"),
    ],
)
def test_plain_data_comes_back_as_before_whatever_its_annotation(annotation, value, expected):
    main, _ = annotated(annotation, value)

    assert repr([check_replay(main, value), *main.seen[-1]]) == repr([expected] * 3)


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **named):
        return function(*args, **named)

    return wrapper


class Shop:
    def find(self, sku: str, *, ratio: Fraction | None = None) -> Item:
        return Item(sku)

    @logged
    async def find_later(self, sku: str) -> Item:
        return Item(sku)


@pytest.mark.parametrize(
    "find",
    [
        Shop().find,
        Shop().find_later,
        functools.partial(Shop.find, Shop()),
        functools.cache(Shop().find),
        Item,
        mock.Mock(return_value=Item("tea")),
        mock.create_autospec(logged, return_value=Item("tea")),
    ],
    ids=["method", "decorated async", "partial", "cached", "class", "mock", "autospec"],
)
def test_every_kind_of_step_function_may_return_a_typed_value(find):
    def main() -> Item:
        return step(find, "tea")

    assert check_replay(main) == Shared(Driver()).durable(main)() == Item("tea")


def test_a_step_may_be_a_class_method_that_returns_self():
    def main() -> Card:
        return step(Card.model_validate, {})

    assert check_replay(main) == Card()


def test_each_argument_is_rebuilt_from_its_own_parameter():
    def main(a: Item, /, b, *rest: Color, c: Card, unused: Fraction = 0, **more: Item):
        return repr([a, b, rest, c, more])

    result = check_replay(main, TEA, (1,), Color.RED, c=Card(), a=TEA)

    assert result == repr([TEA, [1], (Color.RED,), Card(), {"a": TEA}])


def test_a_local_class_is_found_if_the_function_uses_it():
    @dataclass
    class Local:
        number: int

    def main() -> Local:
        return Local(1)

    assert check_replay(main) == Local(1)


def test_children_take_and_return_typed_values():
    shared = Shared(Driver())

    @shared.durable
    def double(item: Item) -> Item:
        return Item(item.sku, 2 * item.cents)

    @shared.durable
    def main() -> list[Item]:
        return [run.result() for run in (double.start(TEA), *double.start_many([(TEA,)]))]

    assert check_replay(main) == [Item("tea", 1800)] * 2


def test_an_id_compares_the_fields_of_its_arguments():
    function = start(annotated("set[Item]", None)[0], None)._function.using(id="a")
    items = [Item(sku) for sku in "abcdefgh"]

    assert function.start(set(items)).number == function.start(given={*reversed(items)}).number
    with pytest.raises(OperationIDError):
        function.start({TEA})


def test_a_field_that_was_set_to_its_default_is_another_call():
    patch = pydantic.create_model("Patch", name=(str | None, None))
    starter = Driver().shared.durable(annotated(patch, None)[0], name="f").using(id="a")
    starter.start(patch())
    with pytest.raises(OperationIDError):
        starter.start(patch(name=None))


def message_class(kind):
    return pydantic.create_model("Message", order=int, kind=(Literal[kind], kind))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (message_class("mail"), message_class("sms")),
        (make_dataclass("Cancel", ["order"]), make_dataclass("Refund", ["order", ("n", int, 0)])),
    ],
)
def test_another_class_of_a_union_is_another_call(first, second):
    starter = Driver().shared.durable(annotated(first | second, None)[0], name="f").using(id="a")
    starter.start(first(order=1))
    with pytest.raises(OperationIDError):
        starter.start(second(order=1))


def test_an_id_ignores_the_order_of_a_dict_with_numbers_as_keys():
    function = annotated("dict[int, Item]", None)[0]
    starter = Driver().shared.durable(function, name="f").using(id="a")

    assert starter.start({1: TEA, 2: TEA}).number == starter.start({2: TEA, 1: TEA}).number


def test_an_extra_that_has_become_a_field_is_not_replaced_by_the_default():
    old = pydantic.create_model("Event", __config__={"extra": "allow"})
    new = pydantic.create_model("Event", __config__={"extra": "allow"}, coupon=(str, ""))
    driver = start(annotated(old, old())[0], old(coupon="SAVE"))
    driver.deploy(annotated(new, None)[0], is_wrapped=False)

    assert "coupon was recorded as an extra" in driver.attempt().why


def test_the_log_names_no_class_and_readers_without_the_function_get_plain_data():
    value = Box((TEA, Color.RED))
    driver = start(annotated("Box[tuple[Item, Color]]", value)[0], value)
    info, plain = driver.finish(), {"content": [{"sku": "tea", "cents": 900}, "RED"]}

    assert not any(name in repr(driver.record) for name in ("Box", "Item", "Color", __name__))
    assert (info.args, info.named, info.steps[0].result, info.result) == ([plain], {}, plain, plain)
    assert driver.shared.run(info.number).result() == value
    driver.shared._parts.functions.clear()
    assert driver.run.result() == plain


def deployed(*fields):
    return make_dataclass("Item", fields)


@pytest.mark.parametrize(
    "new",
    [
        deployed("sku", "cents", ("n", int, 1), ("tags", list, field(default_factory=list))),
        pydantic.create_model("Item", sku=str, cents=int, n=(int, 1)),
    ],
)
def test_an_id_finds_its_run_after_a_field_with_a_default_was_added(new):
    shared = Driver().shared
    number = shared.durable(annotated(Item, None)[0], name="f").using(id="a").start(TEA).number
    starter = shared.durable(annotated(new, None)[0], name="f").using(id="a")

    assert starter.start(new(sku="tea", cents=900)).number == number
    with pytest.raises(OperationIDError):
        starter.start(new(sku="tea", cents=900, n=2))


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        (deployed("sku", "cents", ("n", int, 1)), "Item(sku='tea', cents=900, n=1)"),
        (
            deployed("sku", "cents", ("n", list, field(default_factory=list))),
            "Item(sku='tea', cents=900, n=[])",
        ),
        (
            pydantic.create_model("Item", sku=str, cents=int, n=(int, 1)),
            "Item(sku='tea', cents=900, n=1)",
        ),
    ],
)
def test_a_deployment_may_add_a_field_with_a_constant_default(new, expected):
    driver = start(annotated(Item, TEA)[0], TEA)
    driver.attempt()
    main, _ = annotated(new, None)
    driver.deploy(main, is_wrapped=False)

    assert driver.finish().state == "done"
    assert list(map(repr, main.seen[0])) == [expected] * 2


@pytest.mark.parametrize(("added", "classes"), [(("n", int, 1), ["Item"] * 2), ("required", [])])
def test_an_object_keeps_its_class_when_a_new_one_fits_its_fields_better(added, classes):
    driver = start(annotated(Item, TEA)[0], TEA)
    driver.attempt()
    union = deployed("sku", "cents", added) | make_dataclass("Refund", ["sku", "cents"])
    main, _ = annotated(union, None)
    driver.deploy(main, is_wrapped=False)

    assert ("other code" in driver.finish().why) == (not classes)
    assert [type(each).__name__ for pair in main.seen for each in pair] == classes


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        (deployed("sku", "cents", "n"), "without the field 'n'"),
        (deployed("sku", "cents", ("n", UUID, field(default_factory=uuid4))), "constant default"),
        (deployed("sku", "cents", ("n", date, field(default_factory=date.today))), "constant"),
        (deployed("sku", ("price", int, 0)), "with the field 'cents', which Item lacks"),
        (deployed("sku"), "with the field 'cents', which Item lacks"),
        (deployed("sku", ("cents", Decimal)), "cents was recorded as int, not as Decimal"),
        (dict, "annotated as dict"),
    ],
)
def test_a_run_whose_values_no_longer_fit_waits_without_cleanup_for_other_code(new, reason):
    def fetch() -> Item:
        return TEA

    def main(item: Item) -> Item:
        try:
            step(fetch)
            sleep(1)
            return item
        finally:
            step(released.append, 1)

    released, driver = [], start(main, TEA)
    driver.attempt()
    for function, name in (main, "item"), (fetch, "return"):
        with mock.patch.dict(function.__annotations__, {name: new}):
            assert reason in driver.attempt().why.partition("waits for other code")[2]
        assert not released

    assert (driver.finish().state, released) == ("done", [1])
    main.__annotations__["return"] = new
    with pytest.raises(TypeError, match=f"does not fit this code: .*{reason}"):
        driver.run.result()


def test_a_run_whose_class_has_left_the_annotation_says_how_to_go_on():
    def main(item: Item):
        pass

    driver = start(main, TEA)
    main.__annotations__["item"] = dict

    assert "Keep its class in the annotation until the old runs have ended" in driver.attempt().why


def test_a_step_that_cannot_read_the_result_of_newer_code_warns(caplog):
    def child() -> Item:
        return TEA

    def parent():
        try:
            return step(finished.run.result)
        except TypeError as error:
            return str(error)

    finished = start(child)
    finished.finish()
    child.__annotations__["return"] = make_dataclass("Item", [])

    assert "If the field is new, deploy the new code here" in start(parent).finish().result
    assert f"run {finished.run.number} has succeeded, but its result does not fit" in caplog.text


def test_an_instance_in_two_places_comes_back_as_one():
    leaf = Tree([])
    main, _ = annotated("Tree", value := Tree([leaf, Tree([]), Tree([leaf])]))
    driver = start(main, value)
    driver.finish()

    for tree in driver.run.result(), *main.seen[0]:
        first, equal, parent = tree.children
        assert first is parent.children[0]
        assert first is not equal
    assert driver.run.look().result["children"][0] == {"children": []}


def test_an_instance_in_two_arguments_comes_back_as_one():
    def main(tree: Tree, chosen: Tree):
        return [each is chosen for each in tree.children]

    tree = Tree([Tree([]), Tree([])])

    assert start(main, tree, tree.children[1]).finish().result == [False, True]


def test_a_retry_of_a_start_may_pass_equal_instances_in_place_of_one():
    main, _ = annotated("list[Item]", [])
    function = Driver().shared.durable(main).using(id=1)

    assert function.start([TEA, TEA]).number == function.start([TEA, Item("tea", 900)]).number


def test_the_set_fields_of_a_model_have_a_fixed_order():
    def main(user: User):
        user.seen = None
        return [*user.model_fields_set], len(user.model_copy().model_dump(exclude_unset=True))

    user = User(userName="Ada", **dict.fromkeys("abcdef"))

    assert start(main, user).finish().result == [[*"abcdef", "name", "seen"], 8]


def test_a_step_may_set_a_field_of_a_model_whose_field_names_have_another_order(monkeypatch):
    def main():
        step(setattr, login := Login(), "token", "t")
        sleep(1)
        return login.token, [*login.model_fields_set]

    driver = start(main)
    driver.attempt()
    monkeypatch.setattr("raft.shared.durable.values.arguments._digest_of_order", lambda _: b"other")

    assert (driver.finish().result, driver.findings) == (["t", ["token"]], [])


def test_a_run_waits_for_other_code_if_a_datetime_field_has_become_a_date():
    old = deployed(("due", datetime))
    value = old(datetime(2027, 1, 1, tzinfo=UTC))
    driver = start(annotated(old, value)[0], value)
    driver.attempt()
    driver.deploy(annotated(deployed(("due", date)), None)[0], is_wrapped=False)

    assert "due was recorded as datetime, not as date" in driver.attempt().why


@pytest.mark.parametrize("allocations", range(4))
@pytest.mark.parametrize(
    ("kind", "name"), [(Hint, "choices"), (Model, "field_types"), (Model, "_tags")]
)
def test_a_collection_during_the_first_use_of_a_class_may_use_it_too(kind, name, allocations):
    """The finalizer stands for another thread."""
    shared, seen = kind(make_dataclass("Point", [("x", Literal[1])])), []

    class Garbage:
        def __del__(self):
            seen.append(getattr(shared, name))

    thresholds = gc.get_threshold()
    gc.collect()
    spare_dicts = [{} for _ in range(200)]  # a dict that is reused would start no collection
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    gc.set_threshold(gc.get_count()[0] + allocations)
    try:
        seen.append(getattr(shared, name))
    finally:
        gc.set_threshold(*thresholds)
    del spare_dicts
    gc.collect()

    assert len(seen) == 2
    assert getattr(shared, name) in seen
