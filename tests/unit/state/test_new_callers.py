"""A caller sends the active release nothing that it lacks, and takes nothing misleading from it."""

from unittest.mock import Mock

import pytest

from raft import NotAppliedError, ResultTimeoutError
from raft.state import admission
from raft.state.admission import DESCRIBE
from tests.unit.state.versions import Host, load

OLD = """
class Size(enum.Enum):
    SMALL = 1

@dataclass
class Order:
    item: str = ""

@dataclass
class Report:
    total: int = 0

@dataclass
class Shop(StateMachine):
    orders: list[Order] = field(default_factory=list)

    @command
    def add(self, orders: list[Order], size: Size | None = None) -> None:
        self.orders += orders

    @query
    def get(self) -> list[Order]:
        return self.orders

    @query
    def report(self) -> Report:
        return Report(len(self.orders))
"""
FIELD = OLD.replace('= ""', '= ""\n    tags: list = field(default_factory=list)')
PARAMETER = OLD.replace("= None)", "= None, count: float = 0)")
METHOD = "\n    @command\n    def clear(self) -> int:\n        return 7\n"
MIGRATION = "\n    @migration\n    def fill(self):\n        pass\n"
RENAMED = OLD.replace("Order", "Sale") + '    renamed = {"Order": "Sale"}'


def call(source, host, expression, timeout=0, **options):
    module = load(source)
    shop = module.Shop.connect(host, timeout=timeout, **options)
    return eval(f"shop.{expression}", vars(module) | {"shop": shop})


@pytest.fixture
def host():
    return Host(load(OLD).Shop())


HELD = {
    "the command clear": (OLD + METHOD, "clear()"),
    "Order.tags": (FIELD, "add([Order(tags=[1])])"),
    "add.count": (PARAMETER, "add([], count=0.0)"),
    "Size.BIG": (OLD.replace("= 1", "= 1\n    BIG = 2"), "add([], Size.BIG)"),
    "the class Sale": (RENAMED, "add([Sale()])"),
    "the type of Order.item": (OLD.replace("item: str", "item: str | int"), "add([Order(1)])"),
    "the type of its result": (OLD.replace("-> list[Order]", "-> list[str]"), "get()"),
    "Report.mean": (OLD.replace("= 0", "= 0\n    mean: int = 0"), "report()"),
    "the migration fill": (FIELD + MIGRATION, "get()"),
    "a default for add.orders": (OLD.replace("[Order], ", "[Order] = None, "), "add()"),
}


@pytest.mark.parametrize("gap", HELD)
def test_a_call_that_needs_newer_code_is_not_sent(host, gap):
    with pytest.raises(NotAppliedError, match=f"lacks {gap}.*health check"):
        call(HELD[gap][0], host, HELD[gap][1])

    assert (host.log, host.questions) == ([], [DESCRIBE])


SENT = {
    "a default parameter": (PARAMETER, "add([], count=0)"),
    "a new stored field": (FIELD, "get()"),
    "an unrelated migration": (FIELD + MIGRATION, "report()"),
    "a renamed class": (RENAMED, "get()"),
    "a wider result": (OLD.replace("-> list[Order]", "-> Sequence[Order] | None"), "get()"),
    "a wider field": (OLD.replace("total: int", "total: float"), "report()"),
    "a narrower field": (OLD.replace("total: int", "total: Literal[0, 1]"), "report()"),
}


@pytest.mark.parametrize("change", SENT)
def test_other_calls_do_not_wait(host, change):
    call(SENT[change][0], host, SENT[change][1])

    assert len(host.log + host.questions) == 2


def test_omitting_a_container_keeps_shared_records_shared(host):
    call(FIELD, host, "add([Order('a'), *[Order('b')] * 2])")

    _, second, third = host.machine.orders
    assert second is third
    assert vars(second) == {"item": "b"}


def test_a_call_with_an_operation_id_is_never_shortened(host):
    with pytest.raises(NotAppliedError, match=r"Order\.tags"):
        call(FIELD, host, "add([Order()])", operation_id="a")


def test_a_waiting_call_is_sent_after_the_switch(host, monkeypatch):
    def switch_at_the_third_question():
        if len(host.questions) == 2:
            host.machine = load(OLD + METHOD).Shop()
        return {"release_state": "active"}

    monkeypatch.setattr(admission, "_POLL_INTERVAL", 0)
    host.stats = switch_at_the_third_question

    assert call(OLD + METHOD, host, "clear()", timeout=60) == 7


@pytest.mark.parametrize(("state", "questions"), [("", 0), ("active", 1), ("standby", 2)])
def test_a_caller_stops_asking_once_its_own_code_is_known_to_be_active(host, state, questions):
    host.state = state
    for _ in range(5):
        host.machine.connect(host).add([])

    assert len(host.questions) == questions


@pytest.mark.parametrize(
    ("newer", "error"),
    [(FIELD, NotAppliedError), (OLD + MIGRATION, TypeError)],
    ids=["field", "migration"],
)
def test_a_caller_that_is_visibly_behind_does_not_wait_for_a_removed_method(newer, error):
    host = Host(load(newer).Shop())

    with pytest.raises(error, match="clear"):
        call(OLD + METHOD, host, "clear()", timeout=5)
    assert host.questions == [DESCRIBE] * (1 + len(host.log))  # a refusal costs one more


def test_an_older_caller_still_sends_back_the_fields_that_it_lacks():
    new = load(FIELD)
    host = Host(new.Shop([new.Order("a", [1])]))

    call(OLD, host, "add(shop.get())")

    assert host.machine.orders == [new.Order("a", [1])] * 2


def test_a_node_that_cannot_describe_its_release_is_asked_once(host):
    host.query = Mock(side_effect=TypeError("Shop has no query ':release'"))
    for _ in range(2):
        host.machine.connect(host).add([])

    assert (host.query.call_count, len(host.log)) == (1, 2)


def test_an_unanswered_question_does_not_make_the_outcome_of_a_command_unknown(host):
    host.query = Mock(side_effect=ResultTimeoutError("no leader"))

    with pytest.raises(NotAppliedError, match="not sent: no leader"):
        call(OLD, host, "add([])")


def test_a_caller_that_is_ahead_asks_for_the_release_once_a_second(host, monkeypatch):
    monkeypatch.setattr(admission, "_REFRESH_INTERVAL", 1000)
    shop = load(PARAMETER).Shop.connect(host)

    for _ in range(3):
        shop.add([])

    assert host.questions == [DESCRIBE]
