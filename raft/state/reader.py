"""Turns the output of `writer.py` and `tables.py` into values, and fits them to today's classes.

The input can only choose among the schema's classes. Reading imports nothing, and calls no
constructor of a stored object. Of the user's code, it runs the default factories of new fields,
the setters of fields, and the hashing of keys.
"""

import json
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import MISSING
from itertools import batched, chain, islice, repeat
from operator import attrgetter
from typing import Any, NamedTuple

from raft.logs import get_logger
from raft.state.schema import RECORD, SENTINEL, Schema, Unknown, default_of
from raft.state.search import check_storable
from raft.state.shapes import Misfit, find_all_misfits
from raft.state.tables import MAX_ROWS
from raft.state.values import CONTAINERS, JSON_TYPES, SCALARS
from raft.state.writer import KEEP_SURROGATES, ArgumentWriter, to_json

Defaults = dict[str, dict[str, str]]  # JSON texts, by class and field. The machine's class is ""
MALFORMED = (TypeError, LookupError, AttributeError, ArithmeticError, RecursionError)
"""The errors that malformed input may cause, apart from `ValueError`."""
_COPIED = (
    "a migration has made a record without it, as dataclasses.replace does. Change the record"
    " itself, with object.__setattr__"
)

_log = get_logger("raft.state")


def from_line(data: bytes) -> Any:
    """Parse the bytes of `to_line`."""
    return json.loads(data.decode("utf-8", KEEP_SURROGATES))


def _fill_dict(target: dict[Any, Any], items: Sequence[Any]) -> dict[Any, Any]:
    """Add the keys and values that `items` has in turn, and return `target`."""
    size = len(target) + len(items) // 2
    update = dict.update if type(target) is Counter else type(target).update
    update(target, zip(items[::2], items[1::2], strict=True))
    if len(target) != size:
        raise ValueError(
            f"two keys of the class {type(items[0]).__name__} have become equal, so a dict"
            " would lose an item. Keep the fields or members in which they differ"
        )
    return target


