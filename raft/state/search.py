"""Searches a state for values that cannot be stored, and says where they are.

A snapshot would find them too, but only long after the command that has put them there.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import is_dataclass
from itertools import count, islice
from operator import itemgetter
from typing import Any
from uuid import UUID

from raft.state.schema import Schema, check_frozen_key
from raft.state.values import CONTAINERS, JSON_TYPES, SCALARS

_KEY_TYPES = frozenset({str, int, UUID})  # hashing and printing these runs no code of the user's
_MAPPINGS = frozenset({dict, frozendict, Counter, OrderedDict})
_VALUE_OF_PLACE = itemgetter(0)
_OBJECTS_PER_ITEM = 200  # bounds a partial search
_Place = tuple[Any, Any, Any]  # a value, its key in its parent, and the parent's place or None


def check_storable(
    schema: Schema, root: object, name: str, last: int | None = None, keys: Iterable[object] = ()
) -> Iterable[object]:
    """Return the objects in `root`. If one cannot be stored, raise `TypeError` with its path.

    With `last`, the search takes constant time, and looks only where a command usually writes: at
    that many items at the end of each container, and at the items under `keys`.
    """
    places: list[_Place] = [(root, None, None)]  # grows during the loop
    seen = {id(root)}
    for place in islice(places, last and last * _OBJECTS_PER_ITEM):
        try:
            parts = _parts(schema, place[0], last, keys)
        except TypeError as error:
            raise TypeError(f"{name}{_path(place)}: {error}") from None
        for key, part in parts:
            if type(part) not in JSON_TYPES and id(part) not in seen:
                seen.add(id(part))
                places.append((part, key, place))
    return map(_VALUE_OF_PLACE, places)


def _parts(
    schema: Schema, value: Any, last: int | None, keys: Iterable[object]
) -> Iterable[tuple[Any, Any]]:
    """Check one value, and return the values in it that need a check, each after its key."""
    kind = type(value)
    if kind in schema.fields:
        return schema.field_values(value).items()
    if kind in _MAPPINGS:
        if not value:
            return ()
        if kind is frozendict:
            for key in islice(reversed(value), last):
                check_frozen_key(key)
        parts = [
            (key, item)
            for key in keys
            if type(key) in _KEY_TYPES and type(item := value.get(key)) not in JSON_TYPES
        ]
        # A node runs this after each command, where `islice` would be slow.
        items = reversed(value.items())
        for key, item in (next(items),) if last == 1 else islice(items, last):
            if type(key) is not str or type(item) not in JSON_TYPES:
                parts += (key, key), (key, item)
        return parts
    tag = schema.tag(value)
    if tag in CONTAINERS or tag == "tuple":
        return zip(count(len(value) - 1, -1), islice(reversed(value), last))
    if tag in ("time", "datetime"):
        SCALARS[tag].dump(value)  # checks the zone
    return ()


def _path(place: _Place) -> str:
    steps = []
    while place[2] is not None:
        _, key, place = place
        if is_dataclass(place[0]):
            steps.append(f".{key}")
        elif type(key) in _KEY_TYPES and not (type(key) is int and key.bit_length() > 128):
            steps.append(f"[{key!r:.60}]")
        else:
            steps.append("[...]")
    return "".join(reversed(steps))
