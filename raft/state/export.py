"""Turns a snapshot into plain JSON for people and `jq`, without the application's classes.

An object that is shared stands once, as near to the top as it occurs. Its other places have
`{"$ref": "#/orders/0"}`, with a JSON pointer. So neither cycles nor sharing multiply the size.
"""

import json
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, make_dataclass
from itertools import chain
from typing import Any, NamedTuple, TextIO

from raft.state.reader import StateReader
from raft.state.schema import Schema, Unknown
from raft.state.values import JSON_TYPES, SCALARS
from raft.state.writer import to_json

_MAX_DEPTH = 40  # a deeper object moves to the top, because parsers limit the depth
_MAX_POINTER_LENGTH = 1000  # a shared object with a longer one moves too, as each `$ref` repeats it
_DEEP_OBJECTS = "$deep"


class _Place(NamedTuple):
    """A JSON pointer as a linked list. Whole texts would repeat a key for each object below it."""

    parent: _Place | None
    step: str
    depth: int
    length: int

    def child(self, key: object) -> _Place:
        step = "/" + str(key).replace("~", "~0").replace("/", "~1")
        return _Place(self, step, self.depth + 1, self.length + len(step))

    def pointer(self) -> str:
        return self.step if self.parent is None else self.parent.pointer() + self.step


_ROOT = _Place(None, "#", 0, 1)


@dataclass(slots=True, eq=False)
class _Object:
    is_mapping: bool
    items: list[Any] = field(default_factory=list)  # in a mapping, keys and values in turn
    is_shared: bool = False
    pointer: str = ""  # once it has its place, if it is shared


@dataclass(slots=True, eq=False)
class _Scalar:
    """Compares by identity, so that keys with the same plain form stay apart."""

    plain: Any


class _ClasslessReader(StateReader):
    """Reads each record as an `Unknown`."""

    def __init__(self) -> None:
        super().__init__(Schema(make_dataclass(":root", ()), {}), {})

    def read(self, lines: Iterable[bytes]) -> Unknown:
        self.objects.append(root := Unknown(""))
        self._read_lines(lines, root)
        self._fill_dicts()
        return root

    def _scalar(self, tag: str, items: list[Any]) -> _Scalar:
        return _Scalar(_plain_scalar(tag, items))

    def _member(self, class_name: str, stored: str) -> _Scalar:
        return _Scalar(stored)


def export_state(lines: Iterable[bytes]) -> dict[str, Any]:
    """Return the machine's fields as JSON data, given the lines of a snapshot after the second."""
    return _arrange(_to_objects(_ClasslessReader().read(lines)))


def write_export(fields: dict[str, Any], file: TextIO) -> None:
    """Write the result of `export_state` as strict JSON, without building the text in memory."""
    json.dump(fields, file, ensure_ascii=False, check_circular=False, allow_nan=False, indent=1)
    print(file=file, flush=True)


def _to_objects(root: Unknown) -> _Object:
    """Convert the values of `_ClasslessReader`, and mark those that are shared."""
    known = {id(root): _Object(is_mapping=True, pointer="#")}
    found: list[tuple[Any, _Object]] = [(root, known[id(root)])]  # grows during the loop

    def convert(value: Any) -> Any:
        kind = type(value)
        if kind is str and not value.isascii():
            # jq refuses a whole file for one lone surrogate, even in JSON's own escape.
            return value.encode(errors="backslashreplace").decode()
        if kind in JSON_TYPES:
            return value
        if kind is _Scalar:
            return value.plain
        if id(value) in known:
            known[id(value)].is_shared = True
            return known[id(value)]
        new = _Object(isinstance(value, (Unknown, dict, frozendict)))
        if kind not in (tuple, frozendict):  # these have no identity
            known[id(value)] = new
        found.append((value, new))
        return new

    for source, target in found:
        content = vars(source) if type(source) is Unknown else source
        items = chain.from_iterable(content.items()) if target.is_mapping else content
        target.items = list(map(convert, items))
    return known[id(root)]


def _plain_scalar(tag: str, items: list[Any]) -> Any:
    if tag == "int":
        return int(items[0], 16)
    if tag == "timedelta":
        return SCALARS[tag].load(*items).total_seconds()
    zone = items[1].get("zone") if items[1:] else None
    if not zone:
        return items[0]
    text = items[0]  # a snapshot has no offset beside a zone, but RFC 9557 requires one
    with suppress(ValueError):  # a zone that this host lacks must not prevent the export
        text = SCALARS[tag].load(*items).isoformat()
    return f"{text}[{zone}]"


def _members(source: _Object) -> list[Any] | dict[str, Any]:
    """Return an object's content. A dict whose keys make no distinct texts is a list of pairs."""
    items, source.items = source.items, []
    if not source.is_mapping:
        return items
    pairs = list(zip(items[::2], items[1::2], strict=True))
    named = {
        key if isinstance(key, str) else to_json(key): value
        for key, value in pairs
        if not isinstance(key, _Object)
    }
    return named if len(named) == len(pairs) else [_Object(False, list(pair)) for pair in pairs]


def _arrange(root: _Object) -> dict[str, Any]:
    """Give each object its place, breadth first."""
    fields: Any = _members(root)
    waiting, deep = deque([(fields, _ROOT)]), list[Any]()
    while waiting:
        parent, parent_place = waiting.popleft()
        for key, child in parent.items() if isinstance(parent, dict) else enumerate(parent):
            if not isinstance(child, _Object):
                continue
            if child.pointer:
                parent[key] = {"$ref": child.pointer}
                continue
            parent[key] = members = _members(child)
            place = parent_place.child(key)
            is_far = child.is_shared and place.length > _MAX_POINTER_LENGTH
            if is_far or place.depth > _MAX_DEPTH:
                place = _ROOT.child(_DEEP_OBJECTS).child(len(deep))
                parent[key] = {"$ref": place.pointer()}
                deep.append(members)
            if child.is_shared:
                child.pointer = place.pointer()
            waiting.append((members, place))
    return {**fields, _DEEP_OBJECTS: deep} if deep else dict(fields)
