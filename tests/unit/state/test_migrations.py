"""Test migrations, and the refusal of data whose type has changed without one."""

import re
from contextlib import nullcontext
from datetime import datetime

import pytest

from raft.state.shapes import find_misfits, shape_of
from raft.testing.determinism import snapshot_bytes
from tests.unit.state.graphs import restored
from tests.unit.state.versions import Node, load

SHOP = """
class Row(TypedDict):
    size: int

@dataclass
class Flag:
    value: {annotation} = None

@dataclass
class Shop(StateMachine):
    flags: list[Flag] = field(default_factory=list)

    @command
    def save(self, flag: Flag) -> None:
        self.flags.append(flag)

    @command
    def add(self, value: {annotation}) -> None:
        self.flags.append(Flag(value))
"""
MIGRATION = """
    @migration
    def {}(self):
        for flag in self.flags:
            flag.value = {}
"""


def code(annotation, more="", **migrations):
    added = "".join(MIGRATION.format(*each) for each in migrations.items())
    return load(SHOP.format(annotation=annotation) + added + more)


def shop(module, *values):
    return module.Shop([module.Flag(each) for each in values])


def values_of(machine):
    return [each.value for each in machine.flags]


def test_migrations_run_once_in_the_order_of_the_class_and_a_new_machine_skips_them():
    old, first = shop(code("str"), "a"), code("str", z="flag.value + 'z'")
    both = code("str", z="flag.value + 'z'", b="flag.value + 'b'")

    assert values_of(restored(both.Shop(), old)) == ["azb"]
    in_steps = restored(both.Shop(), restored(first.Shop(), old))
    assert values_of(restored(both.Shop(), in_steps)) == ["azb"]
    assert values_of(restored(both.Shop(), shop(both, "new"))) == ["new"]


@pytest.mark.parametrize(
    ("expression", "words"),
    [
        ("1 / 0", "convert raised ZeroDivisionError"),
        ("self.now", "convert raised AttributeError"),
        ("[str(random.random())]", "two different states"),
        ("{flag.value}", r"cannot be saved: Shop.flags\[0\].value"),
        ("(flag.value,)", "type tuple"),
        ("[1]", r"Flag.value\[...\] has a value of the type int"),
    ],
)
def test_a_bad_migration_is_refused_and_changes_nothing(expression, words):
    new = shop(code("list[str]", convert=expression), ["kept"])

    with pytest.raises(ValueError, match=words):
        restored(new, shop(code("str"), "a"))

    assert values_of(new) == [["kept"]]


def test_code_that_lacks_a_migration_is_refused():
    with pytest.raises(ValueError, match="migration convert has run"):
        restored(code("str").Shop(), shop(code("str", convert="''")))


def test_a_new_migration_above_one_that_has_run_is_refused_unless_the_node_is_serving():
    old = shop(code("str", first="''"), "a")
    new = code("str", second="flag.value + 'b'", first="''").Shop()

    with pytest.raises(ValueError, match="migration second is above one that has run"):
        restored(new, old)
    new._raft_status.is_serving = True
    assert values_of(restored(new, old)) == ["ab"]


OWN_METHODS = """
    @query
    def first(self) -> Flag:
        return self.flags[0]

    @command
    def extend(self, flag: Flag) -> None:
        flag.value += "c"

    @migration
    def convert(self):
        self.first().value += "b"
        self.extend(self.flags[0])

    def restore_legacy(self, reader):
        self.add(reader.read().decode())
        self.convert()
"""


@pytest.mark.parametrize("is_legacy", [False, True])
def test_a_conversion_changes_the_real_records_through_marked_methods(is_legacy):
    old = b"a" if is_legacy else shop(code("str"), "a")

    machine = restored(code("str", OWN_METHODS).Shop(), old)

    assert values_of(machine) == ["abc"]
    assert machine.first() is not machine.flags[0]


CHANGES = [
    ("str", "list[str]", "de,en"),
    ("int", "Decimal", 5),
    ("float", "int", 1.5),
    ("datetime", "date", datetime(2030, 1, 1)),
    ("list[str]", "list[int]", [None, "1"]),
    ("dict[str, int]", "dict[int, int]", {"1": 1}),
    ("dict[str, list[int | None]]", "Mapping[str, Sequence[int]]", {"a": [None]}),
    ("tuple[int, int]", "tuple[int, int, int]", (1, 2)),
    ("tuple[int, ...]", "tuple[str, ...]", (1, 2)),
    ("dict", "Row", {"size": "big"}),
    ("dict", "Counter[str]", {"a": 1}),
    ("Literal['a', 'b']", "Literal['a']", "b"),
    ("str", "Optional[NewType('Id', int)]", "1"),
]


@pytest.mark.parametrize(("old", "new", "value"), CHANGES)
def test_a_changed_type_is_refused_in_a_snapshot_and_from_an_older_caller(old, new, value):
    before, node = code(old), Node(code(new, convert="None").Shop())

    with pytest.raises(ValueError, match=r"Flag.value is declared as .* @migration"):
        restored(code(new).Shop(), shop(before, value))
    with pytest.raises(TypeError, match="older code"):
        before.Shop.connect(node).add(value)
    with pytest.raises(TypeError, match="older code"):
        before.Shop.connect(node).save(before.Flag(value))
    assert node.machine.flags == []


