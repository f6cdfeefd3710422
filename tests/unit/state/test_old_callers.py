"""A web server that is one deployment behind damages nothing."""

import re
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from raft import NotAppliedError, NotLeaderError, OutcomeUnknownError
from raft.state.admission import DESCRIBE, ENCODERS
from tests.unit.state.graphs import restored
from tests.unit.state.versions import Host, Node, load

GUIDE = (Path(__file__).parents[3] / "docs/dataclass-reference.md").read_text()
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


def caller_after_a_switch(old_source, new_source, order):
    """Return a host, and a proxy that has seen its own code active there before the switch."""
    old, new = load(old_source), load(new_source)
    host = Host(old.Shop())
    shop = old.Shop.connect(host)
    shop.save(old.Order("tea"))
    host.machine, host.questions = new.Shop(eval(order, vars(new))), []
    return host, shop


WITH_TAGS = OLD.replace("# more", "tags: list[str] = field(default_factory=list)")
AS_TEXT = OLD.replace("-> Order", "-> str").replace("return self.order", "return self.order.item")
MISREAD = {
    "a new type": (OLD, OLD.replace(": str", ": bool") + MIGRATION, "Order(False)", "Order.item"),
    "new items": (WITH_TAGS, WITH_TAGS.replace("[str]", "[int]"), "Order('', [1])", "Order.tags"),
    "a moved field": (WITH_TAGS, OLD + MIGRATION, "Order('tea')", "Order.tags"),
    "another result": (OLD, AS_TEXT, "Order('tea')", "the type of the result"),
}


@pytest.mark.parametrize("change", MISREAD)
def test_a_result_that_the_caller_would_misread_raises(change):
    *versions, name = MISREAD[change]
    _, shop = caller_after_a_switch(*versions)

    for _ in range(2):
        with pytest.raises(TypeError, match=f"has run.* has changed {name}"):
            shop.get()


@pytest.mark.parametrize(
    ("old", "new", "item"),
    [(OLD, OLD.replace(": str", ": str | None"), None), (WITH_TAGS, OLD, "")],
)
def test_a_wider_type_or_a_removed_field_is_readable_without_a_migration(old, new, item):
    _, shop = caller_after_a_switch(old, new, f"Order({item!r})")

    assert shop.get().item == item


@pytest.mark.parametrize("new", [OLD, OLD + MIGRATION], ids=["same code", "newer code"])
def test_a_value_that_merely_contradicts_its_annotation_costs_one_question(new):
    host, shop = caller_after_a_switch(OLD, new, "Order(None)")

    assert [shop.get().item for _ in range(3)] == [None] * 3
    assert host.questions.count(DESCRIBE) == 1


def test_a_command_whose_result_cannot_be_checked_does_not_claim_to_be_unapplied():
    source = OLD + "\n    @command\n    def clear(self) -> int: pass\n"
    host, shop = caller_after_a_switch(source, source, "None")
    host.query = Mock(side_effect=NotLeaderError())

    with pytest.raises(OutcomeUnknownError, match="has run"):
        shop.clear()


def test_after_a_rollback_a_refused_call_is_sent_again_without_its_defaults():
    new = load(WITH_TAGS)
    host = Host(new.Shop())
    shop = new.Shop.connect(host)
    shop.save(new.Order("tea"))
    host.machine = load(OLD).Shop()

    shop.save(new.Order("rye"))
    with pytest.raises(TypeError, match=r"no Order\.tags"):
        shop.save(new.Order("oat", ["new"]))

    assert vars(host.machine.order) == {"item": "rye"}


@pytest.mark.parametrize(
    ("newer", "gap"),
    [
        (WITH_TAGS.replace("[str]", "[int]") + MIGRATION, "the type of Order.tags"),
        (OLD + MIGRATION + '    renamed = {"Order.tags": None}', "Order.tags"),
        (OLD, "Order.tags"),
    ],
    ids=["a new type", "a moved field", "a rollback"],
)
def test_the_check_before_a_commit_notices_a_later_switch(newer, gap):
    old = load(WITH_TAGS)
    host, order = Host(old.Shop()), old.Order("tea", ["a"])
    old.Shop.connect(host).save(order)
    request, admission = old.Shop.save.encode(order), ENCODERS[b"@save"]
    assert admission.check_again(host, request, 1) == request
    host.machine = load(newer).Shop()

    with pytest.raises(NotAppliedError, match=f"lacks {gap}"):
        admission.check_again(host, request, 1)
