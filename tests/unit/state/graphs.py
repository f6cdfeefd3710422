"""A machine that builds random object graphs, and a description of graphs that is not ours."""

import inspect
import io
import random
import sys
import textwrap
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from raft import Log
from raft.state import StateMachine, command, reader, tables
from raft.testing.determinism import snapshot_bytes


class Status(Enum):
    OPEN, PAID = "open", "paid"


class Size(IntEnum):
    SMALL, LARGE = 0, 1


@dataclass(frozen=True)
class Label:
    value: Any = None


@dataclass(eq=False)
class Link:
    target: Any = None
    label: Label = Label(0)


@dataclass(slots=True)
class Cell:
    number: int = 0  # gets values of any type


NUMBERS = [0, True, -1, 2**63 - 1, 2**63, -(2**63), 3**99, 1.0, -0.0, 1e-7, float("-inf")]
TEXTS = ["", "ref", 'a "b"\r\n\\', "ü\u2028😀", "\udc80", b"", b"\0\xff\n"]
TIMES = [
    date(2030, 2, 1),
    time(23, 59, 1, 5, fold=1),
    time(8, tzinfo=ZoneInfo("Asia/Tokyo")),
    timedelta(days=-3, microseconds=1),
    datetime(2030, 2, 1),
    datetime(2030, 2, 1, tzinfo=UTC),
    datetime(2030, 2, 1, tzinfo=timezone(timedelta(minutes=330))),
    datetime(2030, 2, 1, tzinfo=timezone(timedelta(hours=-5), "EST")),
    datetime(2030, 11, 3, 1, 30, fold=1, tzinfo=ZoneInfo("America/New_York")),
]
OTHERS = [None, Decimal("2.50"), Decimal("1E+2"), UUID(int=9), Status.PAID, Size.SMALL, ()]
CONSTANTS = [*NUMBERS, *TEXTS, *TIMES, *OTHERS, Label(), Label((1, Label("a")))]
MUTABLES = [list, dict, Counter, OrderedDict, deque, lambda: deque(maxlen=2), Link, Cell]


def survey(root):
    """Return a graph's types, values, order and sharing as a list, and its mutable objects."""
    description, mutables, queue = [], {}, deque([root])
    while queue:
        value = queue.popleft()
        if id(value) in mutables:
            description.append(("again", list(mutables).index(id(value))))
        elif (children := _children(value)) is None:
            description.append(repr(value))
        else:
            description.append((type(value), len(children), getattr(value, "maxlen", None)))
            queue += children
            if not isinstance(value, tuple | Label):
                mutables[id(value)] = value
    return description, list(mutables.values())


def _children(value):
    if is_dataclass(value):
        return [getattr(value, each.name) for each in fields(value)]
    if isinstance(value, dict):
        return [*value, *value.values()]
    return list(value) if isinstance(value, list | tuple | deque) else None


def insert(owner, value, chance):
    if is_dataclass(owner):
        setattr(owner, chance.choice(fields(owner)).name, value)
    elif isinstance(owner, dict):
        key = chance.choice(CONSTANTS)
        owner[chance.choice([key, key, (0, key), Label(key), Link(owner)])] = value
    else:
        owner.append(value)


@dataclass
class Graph(StateMachine):
    roots: list[Status | Size | Label | Link | Cell] = field(default_factory=list)

    @command
    def grow(self, seed: int, gift: Any) -> Any:
        """Change some objects, chosen by their positions. So any difference has consequences."""
        chance, mutables = random.Random(seed), survey(self)[1]
        for owner in chance.choices(mutables[1:], k=4):
            new, old = chance.choice(MUTABLES)(), chance.choice(mutables)
            constant = chance.choice([*CONSTANTS, float("nan")])
            value = chance.choice([new, new, new, old, gift, constant])
            insert(owner, chance.choice([value, value, (value,), Label(value)]), chance)
            if isinstance(owner, dict) and chance.random() < 0.1:
                owner.pop(next(iter(owner)))
        return gift


def entry(data):
    return Log(1, 1, data=data, appended_at=1_900_000_000_123_456_789)


def restored(target, source):
    target.restore(io.BytesIO(source if isinstance(source, bytes) else snapshot_bytes(source)))
    return target


def set_limits(monkeypatch, rows, line_bytes=1 << 16):
    """Make tables and lines end early, as they do in a large state."""
    monkeypatch.setattr(tables, "MAX_ROWS", rows)
    monkeypatch.setattr(reader, "MAX_ROWS", rows)
    monkeypatch.setattr(tables, "_LINE_BYTES", line_bytes)


def every_type():
    """Return the machine of the frozen vectors. Do not change it."""
    row, chain = Cell(1), None
    for _ in range(40):
        chain = Link(chain)
    tables = [{"b": row, (1, 2): row}, Counter("aab"), OrderedDict(z=1, a=2), deque([1], 3)]
    machine = Graph([*CONSTANTS, float("nan"), *tables, chain, list(range(5000))])
    machine.roots += [Link(machine), CONSTANTS[-1]]
    return machine


def plant(monkeypatch, function, old, new):
    """Put a bug into a function, by replacing a part of its source."""
    source, space = textwrap.dedent(inspect.getsource(function)), {}
    assert source.count(old) == 1
    exec(source.replace(old, new), vars(sys.modules[function.__module__]).copy(), space)
    monkeypatch.setattr(function, "__code__", space[function.__name__].__code__)
