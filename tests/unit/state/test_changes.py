"""The rule of change: each edit is refused, or the state equals that of a plain model.

A history draws edits of one record class, with and without the right declaration, amid writes,
restarts, old backups and old callers. The model identifies a field by a number, and holds its value
as a plain integer, which the field's type only presents. No correct edit may be refused.
"""

import itertools
import random
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, dataclass, field

import pytest

from raft.state import conversion, methods, newer_fields, reader, shapes
from raft.testing.determinism import snapshot_bytes
from tests.amounts import amount
from tests.unit.state.graphs import plant, restored
from tests.unit.state.versions import Node, load

SEEDS = range(amount(12, full=300))
# For each annotation: the expressions that present an integer, and that get it back.
TYPES = {
    "int": ("{}", "({} + 0)"),
    "str": ("str({})", "int({}.strip())"),
    "list[int]": ("[{}]", "({}[0] + 0)"),
    "list[str]": ("[str({})]", "int({}[0].strip())"),
    "dict[str, int]": ("dict(n={})", "{}['n']"),
}
SOURCE = """
@dataclass
class Row:
{fields}

@dataclass
class Table(StateMachine):
    rows: dict[int, Row] = field(default_factory=dict)
    renamed = {renamed}

    @command
    def save(self, key: int, row: Row) -> None:
        self.rows[key] = row

    @query
    def get(self, key: int) -> Row:
        return self.rows[key]
"""
MIGRATION = """
    @migration
    def step_{number}(self):
        for row in self.rows.values():
            if getattr(row, "{source}", None) is not None:
                row.{target} = {value}
"""


@dataclass
class Code:
    """One commit. A *column* is a declared field, which a move replaces with another."""

    columns: dict = field(default_factory=dict)  # the model's field -> its column
    names: dict = field(default_factory=dict)  # column -> all its names, ending with today's
    types: dict = field(default_factory=dict)  # column -> annotation
    migrations: list = field(default_factory=list)  # (source, target, old type, new type)
    discarded: set = field(default_factory=set)

    def name(self, number):
        return self.names[self.columns[number]][-1]

    def present(self, number, value):
        return value and eval(TYPES[self.types[self.columns[number]]][0].format(value))

    def build(self):
        renamed, steps = {}, []
        for column, (*earlier, name) in self.names.items():
            renamed |= {f"Row.{each}": name for each in earlier}
            if column in self.discarded:
                renamed[f"Row.{name}"] = None
        for number, (source, target, old, new) in enumerate(self.migrations):
            names = {"source": self.names[source][-1], "target": self.names[target][-1]}
            value = TYPES[new][0].format(TYPES[old][1].format(f"row.{names['source']}"))
            steps.append(MIGRATION.format(number=number, value=value, **names))
        fields = [
            f"    {self.names[i][-1]}: {self.types[i]} | None = None" for i in self.columns.values()
        ]
        return load(SOURCE.format(fields="\n".join(fields), renamed=renamed) + "".join(steps))


