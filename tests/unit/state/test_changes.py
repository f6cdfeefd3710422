"""The rule of change: each edit is refused, or the state equals that of a plain model.

A history draws edits of one record class, with and without the right declaration, amid writes,
restarts, old backups and old callers. The model identifies a field by a number, and holds its value
as a plain integer, which the field's type only presents. No correct edit may be refused.

A correct edit reaches three hosts in any order, and its switch may fail. Meanwhile, a write from a
deployed host is stored once or raises `NotAppliedError`, and a read is right or raises that.
"""

import itertools
import random
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict, dataclass, field

import pytest

from raft import NotAppliedError
from raft.state import admission, conversion, methods, newer_fields, other_release, reader, shapes
from raft.testing.determinism import snapshot_bytes
from tests.amounts import amount
from tests.unit.state.graphs import plant, restored
from tests.unit.state.versions import Host, Node, load

pytestmark = pytest.mark.slow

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
            machine = self._roll_out(code, module)
            self.previous = self.code, self.module
            self.code, self.module, self.machine = code, module, machine
            self._forget_removed_fields()
        else:
            self.check(code, machine)
            assert len(code.migrations) >= len(self.code.migrations)

    def _roll_out(self, code, module):
        """Deploy each host's node and web server in any order. Return the new machine."""
        hosts, callers, nodes = [Host(self.machine) for _ in range(3)], [], []
        steps = [(deployed, host) for host in hosts for deployed in (callers, nodes)]
        active = self.machine
        for deployed, host in self.draw.sample(steps, len(steps)):
            deployed.append(host)
            if deployed is nodes and len(nodes) == 2:
                if self.draw.random() < 0.5:  # the first switch fails after the seal
                    host.inherited, host.state = restored(module.Table(), active), "sealed"
                    self._call_from_new_code(code, module, host)
                    host.state = "standby"
                    self._call_from_new_code(code, module, host)
                active = restored(module.Table(), active)
            for each in hosts:
                is_active = (each in nodes) == (len(nodes) >= 2)
                each.machine, each.state = active, "active" if is_active else "standby"
            for each in callers:
                refusals = self._call_from_new_code(code, module, each)
                assert not refusals or active is self.machine
        return active

    def _call_from_new_code(self, code, module, host):
        """Read and write a row, and return the number of refusals."""

        def present(row):
            return module.Row(**{code.name(i): code.present(i, row.get(i)) for i in code.columns})

        table, key = module.Table.connect(host, timeout=0), self.draw.choice(list(self.model))
        row = {i: next(self.numbers) for i in code.columns if self.draw.random() < 0.7}
        entries, refusals = len(host.log), 2
        with suppress(NotAppliedError):
            assert table.get(key) == present(self.model[key])
            refusals -= 1
        with suppress(NotAppliedError):
            table.save(key, present(row))
            self.model[key], entries, refusals = row, entries + 1, refusals - 1
        assert len(host.log) == entries
        return refusals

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
    "items are not checked": (shapes._parts, "(list, tuple, deque)", "deque"),
    "a changed type is accepted": (
        conversion.Conversion.check_types,
        "self._refuse(reason)",
        "pass",
    ),
    "a field is discarded too early": (reader.DraftReader.draft, "] = value", "] = None"),
    "an old shape is stored": (methods.Operation._check_shapes, "in objects", "in ()"),
    "an old caller erases a field": (newer_fields.NewerFields.of, "id(record)", "0"),
    "a new field is omitted with its data": (
        other_release._FittingWriter.fit,
        "not self._may_omit(value, defaults.get(name, MISSING))",
        "False",
    ),
    "a record is read before its migration": (
        other_release.OtherRelease._find_gaps_in_result,
        "yield self.migrating[kind]",
        "pass",
    ),
    "a sealed node's answer is kept": (
        admission.Admission._ask,
        "state == ReleaseState.ACTIVE",
        "True",
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_that_property_catches_a_planted_bug(bug, monkeypatch):
    plant(monkeypatch, *BUGS[bug])

    with pytest.raises((AssertionError, TypeError, ValueError)):
        [History(seed).run() for seed in range(100)]
