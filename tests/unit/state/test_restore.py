"""The rule: a restored machine behaves exactly like the saved one, or the user is told."""

import random
from collections import defaultdict
from copy import deepcopy
from unittest.mock import Mock

import pytest

from raft.state import reader, tables, values
from raft.testing.determinism import snapshot_bytes
from tests.amounts import amount
from tests.unit.state.graphs import (
    CONSTANTS,
    Graph,
    Link,
    entry,
    insert,
    plant,
    restored,
    set_limits,
    survey,
)
from tests.unit.state.versions import load

pytestmark = pytest.mark.slow

SEEDS = range(amount(25, full=500))


def check_history(seed, monkeypatch):
    chance, steady, restarted = random.Random(seed), Graph(), Graph()
    set_limits(monkeypatch, chance.choice([1, 5, 2048]), chance.choice([1, 100, 1 << 16]))
    for _ in range(25):
        gift = chance.choice(CONSTANTS)
        log = entry(Graph.grow.encode(chance.getrandbits(32), gift))
        for machine in steady, restarted:
            assert repr(Graph.grow.decode(machine.apply(log))) == repr(gift)
        if chance.random() < 0.3:
            restarted = restored(Graph([Link()]), restarted)
            assert restarted.digest() == steady.digest()
        assert survey(restarted)[0] == survey(steady)[0]
    return steady


@pytest.mark.parametrize("seed", SEEDS)
def test_a_machine_that_restarts_stays_equal_to_one_that_does_not(seed, monkeypatch):
    machine, chance = check_history(seed, monkeypatch), random.Random(seed)

    foreign = [{1}, defaultdict(list), print, type("Text", (str,), {})("a"), bytearray(), 1j]
    insert(chance.choice(survey(machine)[1][1:]), chance.choice(foreign), chance)
    with pytest.raises(TypeError, match=r"Graph\.roots\[.*cannot be stored"):
        machine.snapshot()


BUGS = {
    "shared containers part": (
        reader.StateReader._read_column,
        "map(self.objects.__getitem__, self._read_leaves(size))",
        "[[] if self.objects[i] == [] else self.objects[i] for i in self._read_leaves(size)]",
    ),
    "a deque loses its limit": (tables.TableWriter._heading, "each.maxlen", "None"),
    "a Counter becomes a dict": (
        tables.TableWriter._heading,
        "else [tag,",
        "else [tag.replace('Counter', 'dict'),",
    ),
    "a long dict changes its order": (
        reader.StateReader._read_tables,
        "batched(content, 2 * MAX_ROWS, strict=False):",
        "list(batched(content, 2 * MAX_ROWS, strict=False))[::-1]:",
    ),
    "a time loses its fold": (values._dump_time, "if value.fold", "if False"),
    "the machine refers to its draft": (
        reader.StateReader.fields,
        "append(machine)",
        "append(draft)",
    ),
    "a constant changes the digest": (
        tables.DigestWriter._is_written_in_place,
        "is_constant(record)",
        "False",
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_that_property_catches_a_planted_bug(bug, monkeypatch):
    plant(monkeypatch, *BUGS[bug])

    with pytest.raises(AssertionError):
        [check_history(seed, monkeypatch) for seed in SEEDS]


def test_a_long_chain_and_a_long_list_are_written_in_short_lines():
    chain = None
    for _ in range(3000):
        chain = Link(chain)
    machine = Graph([chain, ["x" * 100] * 3000])

    assert max(map(len, snapshot_bytes(machine).splitlines())) < 80_000
    assert restored(Graph(), machine).digest() == machine.digest()


PRICES = """
@dataclass(frozen=True)
class Prices:
    parts: tuple

@dataclass
class Shop(StateMachine):
    orders: list[Prices]
"""


@pytest.mark.parametrize("rows", [7, 50, 2048])
def test_a_shared_constant_is_examined_once_and_has_the_digest_of_its_copies(rows, monkeypatch):
    code = load(PRICES)
    prices = code.Prices(tuple(code.Prices((number,)) for number in range(50)))
    set_limits(monkeypatch, rows)
    expected = code.Shop([deepcopy(prices) for _ in range(20)]).digest()
    monkeypatch.setattr(tables, "is_constant", spy := Mock(wraps=tables.is_constant))

    assert code.Shop([prices] * 20).digest() == expected
    assert spy.call_count == 1
