"""A web server that is one deployment behind damages nothing."""

import re
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path

import pytest

from tests.unit.state.graphs import restored
from tests.unit.state.versions import Node, load

GUIDE = (Path(__file__).parents[3] / "docs/dataclasses.md").read_text()
OLD = """
@dataclass
class Order:
    item: str
    # more

@dataclass
class Shop(StateMachine):
    order: Order | None = None

    @command
    def save(self, order: Order) -> None:
        self.order = order

    @query
    def get(self) -> Order:
        return self.order
"""
NEW = """
Role = enum.Enum("Role", "ADMIN")

@dataclass
class User:
    name: str
    role: Role
""" + OLD.replace("# more", "owners: list[User] = field(default_factory=list)")
MIGRATION = "\n    @migration\n    def first(self): pass\n"


@pytest.mark.parametrize("decorator", ["@dataclass", "@dataclass(slots=True)"])
def test_a_record_that_is_sent_back_keeps_the_fields_that_its_caller_lacks(decorator, caplog):
    old, new = load(OLD.replace("@dataclass", decorator)), load(NEW + MIGRATION)
    ada = new.User("ada", new.Role.ADMIN)
    machine = new.Shop(new.Order("tea", [ada, ada]))
    shop = old.Shop.connect(Node(machine))

    order = shop.get()
    order.item = "rye"
    shop.save(order)

    assert (asdict(order), caplog.text) == ({"item": "rye"}, "")
    assert machine.order == new.Order("rye", [ada, ada])
    assert machine.order.owners[0] is machine.order.owners[1]


def test_a_copy_is_sent_with_one_warning(caplog):
    new = load(NEW)
    shop = load(OLD).Shop.connect(Node(new.Shop(new.Order("tea"))))

    for _ in range(2):
        shop.save(replace(shop.get(), item="rye"))

    assert caplog.text.count("record without Order.owners") == 1


def test_a_field_that_a_migration_may_have_moved_is_refused_instead_of_dropped():
    caller, machine = (
        load(NEW),
        load(OLD + MIGRATION + '    renamed = {"Order.owners": None}').Shop(),
    )

    with pytest.raises(TypeError, match=r"no Order\.owners"):
        caller.Shop.connect(Node(machine)).save(caller.Order("tea"))


@pytest.mark.parametrize("source", [OLD, OLD + MIGRATION], ids=["plain", "with a migration"])
def test_the_recipe_for_a_rename_fails_no_request(source):
    first, second = re.findall(r"^\d\. .*?`(renamed = .*?)`", GUIDE, re.MULTILINE)
    sources = source, f"{source}    {first}", f"{source.replace('item', 'sku')}    {second}"
    versions = [*map(load, sources)]
    machine = versions[0].Shop(versions[0].Order("tea"))

    for old, new in pairwise(versions):
        machine = restored(new.Shop(), machine)
        for caller in old, new:
            shop = caller.Shop.connect(Node(machine))
            shop.save(shop.get())
            assert shop.get() == caller.Order("tea")