@pytest.mark.parametrize(
    ("old", "new", "values"),
    [
        ("int", "float", [1, True]),
        ("str", "str", [1]),
        ("str", "str | bytes", ["a", 1, None]),
        ("list[str]", "Sequence[str]", [["a", None]]),
        ("Any", "dict[str, Hashable]", [{"a": 1}]),
        ("str", "list[str]", []),
    ],
)
def test_values_that_fit_or_never_did_are_accepted(old, new, values):
    assert values_of(restored(code(new).Shop(), shop(code(old), *values))) == values


def test_only_a_class_with_migrations_checks_its_arguments_and_it_allows_defaults():
    plain, strict = code("list[int]"), code("list[int]", convert="[]")
    machines = plain.Shop(), strict.Shop()

    machines[0].add(["as in 0.5.0"])
    machines[1].save(strict.Flag())

    assert [*map(values_of, machines)] == [[["as in 0.5.0"]], [None]]


def test_shapes_are_frozen():
    shape = shape_of(dict[str, tuple[int, float] | None], dict)

    assert shape == [["dict", [["str"]], [[":tuple", [["int"]], [["float"]]], ["NoneType"]]]]
    assert find_misfits({"a": (1, "2"), 3: None}, shape) == {
        ("[...][1]", "str"),
        (".keys()", "int"),
    }


def test_a_snapshot_of_0_5_0_only_gets_a_warning(caplog):
    data = re.sub(rb',":types".*', b"}", snapshot_bytes(shop(code("str"), "a")))

    assert values_of(restored(code("list[str]").Shop(), data)) == ["a"]
    assert "Flag.value is declared as list[str]" in caplog.text


@pytest.mark.parametrize("converts", [True, False])
def test_a_conversion_in_restore_is_checked_after_it_has_run(converts):
    more = f"""
    def restore(self, reader):
        super().restore(reader)
        self.flags[0].value = ["a"] if {converts} else "a"
"""
    machine = restored(code("list[str]", more).Shop(), shop(code("str"), "a"))

    with nullcontext() if converts else pytest.raises(ValueError, match="@migration"):
        machine._raft_status.finish_restore()


MOVED = """
@dataclass
class Flag:
    value: str

@dataclass
class Shop(StateMachine):
    names: list[str] = field(default_factory=list)
    unused: Flag | None = None
    renamed = {"Shop.flags": None}

    @migration
    def drop_empty_flags(self):
        self.flags = [flag for flag in self.flags if flag.value]

    @migration
    def move_names(self):
        self.names = [flag.value for flag in self.flags]
"""


def test_migrations_see_a_discarded_field():
    machine = restored(load(MOVED).Shop(), shop(code("str"), "a", ""))

    assert vars(machine) == {"names": ["a"], "unused": None}


def test_a_migration_gets_no_placeholder_for_a_class_that_no_annotation_names():
    source, old = MOVED.replace("Flag | None", "None"), shop(code("str"), "a")

    with pytest.raises(ValueError, match=r"Shop\.flags cannot be read.*no Flag"):
        restored(load(source.replace("in self.flags", "in getattr(self, 'flags', [])")).Shop(), old)
    assert restored(load(source.replace("in self.flags", "in []")).Shop(), old).names == []


def test_a_migration_cannot_miss_an_undeclared_field_that_has_its_default():
    source = MOVED.replace('"Shop.flags": None', "").replace(
        "in self.flags", "in getattr(self, 'flags', [])"
    )

    with pytest.raises(ValueError, match="list it in `renamed`"):
        restored(load(source).Shop(), shop(code("str")))


def test_a_class_with_slots_is_told_why_a_discarded_field_is_missing():
    with pytest.raises(ValueError, match="remove slots=True from Shop"):
        restored(load(MOVED.replace("class\n", "class(slots=True)\n")).Shop(), shop(code("str")))


@pytest.mark.parametrize(
    "method",
    [
        "@migration\n    def m(self, extra): pass",
        "@migration\n    async def m(self): pass",
        "@migration\n    @command\n    def m(self): pass",
        "@command\n    @migration\n    def m(self): pass",
        "@classmethod\n    @migration\n    def m(self): pass",
    ],
)
def test_a_migration_must_be_a_plain_method(method):
    with pytest.raises(TypeError, match="must be a plain"):
        code("str", f"\n    {method}").Shop()


def test_a_development_node_starts_without_a_failed_migration_and_tries_it_again(caplog):
    machine = code("str", convert="1 / 0").Shop()
    machine._raft_status.is_development = True

    restored(machine, shop(code("str"), "a"))

    assert "unconverted data, because the migration convert raised" in caplog.text
    assert values_of(restored(code("str", convert="'b'").Shop(), machine)) == ["b"]


def test_two_migrations_with_one_name_are_refused():
    with pytest.raises(TypeError, match="two migrations are named forwards"):
        code("str", MIGRATION.format("forwards", "'b'"), forwards="'a'")


COPIED = """
@dataclass(frozen=True)
class Flag:
    text: str = ""

@dataclass
class Shop(StateMachine):
    flags: list[Flag] = field(default_factory=list)
    renamed = {"Flag.value": None}

    @migration
    def copy_flags(self):
        self.flags = [replace(flag) for flag in self.flags]

    @migration
    def move_value(self):
        self.flags = [Flag(getattr(flag, "value", "")) for flag in self.flags]
"""


def test_a_migration_cannot_silently_miss_a_discarded_field_that_a_copy_has_dropped():
    old = shop(code("str"), "a")
    with pytest.raises(ValueError, match="Change the record itself"):
        restored(load(COPIED).Shop(), old)

    (flag,) = restored(load(COPIED.replace("replace(flag)", "flag")).Shop(), old).flags

    assert (flag.text, hasattr(flag, "value")) == ("a", False)
