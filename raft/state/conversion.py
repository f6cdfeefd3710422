"""Loads a snapshot that other code may have written: runs migrations, and checks changed types.

The snapshot's second line lists the migrations that its state has had, and the shapes of its
fields. Whether a migration runs depends only on that list, so all servers decide alike.

The checks apply on the first host of a deployment, at the switch, and to a restored backup. Only
the first host runs a migration twice, and checks the order. Two runs in one process miss a loop
over a set, so the leader compares the servers' digests after a migration, unless `compare_interval`
is 0. If a machine overrides `restore`, types are checked after that method.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Context, localcontext
from typing import Any, BinaryIO, NoReturn

from raft.errors import error_location
from raft.logs import get_logger
from raft.state.reader import DraftReader, StateReader, from_line
from raft.state.schema import Schema
from raft.state.search import check_storable
from raft.state.shapes import Misfit, Shape, describe_shape, find_misfits, rename_classes
from raft.state.tables import TableWriter
from raft.status.machine_status import MachineStatus
from raft.types import sanitize_for_log
from raft.util import system

# Keys of the second line. No class can have these names.
TYPES, MIGRATIONS = ":types", ":migrations"
_MISSING_FIELD_ADVICE = (
    ". If that is a discarded field, and the state is older than it, read it with getattr and a"
    " default"
)

Migrations = Mapping[str, Callable[[Any], object]]
_Field = tuple[type, str]

_log = get_logger("raft.state")


def describe_types(schema: Schema) -> dict[str, dict[str, Shape]]:
    """Return the shapes of all fields, by class. The machine's class is ""."""
    return {"" if i is schema.root else i.__name__: each for i, each in schema.shapes.items()}


_reasons: ContextVar[Mapping[_Field, str]] = ContextVar("raft.state.reasons")


