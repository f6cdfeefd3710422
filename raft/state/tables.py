"""Writes a whole state as tables, which `reader.StateReader` reads. docs/formats.md has the format.

The objects of one class form a table, and each of their fields a column. A column is converted as a
whole, so that most values cost no call of a Python function. All objects are numbered first, so the
time does not depend on how they are linked, and neither a cycle nor a long chain needs recursion.

Servers compare hashes of these lines. So even the places at which lines end are part of the format.
"""

import math
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import batched, chain, count
from operator import length_hint
from typing import Any

from raft.state.schema import ENUM, RECORD, SENTINEL, Schema, check_frozen_key, is_constant
from raft.state.search import check_storable
from raft.state.values import CONTAINERS, JSON_TYPES, SCALARS, is_json_scalar
from raft.state.writer import check_depth, to_line

# A call into C holds the GIL, so columns and lines must be short enough for heartbeats.
MAX_ROWS = 2048
_LINE_BYTES = 1 << 16

type _ByClass = dict[type, list[Any]]


class TableWriter:
    """Writes one state."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._numbers: dict[int, int] = {}  # of the objects in tables, by their ids

    def lines(self, root: object) -> Iterator[bytes]:
        """Yield the lines of a state. Raise `TypeError` with the path of an unstorable value."""
        try:
            yield from self._tables(root)
        except TypeError:
            check_storable(self._schema, root, type(root).__name__)
            raise

    def _tables(self, root: object) -> Iterator[bytes]:
        fields = self._schema.field_values(root)
        objects, records = self._find_objects(root, fields)
        tables = [rows for group in objects.values() for rows in _split(group)]
        for rows in [root], *tables:
            self._numbers.update(zip(map(id, rows), count(len(self._numbers))))
        yield to_line([[RECORD, 1, ""], *map(self._heading, tables)])
        yield from self._records([fields], 0)
        for kind, group in objects.items():
            write = self._records if kind in records else self._containers
            for rows in _split(records.get(kind, group)):
                yield from write(rows, 0)

    def _heading(self, rows: Sequence[Any]) -> list[Any]:
        tag = self._schema.tag(rows[0])
        if tag == "deque":
            return [tag, len(rows), [each.maxlen for each in rows]]
        return [tag, len(rows), type(rows[0]).__name__] if tag is RECORD else [tag, len(rows)]

    def _find_objects(self, root: object, fields: dict[str, Any]) -> tuple[_ByClass, _ByClass]:
        """Return the objects below the root, breadth first, and the fields of each record.

        The fields are read only once, because a property may return a new object each time.
        """
        classes: dict[Any, Any] = self._schema.fields
        frozen = {each for each in classes if each.__dataclass_params__.frozen}
        with_parts = {*classes, *CONTAINERS.values(), tuple, frozendict}
        objects: _ByClass = defaultdict(list)
        records: _ByClass = defaultdict(list)
        found: list[Any] = [tuple(fields.values())]  # grows during the loop
        seen = {id(root)}
        for value in found:
            kind, parts = type(value), value
            if kind in classes:
                if kind in frozen and self._is_written_in_place(value):
                    continue
                objects[kind].append(value)
                records[kind].append(row := self._schema.field_values(value))
                parts = row.values()
            elif kind is frozendict:
                parts = value.values()
            elif kind is not tuple:
                objects[kind].append(value)
                if isinstance(value, dict):
                    parts = chain(value, value.values())
            for part in parts:
                if type(part) in with_parts and (key := id(part)) not in seen:
                    seen.add(key)
                    found.append(part)
        return objects, records

    def _is_written_in_place(self, record: object) -> bool:
        """Return True for a default such as `Money(0)`, which older code must recognize."""
        return id(record) in self._schema.default_ids and is_constant(record)

    def _records(self, rows: Sequence[Any], depth: int, in_place: bool = False) -> Iterator[bytes]:
        yield to_line(list(rows[0]))
        for values in zip(*map(dict.values, rows), strict=True):
            yield from self._column(values, depth, in_place)

    def _containers(
        self, rows: Sequence[Any], depth: int, in_place: bool = False
    ) -> Iterator[bytes]:
        yield to_line(list(map(len, rows)))
        kind = type(rows[0])
        if kind is frozendict:  # the reader hashes its keys at once, so they must be complete
            deque(map(check_frozen_key, chain.from_iterable(rows)), maxlen=0)
        yield from self._items(rows, depth, in_place or kind is frozendict)
        if issubclass(kind, (dict, frozendict)):
            yield from self._items(map(kind.values, rows), depth, in_place)

    def _items(self, rows: Iterable[Iterable[Any]], depth: int, in_place: bool) -> Iterator[bytes]:
        for values in _split(chain.from_iterable(rows)):
            yield from self._column(values, depth, in_place)

    def _column(self, values: Sequence[Any], depth: int, in_place: bool) -> Iterator[bytes]:
        """Write up to `MAX_ROWS` values. With `in_place`, they refer to no table."""
        labels = self._labels(values, in_place)
        if len(set(labels)) > 1:
            parts: dict[Hashable, list[Any]] = defaultdict(list)
            for label, value in zip(labels, values, strict=True):
                parts[label].append(value)
            places = dict(zip(parts, count()))
            yield to_line(["mixed", list(map(places.__getitem__, labels))])
            for part in parts.values():
                yield from self._column(part, depth, in_place)
            return
        first = values[0]
        tag = self._schema.tag(first)
        if is_json_scalar(first):
            yield from _leaves(["json"], values, sum(map(length_hint, values)))  # of the texts
        elif tag in SCALARS:
            size = sum(map(len, values)) if tag == "bytes" else 0
            yield from _leaves([tag], list(map(SCALARS[tag].dump, values)), size)
        elif tag in (ENUM, SENTINEL):
            for member in dict(zip(map(id, values), values, strict=True)).values():
                self._schema.tag(member)  # refuses an undeclared one
            names = [each._name_ if tag is ENUM else each.__name__ for each in values]
            yield from _leaves([ENUM, type(first).__name__ if tag is ENUM else tag], names, 0)
        elif id(first) in self._numbers and not in_place:
            yield from _leaves(["ref"], list(map(self._numbers.__getitem__, map(id, values))), 0)
        elif tag is RECORD:
            yield to_line([tag, type(first).__name__])
            yield from self._records(list(map(self._schema.field_values, values)), depth, True)
        else:
            check_depth(depth)
            yield to_line([tag])
            yield from self._containers(values, depth + 1, in_place)

    def _labels(self, values: Sequence[Any], in_place: bool) -> Sequence[Hashable]:
        """Label the values by their forms. The result may be empty if all have the same form."""
        kinds = list(map(type, values))
        distinct = set(kinds)
        if _fit_json(distinct, values):
            return ()
        if len(distinct) > 1:
            samples = dict(zip(kinds, values, strict=True))
            tags = {i: self._schema.tag(each) for i, each in samples.items()}
            # The dates of freezegun share the tags of the real ones.
            labels = {i: i if tag in (RECORD, ENUM) else tag for i, tag in tags.items()}
            return list(map(labels.__getitem__, kinds))
        if kinds[0] in self._schema.fields and not in_place:
            return list(map(self._numbers.__contains__, map(id, values)))
        return list(map(is_json_scalar, values)) if kinds[0] in JSON_TYPES else ()


class DigestWriter(TableWriter):
    """Ignores the identity of constants, of which a restored server has only copies."""

    def _is_written_in_place(self, record: object) -> bool:
        return is_constant(record)


def _split(items: Iterable[Any]) -> Iterator[Sequence[Any]]:
    return batched(items, MAX_ROWS, strict=False)


def _fit_json(kinds: set[type], values: Sequence[Any]) -> bool:
    """Return True if `is_json_scalar` holds for all values, whose types are `kinds`."""
    if not kinds <= JSON_TYPES:
        return False
    if int in kinds and max(i.bit_length() for i in values if type(i) is int) >= 64:
        return False
    return float not in kinds or all(math.isfinite(i) for i in values if type(i) is float)


def _leaves(head: list[str], items: Sequence[Any], size: int) -> Iterator[bytes]:
    yield to_line(head)
    step = max(1, len(items) * _LINE_BYTES // (size + 1))
    for start in range(0, len(items), step):
        yield to_line(items[start : start + step])
