"""Turns arguments and results into JSON trees. docs/formats.md has the format."""

import json
from collections import deque
from collections.abc import Iterator
from enum import Enum
from typing import Any

from raft.encoding.values import check_request_size
from raft.state.schema import ENUM, RECORD, SENTINEL, Schema, Unknown, check_frozen_key
from raft.state.values import JSON_TYPES, SCALARS, is_json_scalar

_MAX_DEPTH = 130  # of arguments, results, and the tuples in a state
# These have no `ref`, so each mention counts.
_SIZED_CONSTANTS = frozenset({str, bytes, tuple, frozendict})

KEEP_SURROGATES = "surrogatepass"  # JSON's escapes would join two lone ones into one character
to_json = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


def to_line(tree: object) -> bytes:
    """Encode a tree as a line of a snapshot."""
    return f"{to_json(tree)}\n".encode("utf-8", KEEP_SURROGATES)


def check_depth(depth: int) -> None:
    """Raise `TypeError` if a reader could run out of stack at this level of nesting."""
    if depth > _MAX_DEPTH:
        raise TypeError(
            "the value is nested too deeply, since it includes all objects that it refers to."
            " Pass or return an id instead, or use a list"
        )


class Writer:
    """Writes one result, or the arguments of one call."""

    _is_limited = False

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._numbers: dict[int, int] = {}  # of the objects that a `ref` may repeat, by their ids
        self._count = 0  # of the numbered objects so far
        self._min_bytes = 0  # of the text so far, if that is limited
        self._is_in_key = False  # of a frozendict. Such a key has no `ref`

    def tree(self, value: Any, depth: int = 0) -> Any:
        """Return a value as JSON data. Raise `TypeError` if it cannot be stored."""
        kind = type(value)
        if self._is_limited and kind in _SIZED_CONSTANTS:
            self._add_bytes(len(value))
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
        check_depth(depth)
        if tag == "tuple":
            return [tag, *[self.tree(each, depth + 1) for each in value]]
        if kind is frozendict:
            return [tag, *self._frozen_items(value, depth + 1)]

        # The other types have an identity: after a restore, an index must share its table's rows.
        if id(value) in self._numbers and not self._is_in_key:
            return ["ref", self._numbers[id(value)]]
        # Older code must recognize a default such as `Money(0)`, so that is written each time.
        if id(value) not in self._schema.default_ids:
            self._numbers[id(value)] = self._count
        self._count += 1
        if tag is RECORD:
            return {kind.__name__: self._fields(value, depth + 1)}
        head = [tag, value.maxlen] if kind is deque else [tag]
        return head + self._items(value, depth + 1) if value else head

    def _add_bytes(self, count: int) -> None:
        self._min_bytes += count
        check_request_size(self._min_bytes)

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

    def _fields(self, record: object, depth: int) -> dict[str, Any]:
        values = self._schema.field_values(record)
        return {name: self.tree(value, depth) for name, value in values.items()}

    def _items(self, container: Any, depth: int) -> list[Any]:
        if self._is_limited:
            self._add_bytes(len(container))
        if isinstance(container, dict):
            return [self.tree(each, depth) for pair in container.items() for each in pair]
        return [self.tree(each, depth) for each in container]


class ArgumentWriter(Writer):
    """Also accepts the texts and choices of web frameworks, which arrive as plain values.

    That is safe only here, because every server gets the same plain value.
    """

    def _fields(self, record: object, depth: int) -> dict[str, Any]:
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

    _is_limited = True
