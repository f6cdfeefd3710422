"""The habits of ordinary Python classes that a state machine must report early."""

import decimal

import pytest

from tests.unit.state.graphs import entry
from tests.unit.state.versions import load

SHOP = """
import itertools, threading

@dataclass(slots=True)
class Ticket:
    LIMIT = 5
    last = 0

@dataclass
class Shop(StateMachine):
    tickets: list[Ticket] = field(default_factory=list)
"""


def with_command(body, decorators="@command"):
    return load(f"{SHOP}    {decorators}\n    def run(self): {body}").Shop()


@pytest.mark.parametrize(
    ("last", "body"),
    [
        ("last = 0", "Ticket.last += 1; return Ticket.last"),
        ("last = 0", "Ticket.last = Ticket.last + 1; return Ticket.last"),
        ("last = 0", "return Ticket.issue()"),
        ("last: ClassVar = itertools.count(1)", "return next(Ticket.last)"),
    ],
)
def test_a_counter_on_a_class_is_refused_but_its_stored_commands_replay(last, body):
    if "issue" in body:
        last += "\n    @classmethod\n    def issue(cls): cls.last += 1; return cls.last"
    shop = load(f"{SHOP.replace('last = 0', last)}    @command\n    def run(self): {body}").Shop()

    with pytest.raises(TypeError, match=r"Ticket.last is a counter.* Count in a field of Shop"):
        shop.run()

    assert [shop.apply(entry(b"@run {}")) for _ in range(2)] == [1, 2]


def test_a_number_on_a_class_may_be_read_and_configured():
    setter = "last = 0\n    @classmethod\n    def configure(cls, limit): cls.LIMIT = limit"
    command = "    @command\n    def run(self): return Ticket.LIMIT + 1"

    assert load(SHOP.replace("last = 0", setter) + command).Shop().run() == 6


@pytest.mark.parametrize(("annotation", "count"), [("Ticket", 1), ("'Ticket | Pass'", 0)])
def test_a_subclass_that_no_annotation_names_is_reported_at_once(annotation, count, caplog):
    subclass = "\n@dataclass(slots=True)\nclass Pass(Ticket): pass"

    load(SHOP.replace("[Ticket]", f"[{annotation}]") + subclass).Shop()

    assert caplog.text.count("`Ticket | Pass`") == count


@pytest.mark.parametrize("decorators", ["@command\n    @classmethod", "@classmethod\n    @command"])
def test_a_classmethod_is_refused_by_name(decorators):
    with pytest.raises(TypeError, match="Remove @classmethod"):
        with_command("pass", decorators)


@pytest.mark.parametrize(
    "line",
    [
        "lock = threading.Lock()",
        "lock: threading.Lock = field(default_factory=threading.Lock)",
        "def __post_init__(self): self.lock = threading.RLock()",
    ],
)
def test_the_advice_for_a_lock_is_to_remove_it(line):
    with pytest.raises((TypeError, AttributeError), match="emove it, because commands"):
        load(f"{SHOP}    {line}").Shop()


def test_a_result_that_includes_a_long_chain_advises_an_id():
    shop = with_command("return list(itertools.accumulate(range(200), lambda i, _: [i]))[-1]")

    with pytest.raises(TypeError, match="return an id"):
        shop.run()


def test_a_direct_call_rounds_like_a_node():
    shop = with_command("return str(Decimal('0.125').quantize(Decimal('0.01')))")

    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP):
        assert shop.run() == "0.12"
