"""Turns values into JSON trees, and a state into lines. docs/formats.md has the format.

Servers compare hashes of these lines. So even the places at which lines end must never change.
"""

import json
from collections import deque
from collections.abc import Iterator
from enum import Enum
from typing import Any, NamedTuple

from raft.encoding.values import check_request_size
from raft.state.schema import (
    ENUM,
    MAX_CONSTANT_DEPTH,
    RECORD,
    SENTINEL,
    Schema,
    Unknown,
    check_frozen_key,
    is_constant,
)
from raft.state.search import check_storable
from raft.state.values import JSON_TYPES, SCALARS, is_json_scalar

# The JSON module holds the GIL for a whole line, so lines must be short enough for heartbeats.
_LINE_BYTES = 1 << 16  # a container continues in a later line after about this many bytes
_LINE_OBJECTS = 1 << 16  # the same for objects, which take time even if they are small
_LINE_DEPTH = 30  # so a long chain of objects needs no deep recursion
_LARGE_CONSTANT_BYTES = 512  # the encoding of a larger constant is kept for reuse
_MAX_DEPTH = 130  # of what cannot continue in a later line, such as tuples and arguments
_SIZED_CONSTANTS = str, bytes, tuple, frozendict  # these have no `ref`, so each mention counts

KEEP_SURROGATES = "surrogatepass"  # JSON's escapes would join two lone ones into one character
to_json = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


def to_line(tree: object) -> bytes:
    """Encode a tree as a line of a snapshot."""
    return f"{to_json(tree)}\n".encode("utf-8", KEEP_SURROGATES)


