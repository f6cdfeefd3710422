"""The released format, and input that is not in it. Never change the vectors."""

import gc
import json
import random
import re
import sys
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from raft.state import StateMachine, command
from raft.testing.determinism import snapshot_bytes
from tests.amounts import amount
from tests.unit.state.graphs import CONSTANTS, Cell, Graph, entry, every_type, restored, survey
from tests.unit.state.legacy import legacy_digest, legacy_snapshot

ROOT = Path(__file__).parents[3]
VECTORS = ROOT / "tests/vectors/state"


def test_the_legacy_snapshot_is_read():
    data = (VECTORS / "snapshot.bin").read_bytes()

    assert survey(restored(Graph(), data))[0] == survey(every_type())[0]


def test_the_legacy_writer_of_the_tests_writes_the_released_bytes():
    written = legacy_snapshot(every_type()).splitlines(keepends=True)
    written[1] = written[1].partition(b',":types"')[0] + b"}\n"  # which 0.5.0 ignores

    assert b"".join(written) == (VECTORS / "snapshot.bin").read_bytes()
    assert legacy_digest(every_type()).hex() == (VECTORS / "digest.txt").read_text().strip()


def test_the_released_tables_are_read_and_written():
    data = (VECTORS / "tables.bin").read_bytes()

    assert survey(restored(Graph(), data))[0] == survey(every_type())[0]
    assert snapshot_bytes(every_type()) == data
    assert data.splitlines(keepends=True)[1] == (VECTORS / "second_line.json").read_bytes()
    assert every_type().digest().hex() == (VECTORS / "tables_digest.txt").read_text().strip()


def test_the_released_commands_have_the_released_results():
    lines = (VECTORS / "commands.bin").read_bytes().splitlines()
    for value, line in zip(CONSTANTS, lines, strict=True):
        assert Graph.grow.encode(0, value) == line.replace(b" ", b" !", 1)
        assert Graph().apply(entry(line)) == json.loads(line.partition(b" ")[2])["gift"]


@dataclass
class Order:
    item: object

    def __post_init__(self):
        """Reading must never call this."""


@dataclass
class Shop(StateMachine):
    orders: list[Order | Graph] = field(default_factory=list)

    @command
    def add(self, order):
        self.orders.append(order)


def test_the_examples_of_the_reference_are_snapshots():
    page = (ROOT / "docs/formats.md").read_text("utf-8")
    tables, legacy = re.findall(r"```text\n(.*?)```", page, re.DOTALL)

    for example in tables, legacy:
        assert restored(Shop(), example.encode()).orders == [Order("tea"), Order("rye")]


def test_a_newer_format_is_refused():
    with pytest.raises(ValueError, match="newer version"):
        restored(Shop(), b"raft.state 12\n")


@pytest.mark.parametrize("write", [snapshot_bytes, legacy_snapshot])
def test_a_snapshot_that_lacks_its_last_lines_is_refused(write):
    machine = every_type()
    machine.roots[-3].clear()  # 5,000 numbers, which would only take time
    lines = write(machine).splitlines(keepends=True)
    for count in range(2, len(lines)):
        with pytest.raises(ValueError, match="incomplete"):
            restored(Graph(), b"".join(lines[:count]))
    assert gc.isenabled()


MALFORMED = [
    *(b"", b"3", b"@", b"@add", b"@add []", b"@add {}", b"@add \xff", b"@\xff {}"),
    *(
        b"@snapshot {}",
        b"@__init__ {}",
        b'@add {"order":1} 2',
        b'@add "{"',
        b'@add {"order":1,"self":2}',
    ),
    *(
        b'@add {"order":%b}' % tree
        for tree in (
            *(b"[]", b"{}", b'["set"]', b'["ref",0]', b'["list",{}]', b'["dict",1]'),
            *(b'["dict",["list"],1]', b'["dict",1,2,1,3]', b'{"Order":null}', b'{"Order":{}}'),
            *(b'{"Popen":{}}', b'{"Order":{"item":1,"more":2}}', b'["time","24:00:00"]'),
            b'["time","01:00:00",{"zone":"Europe"}]',
            b'["dict",{"Label":{"value":["ref",1]}},1]',
            b'["list",' * 100 + b"1" + b"]" * 100,
            b"[" * 100_000,
            b'"\\"",' + b'"a":{' * 100_000,
        )
    ),
]