class _DiscardedField:
    """A class attribute that is consulted only for a record that lacks a discarded field.

    If the snapshot has that field, the error must not be `AttributeError`. A migration that uses
    `getattr` would take the record for one from before the field, and silently use the default.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, record: object, kind: type) -> NoReturn:
        if reason := _reasons.get({}).get((type(record), self._name)):
            raise LookupError(f"{kind.__name__}.{self._name} cannot be read: {reason}")
        raise AttributeError(f"{kind.__name__!r} object has no attribute {self._name!r}")


@contextmanager
def _guarding(reasons: Mapping[_Field, str]) -> Iterator[None]:
    for kind, name in reasons:
        if not hasattr(kind, name):
            setattr(kind, name, _DiscardedField(name))
    token = _reasons.set(reasons)
    try:
        yield
    finally:
        _reasons.reset(token)


class Conversion:
    """Reads one snapshot, from its second line on. A refusal raises `ValueError`."""

    def __init__(
        self, schema: Schema, migrations: Migrations, status: MachineStatus, reader: BinaryIO
    ) -> None:
        self._schema, self._status, self._migrations = schema, status, migrations
        self._reader, self._header = reader, from_line(reader.readline())
        self.durations: dict[str, float] = {}  # of the migrations that have run, in seconds
        self.skipped: list[str] = []  # the migrations without which a development node starts
        done = self._header.get(MIGRATIONS, [])
        self._pending = [name for name in migrations if name not in done]
        if lacking := [name for name in done if name not in migrations]:
            self._refuse(
                f"the migration {lacking[0]} has run, but this code lacks it. Keep it under that"
                " name. To roll back, add another migration that undoes it"
            )
        self._old_shapes = dict(self._read_shapes())
        self._changed = {
            (kind, name): shape
            for kind, shapes in schema.shapes.items()
            for name, shape in shapes.items()
            if self._old_shapes.get((kind, name)) != shape
            and ((kind, name) in self._old_shapes or self._pending or TYPES not in self._header)
        }
        self._never_matched: Mapping[_Field, set[Misfit]] = {}

    def _refuse(self, reason: str) -> None:
        if self._status.is_serving or not self._status.is_development:
            raise ValueError(reason)
        _log.warning("the development node starts with unconverted data, because %s", reason)

    def _read_shapes(self) -> Iterator[tuple[_Field, Shape]]:
        schema = self._schema
        for stored, shapes in self._header.get(TYPES, {}).items():
            kind = (
                schema.classes.get(schema.renamed.get(stored) or stored) if stored else schema.root
            )
            for old_name, shape in shapes.items():
                if kind is not None:
                    yield (
                        (kind, schema.last_name(kind, old_name)),
                        rename_classes(shape, schema.renamed),
                    )

    def read(self, machine: object) -> tuple[dict[str, Any], Iterable[object]]:
        """Return the values of the fields, and the objects for `check_types`."""
        lines: Iterable[bytes] = self._reader
        if self._pending:
            lines = list(lines)
            try:
                lines = self._migrate_and_compare(lines)
            except ValueError as error:
                self._refuse(str(error))
                self.durations, self.skipped = {}, self._pending
        reader = StateReader(self._schema, self._header)
        values = reader.fields(lines, machine)
        if not self.durations:
            self._note_old_misfits(reader.objects)
        # The objects in a discarded field need not fit.
        if self._changed and None in self._schema.renamed.values():
            return values, check_storable(self._schema, reader.objects[0], "")
        return values, reader.objects

    # ---- migrations ----

    def _migrate_and_compare(self, lines: list[bytes]) -> list[bytes]:
        """Return the migrated lines. Migrate twice, unless the cluster is waiting for them."""
        is_in_order = self._pending == list(self._migrations)[-len(self._pending) :]
        # Only new code is refused, because a log of 0.6.0 may have writes after any order.
        if not (is_in_order or self._status.is_serving or self._status.has_run_migrations):
            raise ValueError(
                f"the new migration {self._pending[0]} is above one that has run, so an older"
                " backup would get them in another order. Move it to the end of"
                f" {self._schema.root.__name__}, and check that it fits the data there"
            )
        converted = self._migrate(lines)
        if not self._status.is_serving and converted != self._migrate(lines):
            raise ValueError(
                f"the migration {' or '.join(self._pending)} gives two different states in two"
                " runs. Use no clock, random value or global state in it"
            )
        return converted

    def _migrate(self, lines: list[bytes]) -> list[bytes]:
        """Convert a draft, so that a failure changes nothing, and save it, to prove that it can."""
        reader = DraftReader(self._schema, self._header)
        draft = reader.draft(lines)
        self._note_old_misfits(reader.objects)
        for name in self._pending:
            began = system.monotonic()
            try:
                # The previous migration may have changed the decimal context.
                with localcontext(Context()), _guarding(reader.reasons):
                    self._migrations[name](draft)
            except Exception as error:
                advice = _MISSING_FIELD_ADVICE if isinstance(error, AttributeError) else ""
                raise ValueError(
                    f"the migration {name} raised {sanitize_for_log(repr(error))} at"
                    f" {error_location(error)}{advice}"
                ) from error
            self.durations[name] = system.monotonic() - began
        reader.remove_discarded_fields()
        try:
            return list(TableWriter(self._schema).lines(draft))
        except TypeError as error:
            names = " or ".join(self._pending)
            raise ValueError(
                f"the migration {names} leaves what cannot be saved: {error}"
            ) from None

    # ---- changed types ----

    def _find_misfits(
        self, objects: Iterable[object], shapes: Mapping[_Field, Shape]
    ) -> dict[_Field, set[Misfit]]:
        by_class: dict[type, list[object]] = {kind: [] for kind, _ in shapes}
        for each in objects if shapes else ():
            if type(each) in by_class:
                by_class[type(each)].append(each)
        return {
            (kind, name): {
                i for each in by_class[kind] for i in find_misfits(getattr(each, name), shape)
            }
            for (kind, name), shape in shapes.items()
        }

    def _note_old_misfits(self, objects: Iterable[object]) -> None:
        shapes = {field: i for field, i in self._old_shapes.items() if field in self._changed}
        self._never_matched = self._find_misfits(objects, shapes)

    def check_types(self, objects: Iterable[object]) -> None:
        """Refuse the values that do not fit a changed annotation, unless they never did."""
        for (kind, name), found in self._find_misfits(objects, self._changed).items():
            found -= self._never_matched.get((kind, name), set())
            if (kind, name) not in self._old_shapes or self._schema.fields[kind][
                name
            ].default is None:
                found -= self._schema.misfits_of_default(kind, name)
            if not found:
                continue
            field, (path, actual) = f"{kind.__name__}.{name}", min(found)
            reason = (
                f"{field} is declared as {describe_shape(self._changed[kind, name])}, but"
                f" {field}{path} has a value of the type {actual}. If the type has changed, convert"
                " the data in a @migration, in every place that holds such an object"
            )
            if TYPES in self._header:
                self._refuse(reason)
            else:  # a snapshot of 0.5.0 cannot show whether it has
                _log.warning("%s", reason)

    def check_machine(self, machine: object) -> None:
        """Like `check_types`, for a machine whose own `restore` may have converted the data."""
        if self._changed:
            self.check_types(check_storable(self._schema, machine, type(machine).__name__))