class Writer:
    """Writes one result, or the arguments of one call."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._numbers: dict[int, int] = {}  # of the objects that a `ref` may repeat, by their ids
        self._count = 0  # of the numbered objects so far
        self._size = 0  # an estimate of the bytes so far
        self._is_in_key = False  # of a frozendict. Such a key has no `ref` and no later line

    def tree(self, value: Any, depth: int = 0) -> Any:
        """Return a value as JSON data. Raise `TypeError` if it cannot be stored."""
        kind = type(value)
        self._size += len(value) + 8 if kind is str or kind is bytes else 16
        if kind is str or (kind in JSON_TYPES and is_json_scalar(value)):
            return value
        try:
            tag = self._schema.tag(value)
        except TypeError as error:
            return self._refuse(value, error)
        if tag in SCALARS:
            return [tag, *SCALARS[tag].dump(value)]
        if tag is ENUM:
            return {kind.__name__: value._name_}
        if tag is SENTINEL:
            return {tag: value.__name__}
        if depth > _MAX_DEPTH:
            raise TypeError(
                "the value is nested too deeply, since it includes all objects that it refers to."
                " Pass or return an id instead, or use a list"
            )
        if tag == "tuple":
            return [tag, *[self.tree(each, depth + 1) for each in value]]
        if kind is frozendict:
            return [tag, *self._frozen_items(value, depth + 1)]

        # The other types have an identity: after a restore, an index must share its table's rows.
        if id(value) in self._numbers and not self._is_in_key:
            return ["ref", self._numbers[id(value)]]
        number = self._count
        self._count += 1
        if tag is not RECORD or self._keeps_identity(value):
            self._numbers[id(value)] = number
        if tag is RECORD:
            return {kind.__name__: self._fields(number, value, depth + 1)}
        head = [tag, value.maxlen] if kind is deque else [tag]
        items = iter(value.items() if isinstance(value, dict) else value)
        return head + self._items(number, value, items, depth + 1) if value else head

    def _frozen_items(self, mapping: frozendict[Any, Any], depth: int) -> Iterator[Any]:
        was_in_key = self._is_in_key
        for key, item in mapping.items():
            check_frozen_key(key)
            self._is_in_key = True
            yield self.tree(key, depth)
            self._is_in_key = was_in_key
            yield self.tree(item, depth)

    def _refuse(self, value: Any, error: TypeError) -> Any:
        raise error

    def _keeps_identity(self, record: object) -> bool:
        """Return False for a default such as `Money(0)`, which older code must recognize."""
        return id(record) not in self._schema.default_ids

    def _fields(self, number: int, record: object, depth: int) -> dict[str, Any] | None:
        values = self._schema.field_values(record)
        return {name: self.tree(value, depth) for name, value in values.items()}

    def _items(self, number: int, container: Any, items: Iterator[Any], depth: int) -> list[Any]:
        if isinstance(container, dict):
            return [self.tree(each, depth) for pair in items for each in pair]
        return [self.tree(each, depth) for each in items]


class ArgumentWriter(Writer):
    """Also accepts the texts and choices of web frameworks, which arrive as plain values.

    That is safe only here, because every server gets the same plain value.
    """

    def _fields(self, number: int, record: object, depth: int) -> dict[str, Any] | None:
        values = self._schema.field_values(record) | self._schema.newer_fields.of(record)
        return {name: self.tree(value, depth) for name, value in values.items()}

    def _repeat_unknown(self, value: Unknown) -> Any:
        """Write an object of a class that only the node has, as it has arrived in a newer field."""
        name, is_enum, member = value._raft_name.partition(".")
        if is_enum:
            return {name: member}
        if id(value) in self._numbers:
            return ["ref", self._numbers[id(value)]]
        self._numbers[id(value)] = self._count
        self._count += 1
        return {name: {field: self.tree(each) for field, each in vars(value).items()}}

    def _refuse(self, value: Any, error: TypeError) -> Any:
        kind = type(value)  # `isinstance` would believe a lazy proxy
        if kind is Unknown:
            return self._repeat_unknown(value)
        if issubclass(kind, str):
            return str.__str__(value)
        if issubclass(kind, Enum) and issubclass(kind, int):
            return self.tree(int(value))
        raise error


class CommandWriter(ArgumentWriter):
    """Raises `CommandTooLargeError` before it writes arguments that no command could hold."""

    _min_bytes = 0  # of the text so far, unlike `_size`, which may overestimate it

    def tree(self, value: Any, depth: int = 0) -> Any:
        """Count the length of an immutable value, and then write it."""
        if type(value) in _SIZED_CONSTANTS:
            self._min_bytes += len(value)
            check_request_size(self._min_bytes)
        return super().tree(value, depth)

    def _items(self, number: int, container: Any, items: Iterator[Any], depth: int) -> list[Any]:
        self._min_bytes += len(container)
        check_request_size(self._min_bytes)
        return super()._items(number, container, items, depth)


class StateWriter(Writer):
    """Writes a whole state. An object that does not fit into its line continues in a later one."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        self._line_end = 0  # the number of the first object that the current line has no room for
        # Each has its number, and for a container the items that remain.
        self._unfinished: deque[tuple[int, Any, Iterator[Any] | None]] = deque()

    def lines(self, root: object) -> Iterator[bytes]:
        """Yield the lines of a state. Raise `TypeError` if a value cannot be stored."""
        self._numbers[id(root)], self._count = 0, 1
        self._unfinished.append((0, root, None))
        while self._unfinished:
            self._line_end = self._count + _LINE_OBJECTS
            number, value, items = self._unfinished.popleft()
            if items is None:
                content = [self._fields(number, value, 0)]
            else:
                content = self._items(number, value, items, 0)
            yield to_line([number, *content])

    def _fields(self, number: int, record: object, depth: int) -> dict[str, Any] | None:
        if (depth < _LINE_DEPTH and number < self._line_end) or self._is_in_key:
            return super()._fields(number, record, depth)
        self._unfinished.append((number, record, None))
        return None

    def _items(self, number: int, container: Any, items: Iterator[Any], depth: int) -> list[Any]:
        trees: list[Any] = []
        is_dict, end = isinstance(container, dict), self._size + _LINE_BYTES
        if depth < _LINE_DEPTH and number < self._line_end:
            for item in items:
                if is_dict:
                    trees += self.tree(item[0], depth), self.tree(item[1], depth)
                else:
                    trees.append(self.tree(item, depth))
                if self._size > end:
                    break
            else:
                return trees
        self._unfinished.append((number, container, items))
        return [*trees, {}]


class _EncodedConstant(NamedTuple):
    record: object  # keeps its id from being reused
    tree: dict[str, Any] | None
    objects: int
    size: int


class DigestWriter(StateWriter):
    """Ignores the identity of constants, of which a restored server has only copies."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        self._large_constants: dict[int, _EncodedConstant] = {}  # by their ids

    def _keeps_identity(self, record: object) -> bool:
        return id(record) not in self._large_constants and not is_constant(record)

    def _fields(self, number: int, record: object, depth: int) -> dict[str, Any] | None:
        """Reuse the tree of a large constant, wherever the end of a line would not cut it."""
        if id(record) in self._numbers or depth + MAX_CONSTANT_DEPTH >= _LINE_DEPTH:
            return super()._fields(number, record, depth)
        known = self._large_constants.get(id(record))
        if known is not None and self._count + known.objects <= self._line_end:
            self._count += known.objects
            self._size += known.size
            return known.tree
        count, size = self._count, self._size
        tree = super()._fields(number, record, depth)
        if self._size - size > _LARGE_CONSTANT_BYTES and self._count <= self._line_end:
            encoded = _EncodedConstant(record, tree, self._count - count, self._size - size)
            self._large_constants[id(record)] = encoded
        return tree


def write_state(schema: Schema, machine: object, writer: type[StateWriter]) -> Iterator[bytes]:
    """Yield the lines of a state. Raise `TypeError` with the path of an unstorable value."""
    try:
        yield from writer(schema).lines(machine)
    except TypeError:
        check_storable(schema, machine, type(machine).__name__)
        raise