class Reader:
    """Reads the values of one message or snapshot. Subclasses decide about unknown fields."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self.objects: list[Any] = []  # by their numbers
        self._unfinished: dict[int, str] = {}  # the stored type of each object that continues later
        # A key cannot be hashed before it is complete, so dicts are filled last.
        self._dict_items: list[tuple[Any, list[Any]]] = []
        self._has_unknown = False

    def value(self, tree: Any) -> Any:
        """Return the value of a tree. It is complete only after `finish`."""
        if type(tree) is list:
            tag, *items = tree
            if tag in SCALARS:
                return self._scalar(tag, items)
            if tag == "tuple":
                return tuple([self.value(each) for each in items])
            if tag == "frozendict":
                return frozendict(_fill_dict({}, [self.value(each) for each in items]))
            if tag == "ref":
                (number,) = items
                return self.objects[number]
            container = deque(maxlen=items.pop(0)) if tag == "deque" else CONTAINERS[tag]()
            self.objects.append(container)
            self._add_items(len(self.objects) - 1, container, tag, items)
            return container
        if type(tree) is dict:
            ((name, body),) = tree.items()
            if type(body) is str:
                return self._member(name, body)
            kind = self._find_class(name)
            record = object.__new__(kind) if kind in self._schema.fields else self._unknown(name)
            self.objects.append(record)
            if body is None:
                self._unfinished[len(self.objects) - 1] = name
            else:
                self._set_fields(record, name, body)
            return record
        return tree

    def finish(self, root: object, name: str) -> None:
        """Complete the values, all of which are in `root`. Raise `ValueError` if data is lost."""
        if self._unfinished:
            raise ValueError("the data is incomplete")
        self._fill_dicts()
        if self._has_unknown:  # that is harmless only inside a discarded field
            try:
                check_storable(self._schema, root, name)
            except TypeError as error:
                raise ValueError(str(error)) from None

    def _fill_dicts(self) -> None:
        for target, items in self._dict_items:
            _fill_dict(target, items)
        self._dict_items.clear()

    def _scalar(self, tag: str, items: list[Any]) -> Any:
        return SCALARS[tag].load(*items)

    def _find_class(self, stored: str) -> Any:
        return self._schema.classes.get(self._schema.renamed.get(stored) or stored)

    def _member(self, class_name: str, stored: str) -> Any:
        if class_name == SENTINEL:
            return self._schema.sentinels.get(stored) or self._unknown(f"{class_name}.{stored}")
        kind = self._find_class(class_name)
        members = getattr(kind, "__members__", {})
        is_old = members and stored not in members
        name = self._schema.current_name(kind, stored) if is_old else stored
        return members[name] if name in members else self._unknown(f"{class_name}.{stored}")

    def _unknown(self, name: str) -> Unknown:
        self._has_unknown = True
        return Unknown(name)

    def _add_items(self, number: int, container: Any, tag: str, trees: list[Any]) -> None:
        if trees and trees[-1] == {}:
            self._unfinished[number] = tag
            trees.pop()
        items = [each if type(each) in JSON_TYPES else self.value(each) for each in trees]
        if not isinstance(container, dict):
            container.extend(items)
        elif items:
            self._dict_items.append((container, items))
            if len(self._dict_items) == 1 and JSON_TYPES.issuperset(map(type, items[::2])):
                self._fill_dicts()  # these keys are complete, so the list need not be kept

    def _set_fields(self, record: object, class_name: str, trees: dict[str, Any]) -> None:
        # Even a discarded value is read, because a `ref` elsewhere may repeat a part of it.
        values = {
            i: tree if type(tree) in JSON_TYPES else self.value(tree) for i, tree in trees.items()
        }
        kind = type(record)
        if kind is Unknown:
            vars(record).update(values)
            return
        if values.keys() != self._schema.fields[kind].keys():
            values = self._adapt(record, class_name, values, trees)
        for name, value in values.items():
            object.__setattr__(record, name, value)  # the class may be frozen

    def _adapt(
        self, record: object, class_name: str, stored: dict[str, Any], trees: dict[str, Any]
    ) -> dict[str, Any]:
        """Return the fields for `record`, given those that other code has written."""
        kind = type(record)
        fields, values, unknown = self._schema.fields[kind], {}, {}
        for old, value in stored.items():
            name = old if old in fields else self._current_name(kind, old)
            if name in values:
                raise ValueError(f"two stored fields would become {kind.__name__}.{name}")
            if name in fields:
                values[name] = value
            elif name is None:
                self._discard(record, old, value)
            else:
                unknown[old] = trees[old]
        new = [name for name in fields if name not in values]
        for name, tree in unknown.items():
            self._check_unknown_field(kind, class_name, name, tree, new)
        for name in new:
            values[name] = default_of(fields[name])
            if values[name] is MISSING:
                raise ValueError(
                    f"the data has no {kind.__name__}.{name}. Give that field a default"
                )
        return {name: values[name] for name in fields}

    def _current_name(self, kind: type, stored: str) -> str | None:
        return self._schema.current_name(kind, stored)

    def _discard(self, record: object, name: str, value: object) -> None:
        """Drop the value of a field that `renamed` maps to None."""

    def _check_unknown_field(
        self, kind: type, class_name: str, name: str, tree: Any, new: list[str]
    ) -> None:
        """Raise `ValueError` unless a field may be dropped. The data lacks the fields in `new`."""
        raise ValueError(f"this code has no {kind.__name__}.{name}")


class ArgumentReader(Reader):
    """Accepts only what this library writes, so that all versions of Python decide alike."""

    def _adapt(
        self, record: object, class_name: str, stored: dict[str, Any], trees: dict[str, Any]
    ) -> dict[str, Any]:
        values, kind = super()._adapt(record, class_name, stored, trees), type(record)
        for name in values.keys() - {self._current_name(kind, each) for each in stored}:
            if (field := f"{kind.__name__}.{name}") not in self._schema.omitted_fields:
                self._schema.omitted_fields.add(field)
                _log.warning(
                    "a caller has sent a record without %s, which gets its default. If that"
                    " record replaces a stored one, the field's data is lost",
                    field,
                )
        return values

    def _scalar(self, tag: str, items: list[Any]) -> Any:
        value = super()._scalar(tag, items)
        if SCALARS[tag].dump(value) != items:
            raise ValueError(f"a value of the type {tag} is not in its standard form")
        return value


class StrictArgumentReader(ArgumentReader):
    """For a class with migrations, which may have moved the data of a discarded field elsewhere."""

    def _discard(self, record: object, name: str, value: object) -> None:
        raise ValueError(f"this code has no {type(record).__name__}.{name}")


class Surprise(NamedTuple):
    """A part of a result that contradicts the caller's declarations."""

    owner: type | None  # None for the result itself
    name: str  # of the field, or of the method
    misfit: Misfit | None = None  # None if the field is missing


