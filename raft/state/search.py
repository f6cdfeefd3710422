"""Searches a state for values that cannot be stored, and says where they are.

A snapshot would find them too, but only long after the command that has put them there.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from itertools import chain, islice
from typing import Any
from uuid import UUID

from raft.state.schema import Schema, check_frozen_key
from raft.state.values import JSON_TYPES, SCALARS

_KEY_TYPES = frozenset({str, int, UUID})  # hashing and printing these runs no code of the user's
_MAPPINGS = frozenset({dict, frozendict, Counter, OrderedDict})
_SEQUENCES = frozenset({list, tuple, deque})
_OBJECTS_PER_ITEM = 200  # bounds a partial search


def check_storable(
    schema: Schema, root: object, name: str, last: int | None = None, keys: Iterable[object] = ()
) -> list[object]:
    """Return the objects in `root`. If one cannot be stored, raise `TypeError` with its path.

    With `last`, the search takes constant time, and looks only where a command usually writes: at
    that many items at the end of each container, and at the items under `keys`.
    """
    found: list[Any] = [root]  # grows during the loop
    owners: dict[int, Any] = {id(root): None}  # by the id of their part
    parts: Iterable[object]
    # A node runs this after each command, with a `last` of 1, where calls and `islice` are slow.
    try:
        for value in islice(found, last and last * _OBJECTS_PER_ITEM):
            kind = type(value)
            if kind in schema.fields:
                parts = schema.field_values(value).values()
            elif kind in _MAPPINGS:
                if not value:
                    continue
                if kind is frozendict:
                    for key in islice(reversed(value), last):
                        check_frozen_key(key)
                items = reversed(value.items())
                parts = next(items) if last == 1 else chain.from_iterable(islice(items, last))
                for key in keys:
                    if type(key) in _KEY_TYPES and key in value:
                        parts = value[key], *parts
            elif kind in _SEQUENCES:
                parts = (value[-1],) if last == 1 and value else islice(reversed(value), last)
            else:
                if (tag := schema.tag(value)) in ("time", "datetime"):
                    SCALARS[tag].dump(value)  # checks the zone
                continue
            for part in parts:
                if type(part) not in JSON_TYPES and id(part) not in owners:
                    owners[id(part)] = value
                    found.append(part)
    except TypeError as error:
        raise TypeError(f"{name}{_path(schema, value, owners)}: {error}") from None
    return found


def _path(schema: Schema, value: object, owners: dict[int, Any]) -> str:
    steps = []
    while (owner := owners[id(value)]) is not None:
        steps.append(_step(schema, owner, value))
        value = owner
    return "".join(reversed(steps))


def _step(schema: Schema, owner: Any, part: object) -> str:
    """Return the field or the key under which the search has found `part`."""
    if type(owner) in schema.fields:
        names = (name for name, each in schema.field_values(owner).items() if each is part)
        return f".{next(names, '?')}"  # a property may return a new object each time
    if type(owner) in _MAPPINGS:
        keys = (key for key, each in reversed(owner.items()) if each is part or key is part)
    else:
        keys = (len(owner) - i for i, each in enumerate(reversed(owner), 1) if each is part)
    key = next(keys, None)
    if type(key) in _KEY_TYPES and not (type(key) is int and key.bit_length() > 128):
        return f"[{key!r:.60}]"
    return "[...]"
