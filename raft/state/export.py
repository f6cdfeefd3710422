"""Turns a snapshot into plain JSON for people and `jq`, without the application's classes.

An object that is shared stands once, as near to the top as it occurs. Its other places have
`{"$ref": "#/orders/0"}`, with a JSON pointer. So neither cycles nor sharing multiply the size.
"""

import json
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TextIO

from raft.state.reader import from_line
from raft.state.values import SCALARS
from raft.state.writer import to_json

_MAX_DEPTH = 40  # a deeper object moves to the top, because parsers limit the depth
_MAX_POINTER_LENGTH = 1000  # a shared object with a longer one moves too, as each `$ref` repeats it
_DEEP_OBJECTS = "$deep"
_RECORD = "record"
_MAPPINGS = (_RECORD, "dict", "frozendict", "Counter", "OrderedDict")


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
    tag: str
    items: list[Any] = field(default_factory=list)  # in a mapping, keys and values in turn
    is_shared: bool = False
    pointer: str = ""  # once it has its place, if it is shared


def export_state(lines: Iterable[bytes]) -> dict[str, Any]:
    """Return the machine's fields as JSON data, given the lines of a snapshot after the second."""
    objects = [_Object(_RECORD, pointer="#")]
    for line in lines:
        number, *content = from_line(line)
        _fill(objects[number], content, objects)
    return _arrange(objects[0])


def write_export(fields: dict[str, Any], file: TextIO) -> None:
    """Write the result of `export_state` as strict JSON, without building the text in memory."""
    json.dump(fields, file, ensure_ascii=False, check_circular=False, allow_nan=False, indent=1)
    print(file=file, flush=True)


def _fill(target: _Object, trees: list[Any], objects: list[_Object]) -> None:
    if target.tag == _RECORD:
        trees = [each for pair in (trees[0] or {}).items() for each in pair]
    target.items += [_parse(each, objects) for each in trees if each != {}]


def _parse(tree: Any, objects: list[_Object]) -> Any:
    if isinstance(tree, dict):
        tag, items = _RECORD, list(tree.values())
        if isinstance(items[0], str):  # the name of an enum's member
            return items[0]
    elif isinstance(tree, list):
        tag, *items = tree
    elif isinstance(tree, str) and not tree.isascii():
        # jq refuses a whole file for one lone surrogate, even in JSON's own escape.
        return tree.encode(errors="backslashreplace").decode()
    else:
        return tree
    if tag == "ref":
        objects[items[0]].is_shared = True
        return objects[items[0]]
    if tag in SCALARS:
        return _plain_scalar(tag, items)
    new = _Object(tag)
    if tag not in ("tuple", "frozendict"):  # these have no number
        objects.append(new)
    _fill(new, items[1:] if tag == "deque" else items, objects)
    return new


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
    if source.tag not in _MAPPINGS:
        return items
    pairs = list(zip(items[::2], items[1::2], strict=True))
    named = {
        key if isinstance(key, str) else to_json(key): value
        for key, value in pairs
        if not isinstance(key, _Object)
    }
    return named if len(named) == len(pairs) else [_Object("tuple", list(pair)) for pair in pairs]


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