@pytest.mark.parametrize("data", MALFORMED, ids=range(len(MALFORMED)))
def test_a_malformed_command_is_a_type_error_without_an_effect(data):
    shop = Shop()

    with pytest.raises(TypeError, match=r"Shop|StateMachine"):
        shop.apply(entry(data))
    assert shop == Shop()


def test_the_deepest_argument_can_be_saved_and_brackets_in_text_do_not_count():
    shop, value = Shop(), '\\"[' * 500
    for _ in range(99):
        value = (value,)
    shop.add(value)

    assert restored(Shop(), shop).orders == [value]
    with pytest.raises(TypeError, match=r"argument `order`.*too deeply"):
        shop.add((value,))


@pytest.mark.parametrize("text", ["\\", '"', '\\"', '\\\\"]', "]" * 200, "\udc80{"])
def test_no_text_before_a_value_changes_its_depth(text):
    value = ()
    for _ in range(97):
        value = (value,)

    Shop.add.encode([text, value])
    with pytest.raises(TypeError, match="too deeply"):
        Shop.add.encode([text, (value,)])


TOKEN = re.compile(rb'"[^"]*"|[-\d.]+|.', re.DOTALL)
NAMES = b"this antigravity os.system eval __class__ __dict__ __init__ add Order Shop this/x ../x"
PIECES = [*(b'"%b"' % i for i in NAMES.split()), b"{}", b"[]", b"null", b"-1", b"1e999", b""]


def mutate(data, chance):
    tokens = TOKEN.findall(data)
    words = [at for at, token in enumerate(tokens) if token not in b"[]{},:"]
    for _ in range(chance.choice([1, 1, 3])):
        at = chance.choice(words) if chance.random() < 0.9 else chance.randrange(len(tokens))
        tokens[at] = chance.choice([chance.choice(PIECES), tokens[chance.choice(words)]])
    return b"".join(tokens)


@contextmanager
def no_imports_or_constructors():
    calls = set()
    sys.setprofile(lambda frame, *_: calls.add(frame.f_code.co_name))
    try:
        yield
    finally:
        sys.setprofile(None)
    assert not calls & {"_find_and_load", "<module>", "__post_init__", "grow"}


@pytest.mark.parametrize("seed", range(amount(3, full=50)))
@pytest.mark.full(keep=1)
def test_damaged_input_runs_nothing_and_is_loaded_whole_or_not_at_all(seed):
    chance, refused, attempts = random.Random(seed), 0, 1000
    for _ in range(attempts):
        cell = Cell(chance.choice(CONSTANTS))
        order = Order([cell, {chance.choice(CONSTANTS): cell}, *chance.sample(CONSTANTS, 3)])
        write = chance.choice([snapshot_bytes, legacy_snapshot])
        first, defaults, *lines = write(Shop([order])).splitlines(keepends=True)
        body = b"".join(lines)
        snapshot = first + chance.choice(
            [defaults + mutate(body, chance), mutate(defaults + body, chance)]
        )
        log = entry(mutate(Shop.add.encode(order), chance))
        shop = Shop(before := ["untouched"])
        with no_imports_or_constructors():
            try:
                restored(shop, snapshot)
            except ValueError:
                refused += 1
                assert vars(shop) == {"orders": ["untouched"]}
                assert shop.orders is before
            other = Shop()
            with suppress(TypeError):
                other.apply(log)
        for machine in shop, other:
            assert restored(Shop(), machine).digest() == machine.digest()
    assert attempts / 2 < refused < attempts