class ResultReader(Reader):
    """Sets added fields aside, because the node may have newer code than its caller."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        self._missing: set[Surprise] = set()

    def find_surprises(self) -> set[Surprise]:
        """Return the fields that were missing, or whose values contradict their annotations."""
        records: dict[type, list[object]] = defaultdict(list)
        for each in self.objects:
            records[type(each)].append(each)
        found = set(self._missing)
        for kind, group in records.items():
            for name, shape in self._schema.shapes.get(kind, {}).items():
                misfits = find_all_misfits(map(attrgetter(name), group), shape)
                found.update(Surprise(kind, name, each) for each in misfits)
        return found

    def _adapt(
        self, record: object, class_name: str, stored: dict[str, Any], trees: dict[str, Any]
    ) -> dict[str, Any]:
        values, kind = super()._adapt(record, class_name, stored, trees), type(record)
        own_names = {name: self._schema.current_name(kind, name) for name in stored}
        newer = {name: stored[name] for name in stored if own_names[name] not in (None, *values)}
        if newer:
            self._schema.newer_fields.keep(record, newer)
        self._missing.update(Surprise(kind, name) for name in values.keys() - own_names.values())
        return values

    def _check_unknown_field(
        self, kind: type, class_name: str, name: str, tree: Any, new: list[str]
    ) -> None:
        if new:
            raise ValueError(f"the node seems to have renamed {kind.__name__}.{new[0]} to {name}")


class _Column(NamedTuple):
    """One field of many records, which `_adapt` treats like the field of one."""

    records: list[Any]
    values: list[Any]


class StateReader(Reader):
    """Reads a snapshot. It drops an unknown field only if that still has the writer's default."""

    def __init__(self, schema: Schema, defaults: Defaults) -> None:
        super().__init__(schema)
        self._defaults = defaults
        self._lines: Iterator[bytes] = iter(())
        self._unknown_columns: list[tuple[type, str, str, _Column]] = []
        self._with_parts = {*schema.fields, *CONTAINERS.values(), tuple, frozendict}
        # By their ids: the dicts and records that wait for their parts, each with its content.
        self._waiting: dict[int, tuple[Any, list[Any]]] = {}

    def fields(self, lines: Iterable[bytes], machine: object) -> dict[str, Any]:
        """Return the values of the fields. They may refer to `machine`, which is not changed."""
        draft: object = object.__new__(type(machine))
        self.objects.append(machine)
        self._read_lines(lines, draft)
        self.finish(draft, type(machine).__name__)
        self.objects[0] = draft
        return self._schema.field_values(draft)

    def _current_name(self, kind: type, stored: str) -> str | None:
        """Follow several renames, for an old backup. Commands follow only one."""
        return self._schema.current_name(kind, self._schema.last_name(kind, stored))

    def _read_lines(self, lines: Iterable[bytes], draft: object) -> None:
        self._lines = iter(lines)
        first = self._next_line()
        if first[0] == 0:
            self._read_trees(chain([first], map(from_line, self._lines)), draft)
        else:
            self._read_tables(first, draft)

    def _next_line(self) -> Any:
        if (line := next(self._lines, None)) is None:
            raise ValueError("the data is incomplete")
        return from_line(line)

    def _read_trees(self, lines: Iterable[Any], draft: object) -> None:
        """Read the legacy format `raft.state 1`."""
        self._unfinished[0] = ""
        for number, *content in lines:
            stored_type = self._unfinished.pop(number)
            target = self.objects[number] if number else draft
            if isinstance(target, (list, deque, dict)):
                self._add_items(number, target, stored_type, content)
            else:
                self._set_fields(target, stored_type, *content)

    # ---- tables ----

    def _read_tables(self, headings: list[Any], draft: object) -> None:
        tables = [[draft], *(self._new_objects(*each) for each in headings[1:])]
        self.objects += chain.from_iterable(tables[1:])
        for heading, rows in zip(headings, tables, strict=True):
            if isinstance(rows[0], (list, deque, dict)):
                self._fill_containers(rows)
            else:
                self._fill_records(rows, heading[2])
        if next(self._lines, None) is not None:
            raise ValueError("other data follows the state")
        for target, content in self._innermost_first():
            if isinstance(target, dict):
                for piece in batched(content, 2 * MAX_ROWS, strict=False):
                    _fill_dict(target, piece)
            else:
                vars(target).clear()
                for name, value in zip(self._schema.fields[type(target)], content, strict=True):
                    object.__setattr__(target, name, value)
        for kind, class_name, name, column in self._unknown_columns:
            if not self._are_default(column.values, self._defaults.get(class_name, {}).get(name)):
                raise self._loss_of(kind, name)

    def _innermost_first(self) -> Iterator[tuple[Any, list[Any]]]:
        """Yield each waiting object and its content, after those that its keys or fields contain.

        A key's hash and equality, and a setter, may look into their parts. The search starts only
        at records and keys, because in a cycle the object at which it starts is completed last.
        """
        waiting, with_parts, seen = self._waiting, self._with_parts, set()
        starts = (i[::2] if isinstance(each, dict) else [each] for each, i in waiting.values())
        stack = [(each, False) for each in chain.from_iterable(starts) if type(each) in with_parts]
        while stack:
            value, has_complete_parts = stack.pop()
            if has_complete_parts:
                yield waiting.pop(id(value))
            elif id(value) not in seen:
                seen.add(id(value))
                if id(value) in waiting:
                    stack.append((value, True))
                stack += [(each, False) for each in self._parts(value) if type(each) in with_parts]
        yield from waiting.values()

    def _parts(self, value: Any) -> Iterable[Any]:
        _, content = self._waiting.get(id(value), (value, []))
        if isinstance(value, (dict, frozendict)):
            return chain(value, value.values(), content)
        if type(value) not in self._schema.fields:
            return tuple(value)
        if content or value is self.objects[0]:  # the machine still has its previous state
            return content
        return self._schema.field_values(value).values()

    def _new_objects(self, tag: str, count: int, detail: Any = None) -> list[Any]:
        if not 0 < count <= MAX_ROWS:
            raise ValueError(f"a table has {count} rows")
        if tag == "deque":
            return [deque(maxlen=each) for each in detail]
        if tag != RECORD:
            return [CONTAINERS[tag]() for _ in range(count)]
        if (kind := self._find_class(detail)) in self._schema.fields:
            return list(map(object.__new__, repeat(kind, count)))
        return [self._unknown(detail) for _ in range(count)]

    def _fill_containers(self, containers: list[Any]) -> None:
        is_dict = isinstance(containers[0], dict)
        for target, items in zip(containers, self._read_contents(is_dict), strict=True):
            if is_dict:
                while piece := list(islice(items, 2 * MAX_ROWS)):
                    if id(target) in self._waiting:
                        self._waiting[id(target)][1].extend(piece)
                    elif self._are_complete(piece[::2]):
                        _fill_dict(target, piece)
                    else:
                        self._waiting[id(target)] = target, piece
            else:
                target.extend(items)

    def _are_complete(self, keys: list[Any]) -> bool:
        """Return True if the keys contain nothing that is filled later. A tuple never is."""
        while (kinds := self._with_parts.intersection(map(type, keys))) == {tuple}:
            keys = [part for each in keys if type(each) is tuple for part in each]
        return not kinds

    def _fill_records(self, records: list[Any], class_name: str, in_place: bool = False) -> None:
        kind = type(records[0])
        columns = {name: self._read_column(len(records)) for name in self._next_line()}
        fields = self._schema.fields.get(kind)
        if fields is not None and list(columns) != list(fields):
            stored = {name: _Column(records, values) for name, values in columns.items()}
            adapted = self._adapt(records[0], class_name, stored, stored)
            columns = {
                name: i.values
                if type(i) is _Column
                else [default_of(fields[name]) for _ in records]
                for name, i in adapted.items()
            }
        is_plain = kind not in self._schema.with_setters or not kind.__dictoffset__
        if kind is not Unknown and (is_plain or in_place):
            for name, values in columns.items():  # the class may be frozen
                deque(map(object.__setattr__, records, repeat(name), values), maxlen=0)
            return
        for record, *values in zip(records, *columns.values(), strict=True):
            vars(record).update(zip(columns, values, strict=True))
            if kind is not Unknown:  # a setter may copy or check its value, so it must wait
                self._waiting[id(record)] = record, values

    def _read_contents(self, is_dict: bool) -> Iterator[Iterator[Any]]:
        """Return the items of some containers, each to be used up before the next one's."""
        lengths = self._next_line()
        items: Iterator[Any] = self._read_items(sum(lengths))
        if is_dict:  # keys and values in turn
            items = chain.from_iterable(zip(items, self._read_items(sum(lengths)), strict=True))
            lengths = [2 * each for each in lengths]
        return map(islice, repeat(items), lengths)

    def _read_items(self, total: int) -> Iterator[Any]:
        sizes = (min(MAX_ROWS, total - start) for start in range(0, total, MAX_ROWS))
        return chain.from_iterable(list(map(self._read_column, sizes)))

    def _read_column(self, size: int) -> list[Any]:
        values: Iterable[Any]
        match self._next_line():
            case ["json"]:
                values = self._read_leaves(size)
                if not JSON_TYPES.issuperset(map(type, values)):
                    raise ValueError("a column of plain values has another one")
            case ["ref"]:
                values = map(self.objects.__getitem__, self._read_leaves(size))
            case ["mixed", places]:
                parts = {i: iter(self._read_column(n)) for i, n in Counter(places).items()}
                values = map(next, map(parts.__getitem__, places))
            case ["enum", class_name]:
                names = self._read_leaves(size)
                members = {each: self._member(class_name, each) for each in dict.fromkeys(names)}
                values = map(members.__getitem__, names)
            case ["record", class_name]:
                values = self._new_objects(RECORD, size, class_name)
                self._fill_records(values, class_name, in_place=True)
                self.objects += values  # after all that have a number
            case ["tuple"]:
                values = map(tuple, self._read_contents(is_dict=False))
            case ["frozendict"]:
                contents = self._read_contents(is_dict=True)
                values = [frozendict(_fill_dict({}, list(each))) for each in contents]
            case [tag]:
                values = map(self._scalar, repeat(tag), self._read_leaves(size))
            case _:
                raise ValueError("a column has an unknown form")
        if len(column := list(values)) != size:
            raise ValueError("a column has the wrong length")
        return column

    def _read_leaves(self, size: int) -> list[Any]:
        items: list[Any] = []
        while len(items) < size:
            items += self._next_line()
        return items

    # ---- fields that this code lacks ----

    def _check_unknown_field(
        self, kind: type, class_name: str, name: str, tree: Any, new: list[str]
    ) -> None:
        if type(tree) is _Column:  # its values are not complete yet
            self._unknown_columns.append((kind, class_name, name, tree))
        elif to_json(tree) != self._defaults.get(class_name, {}).get(name):
            raise self._loss_of(kind, name)

    def _are_default(self, values: list[Any], text: str | None) -> bool:
        if text is None:
            return False
        # The default is read like the values, because its classes may have changed too.
        reader = StateReader(self._schema, self._defaults)
        default = reader.value(json.loads(text))
        reader._fill_dicts()
        distinct = {id(each): each for each in (default, *values)}.values()
        with suppress(TypeError, RecursionError):  # no default is nested that deeply
            return len({to_json(ArgumentWriter(self._schema).tree(i)) for i in distinct}) == 1
        return False

    def _loss_of(self, kind: type, name: str) -> ValueError:
        field = f"{kind.__name__}.{name}"
        return ValueError(
            f"{field} has data, which this code would lose. To roll back, revert the logic, but"
            f' keep the field. To rename it, set renamed = {{"{field}": "new_name"}} in'
            f" {self._schema.root.__name__}. None as the new name discards the data"
        )


