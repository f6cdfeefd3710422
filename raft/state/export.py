"""Turns a snapshot into plain JSON for people and `jq`, without the application's classes.

An object that is shared stands once, as near to the top as it occurs. Its other places have
`{"$ref": "#/orders/0"}`, with a JSON pointer. So neither cycles nor sharing multiply the size.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TextIO

from raft.state.reader import from_line
from raft.state.values import SCALARS
from raft.state.writer import to_json

_MAX_DEPTH = 40  # a deeper object moves to the top, because parsers limit the depth
_DEEP_OBJECTS = "$deep"
_RECORD = "record"
_MAPPINGS = (_RECORD, "dict", "Counter", "OrderedDict")


@dataclass(slots=True, eq=False)
class _Object:
    tag: str
    items: list[Any] = field(default_factory=list)  # in a mapping, keys and values in turn
    pointer: str = ""  # once it has its place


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
        return objects[items[0]]
    if tag in SCALARS:
        return _plain_scalar(tag, items)
    new = _Object(tag)
    if tag != "tuple":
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
    waiting, deep = deque([(fields, root.pointer)]), list[Any]()
    while waiting:
        parent, pointer = waiting.popleft()
        for key, child in parent.items() if isinstance(parent, dict) else enumerate(parent):
            if not isinstance(child, _Object):
                continue
            if child.pointer:
                parent[key] = {"$ref": child.pointer}
                continue
            parent[key] = members = _members(child)
            child.pointer = f"{pointer}/{str(key).replace('~', '~0').replace('/', '~1')}"
            if pointer.count("/") >= _MAX_DEPTH:
                child.pointer = f"#/{_DEEP_OBJECTS}/{len(deep)}"
                parent[key] = {"$ref": child.pointer}
                deep.append(members)
            waiting.append((members, child.pointer))
    return {**fields, _DEEP_OBJECTS: deep} if deep else dict(fields)