class History:
    def __init__(self, seed):
        self.draw, self.numbers = random.Random(seed), itertools.count(1)
        self.code, self.model, self.backups = Code(), {}, []
        self.add(self.code, None, True)
        self.module = self.code.build()
        self.machine, self.previous = self.module.Table(), (self.code, self.module)
        self.write()

    # ---- the edits ----

    def _new_column(self, code, annotation):
        column = next(self.numbers)
        code.names[column], code.types[column] = [f"field_{column}"], annotation
        return column

    def add(self, code, _number, _is_declared):
        code.columns[next(self.numbers)] = self._new_column(code, self.draw.choice(list(TYPES)))

    def rename(self, code, number, is_declared):
        names = code.names[code.columns[number]]
        names[-1:] = [*names[-1:] * is_declared, f"field_{next(self.numbers)}"]

    def remove(self, code, number, is_declared):
        column = code.columns.pop(number)
        code.discarded |= {column} if is_declared else set()
        self.add(code, None, True)  # so that one remains

    def retype(self, code, number, is_declared):
        old = code.types[column := code.columns[number]]
        code.types[column] = new = self.draw.choice([each for each in TYPES if each != old])
        code.migrations += [(column, column, old, new)] * is_declared

    def move(self, code, number, is_declared):
        annotation = code.types[source := code.columns[number]]
        code.columns[number] = target = self._new_column(code, annotation)
        if is_declared:
            code.discarded.add(source)
            code.migrations.append((source, target, annotation, annotation))

    # ---- the events ----

    def edit(self):
        code, is_declared = deepcopy(self.code), self.draw.random() < 0.7
        edit = self.draw.choice([self.add, self.rename, self.remove, self.retype, self.move])
        edit(code, self.draw.choice(list(code.columns)), is_declared)
        self._deploy(code, is_correct=is_declared)

    def revert(self):
        self._deploy(self.previous[0], is_correct=False)

    def _deploy(self, code, is_correct):
        """Try any edit. Go on only with a correct one, so that nothing later may be refused."""
        module = code.build()
        try:
            machine = restored(module.Table(), self.machine)
        except ValueError as error:
            assert not is_correct, error  # noqa: PT017 - a refusal is one of two valid outcomes
            return
        if is_correct:
            self.previous = self.code, self.module
            self.code, self.module, self.machine = code, module, machine
            self._forget_removed_fields()
        else:
            self.check(code, machine)
            assert len(code.migrations) >= len(self.code.migrations)

    def _forget_removed_fields(self):
        for row in self.model.values():
            for number in row.keys() - self.code.columns.keys():
                del row[number]

    def write(self):
        code, key = self.code, self.draw.randrange(3)
        row = self.model[key] = {number: next(self.numbers) for number in code.columns}
        self.machine.connect(Node(self.machine)).save(
            key, self.module.Row(**{code.name(i): code.present(i, row[i]) for i in row})
        )

    def write_from_an_old_caller(self):
        (code, module), key = self.previous, self.draw.choice(list(self.model))
        number, value = self.draw.choice(list(code.columns)), next(self.numbers)
        table = module.Table.connect(Node(self.machine))
        with suppress(TypeError):
            row = table.get(key)
            setattr(row, code.name(number), code.present(number, value))
            table.save(key, row)
            self.model[key][number] = value

    def restart(self):
        self.machine = restored(self.module.Table(), self.machine)

    def back_up(self):
        self.backups.append((snapshot_bytes(self.machine), deepcopy(self.model)))

    def restore(self):
        if self.backups:
            data, self.model = deepcopy(self.draw.choice(self.backups))
            restored(self.machine, data)
            self._forget_removed_fields()

    def check(self, code, machine):
        assert all(row.keys() <= code.columns.keys() for row in self.model.values())
        assert {key: asdict(row) for key, row in machine.rows.items()} == {
            key: {code.name(i): code.present(i, row.get(i)) for i in code.columns}
            for key, row in self.model.items()
        }

    def run(self):
        events = [self.write, self.restart, self.back_up, self.restore, self.revert]
        events += [self.edit, self.write_from_an_old_caller] * 3
        for _ in range(50):
            self.draw.choice(events)()
            self.check(self.code, self.machine)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_edit_is_refused_or_the_state_equals_the_model(seed):
    History(seed).run()


BUGS = {
    "a migration runs again": (conversion.Conversion.__init__, " if name not in done]", "]"),
    "migrations run backwards": (
        conversion.Conversion._migrate,
        "in self._pending",
        "in self._pending[::-1]",
    ),
    "items are not checked": (shapes._parts, "list | tuple | deque", "deque"),
    "a changed type is accepted": (
        conversion.Conversion.check_types,
        "self._refuse(reason)",
        "pass",
    ),
    "a field is discarded too early": (reader.DraftReader.draft, "] = value", "] = None"),
    "an old shape is stored": (methods.Operation._check_shapes, "in objects", "in ()"),
    "an old caller erases a field": (newer_fields.NewerFields.of, "id(record)", "0"),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_that_property_catches_a_planted_bug(bug, monkeypatch):
    plant(monkeypatch, *BUGS[bug])

    with pytest.raises((AssertionError, ValueError)):
        [History(seed).run() for seed in range(100)]