class DraftReader(StateReader):
    """Reads a state for migrations, which may need the fields that the code discards.

    A migration gets a field's real value, or an error when it reads the field. It never gets an
    `Unknown`, with which each comparison would silently be false.
    """

    def __init__(self, schema: Schema, defaults: Defaults) -> None:
        super().__init__(schema, defaults)
        self._discarded: dict[tuple[type, str], list[tuple[object, object]]] = {}
        # For each stored field that the code lacks: why a record may be without it.
        self.reasons: dict[tuple[type, str], str] = {}

    def draft(self, lines: Iterable[bytes]) -> object:
        """Return a new machine with the state."""
        draft: object = object.__new__(self._schema.root)
        self.objects.append(draft)
        self._read_lines(lines, draft)
        self.finish(draft, self._schema.root.__name__)
        for field, found in self._discarded.items():
            self.reasons[field] = self._find_obstacle(*field, found) or _COPIED
        for (kind, name), found in self._discarded.items():
            for record, value in found if self.reasons[kind, name] is _COPIED else ():
                vars(record)[name] = value
        return draft

    def _find_obstacle(self, kind: type, name: str, found: list[tuple[object, object]]) -> str:
        if not hasattr(found[0][0], "__dict__"):
            return f"remove slots=True from {kind.__name__}"
        try:
            if self._has_unknown:
                check_storable(self._schema, [value for _, value in found], name)
        except TypeError as error:
            return str(error)
        return ""

    def _discard(self, record: object, name: str, value: object) -> None:
        field = type(record), self._schema.last_name(type(record), name)
        pairs = zip(*value, strict=True) if type(value) is _Column else [(record, value)]
        self._discarded.setdefault(field, []).extend(pairs)

    def _check_unknown_field(
        self, kind: type, class_name: str, name: str, tree: Any, new: list[str]
    ) -> None:
        super()._check_unknown_field(kind, class_name, name, tree, new)
        self.reasons[kind, name] = "list it in `renamed`, with None as its new name"

    def remove_discarded_fields(self) -> None:
        """Call this after the migrations, one of which may have filled such a field itself."""
        schema = self._schema
        for record in self.objects if None in schema.renamed.values() else ():
            if (kind := type(record)) in schema.fields:
                for name in getattr(record, "__dict__", {}).keys() - schema.fields[kind]:
                    if schema.current_name(kind, name) is None:
                        del vars(record)[name]
