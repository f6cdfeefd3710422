"""A dataclass stores `frozendict` and `sentinel` in its fields, arguments and results."""

import json

import pytest

from raft.state.export import export_state
from raft.state.machine import _define
from raft.state.other_release import GapError, OtherRelease
from raft.testing.determinism import snapshot_bytes
from tests.unit.state.graphs import entry, restored
from tests.unit.state.versions import Node, load

SHOP = """
KEEP, UNSET, UNDECLARED = sentinel("KEEP"), sentinel("UNSET"), sentinel("UNDECLARED")

@dataclass(frozen=True)
class Point:
    x: int

@dataclass
class Shop(StateMachine):
    PRICES = frozendict(tea=3)
    name: str | None | UNSET = UNSET
    options: frozendict[str, int] = frozendict(milk=1)
    places: frozendict[Point, Any] = field(default_factory=frozendict)
    rows: list[Any] = field(default_factory=list)

    @command
    def rename(self, name: str | None = KEEP) -> str | None | UNSET:
        if name is not KEEP:
            self.name = name
        return self.name

    @command
    def add(self, value: Mapping = frozendict()) -> Any:
        self.rows.append(value)
        return value
"""


@pytest.fixture
def app():
    return load(SHOP)


def lines(machine):
    return snapshot_bytes(machine).splitlines()[2:]


def test_a_frozendict_keeps_its_type_and_order_in_a_call_and_a_snapshot(app):
    shop, value = app.Shop(), frozendict({"sugar": [2], (1, 2): frozendict(), app.Point(1): 3})

    result = app.Shop.connect(Node(shop)).add(value)
    copy = restored(app.Shop(), shop)

    assert repr(result) == repr(copy.rows[0]) == repr(value)
    assert copy.digest() == shop.digest()


def test_the_format_is_fixed(app):
    assert app.Shop.add.encode(frozendict(b=app.KEEP, a=1)) == (
        b'@add !{"value":["frozendict","b",{":sentinel":"KEEP"},"a",1]}'
    )


def test_an_export_shows_an_object_and_a_name(app):
    shop = app.Shop()
    shop.rows += [shop.rows, frozendict()]

    assert export_state(lines(shop)) == {
        "name": "UNSET",
        "options": {"milk": 1},
        "places": {},
        "rows": [{"$ref": "#/rows"}, {}],
    }


def test_the_mutable_values_of_a_frozendict_keep_their_identity(app):
    shop = app.Shop()
    shop.rows.append(frozendict(all=shop.rows))

    copy = restored(app.Shop(), shop)

    assert copy.rows[0]["all"] is copy.rows
    assert copy.digest() == shop.digest()


@pytest.mark.parametrize("depth", range(25, 32))
def test_a_key_is_complete_wherever_a_line_ends(app, depth):
    point = app.Point(app.Point(7))
    value = [point, frozendict({point: 1, (point,): 2}), point]
    for _ in range(depth):
        value = [value]
    shop = app.Shop(rows=value)

    copy = restored(app.Shop(), shop)

    assert copy == shop
    assert copy.digest() == shop.digest()


def test_a_key_that_is_no_constant_is_refused(app):
    key = app.Point(((((((1,),),),),),))

    with pytest.raises(TypeError, match="key of a frozendict"):
        app.Shop.add.encode(frozendict({key: 1}))
    with pytest.raises(TypeError, match=r"Shop.places: .*key of a frozendict"):
        app.Shop(places=frozendict({key: 1})).snapshot()


def test_an_unstorable_value_in_a_frozendict_is_named(app):
    with pytest.raises(TypeError, match=r"Shop.options\['a'\]: set"):
        app.Shop(options=frozendict(a=set())).snapshot()


@pytest.mark.parametrize("items", ['"a"', '"a",1,"a",2', '["list"],1'])
def test_a_malformed_frozendict_changes_nothing(app, items):
    shop = app.Shop()

    with pytest.raises(TypeError, match="cannot be read"):
        shop.apply(entry(f'@add {{"value":["frozendict",{items}]}}'.encode()))
    assert shop.rows == []


def test_a_shared_default_with_a_mutable_value_is_refused():
    with pytest.raises(TypeError, match="all calls would share"):
        load(SHOP.replace("Mapping = frozendict()", "Mapping = frozendict(a=[])")).Shop()


def test_a_class_with_a_migration_checks_the_items_of_a_frozendict():
    source = SHOP.replace("value: Mapping", "value: frozendict[str, int]")
    shop = load(source + "    @migration\n    def convert(self): pass").Shop()

    assert shop.add(frozendict(a=1)) == {"a": 1}
    with pytest.raises(TypeError, match=r"value\[...\] has a value of the type str"):
        shop.add(frozendict(a="1"))


def test_a_sentinel_keeps_its_identity(app):
    shop = app.Shop()
    proxy = app.Shop.connect(Node(shop))

    assert proxy.rename() is proxy.rename(app.KEEP) is app.UNSET
    assert restored(app.Shop(name="tea"), shop).name is app.UNSET
    assert proxy.rename(None) is proxy.rename() is None


def test_a_sentinel_passes_only_where_it_is_declared(app):
    with pytest.raises(TypeError, match="expected str or NoneType, but got sentinel"):
        app.Shop.rename.encode(app.UNSET)


@pytest.mark.parametrize("name", ["UNDECLARED", "KEEP"])
def test_an_undeclared_sentinel_cannot_be_stored(app, name):
    with pytest.raises(TypeError, match=rf"Shop.rows\[0\]: .*sentinel {name}.* annotation"):
        app.Shop(rows=[sentinel(name)]).snapshot()


def test_two_sentinels_cannot_have_one_name():
    with pytest.raises(TypeError, match="two sentinels are named KEEP"):
        load(SHOP.replace('sentinel("UNSET")', 'sentinel("KEEP")')).Shop()


def test_code_that_lacks_a_stored_sentinel_does_not_restore(app):
    other = load(SHOP.replace('"UNSET"', '"EMPTY"'))

    with pytest.raises(ValueError, match=r"Shop.name: .*sentinel UNSET"):
        restored(other.Shop(), app.Shop())


def test_a_call_with_a_new_sentinel_needs_the_new_release(app):
    new, old = _define(app.Shop), _define(load(SHOP.replace('"KEEP"', '"SAME"')).Shop)
    release = OtherRelease(new.schema, new.admission.description, old.admission.description)

    with pytest.raises(GapError, match="the sentinel KEEP"):
        release.fit(new.operations["rename"], app.Shop.rename.encode(app.KEEP), may_shorten=True)


def test_a_class_without_sentinels_declares_none():
    shop = load("@dataclass\nclass Shop(StateMachine):\n    total: int").Shop

    assert list(json.loads(_define(shop).admission.description)["classes"]) == ["Shop"]
