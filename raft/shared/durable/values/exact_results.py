"""Gives an annotated result of plain data its enums and time zones back.

CBOR stores a `StrEnum` as its string, and a datetime with a fixed offset. The result keeps that
form. Its mark adds a note for each leaf: None, the names of an enum and its member, or the name of
a zone and the `fold`. Everything else comes back as plain data does.
"""

import operator
import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from enum import Enum
from typing import Any
from zoneinfo import ZoneInfo

from raft.encoding.values import dump_value, load_value
from raft.shared.durable.replay.records import add_mark, is_marked_result, read_mark
from raft.shared.durable.results import unpack_result
from raft.shared.durable.values.annotations import MISSING, Hint, own_annotations, result_hint
from raft.shared.durable.values.flattening import enum_name
from raft.shared.durable.values.sorted_sets import SortedSet
from raft.shared.durable.values.unflattening import find_named

_EXACT_MARK = "exact"  # its value is the name of the function, and the compressed notes
_MAX_SMALL_BYTES = 200  # walking a smaller result takes less time than reading an annotation
_DATETIME_TAG = re.compile(rb"\xc0[\x74-\x78]")  # every CBOR-encoded datetime begins like this


def _map_leaves(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert the leaves of a value, in the same order before and after it is stored."""
    if isinstance(value, (str, int, bytes, bytearray)):
        return convert(value)
    if isinstance(value, Mapping):
        return {convert(key): _map_leaves(each, convert) for key, each in value.items()}
    if isinstance(value, (set, frozenset)):
        members = list(map(convert, ordered := list(SortedSet(value))))
        return (
            value if all(map(operator.is_, members, ordered, strict=False)) else SortedSet(members)
        )
    if isinstance(value, Sequence):
        return [_map_leaves(each, convert) for each in value]
    return convert(value)


def _leaves(value: Any) -> list[Any]:
    leaves: list[Any] = []
    _map_leaves(value, leaves.append)
    return leaves


def _enums(hint: Hint) -> set[type]:
    """Return the enums that an annotation names, also in a `TypedDict` or a named tuple."""
    classes, hints, seen = set(), [hint], set()
    for each in hints:  # the list grows meanwhile
        if (text := repr(each.annotation)) not in seen:  # an annotation may refer to itself
            seen.add(text)
            for choice in each.choices:
                classes.add(cls := choice.cls)
                names = own_annotations(cls) if issubclass(cls, (tuple, dict)) else ()
                hints += [*choice.arguments, *map(choice.field_hint, names)]
    return {cls for cls in classes if issubclass(cls, Enum)}


def _note(leaf: Any) -> list[Any] | None:
    if isinstance(leaf, Enum) and find_named(type(leaf), name := enum_name(leaf)) is leaf:
        return [type(leaf).__qualname__, name]
    is_zoned = isinstance(leaf, datetime) and isinstance(leaf.tzinfo, ZoneInfo) and leaf.tzinfo.key
    return [leaf.tzinfo.key, leaf.fold] if is_zoned else None


def add_exact_form(name: str, packed: bytes, value: Any, function: Any) -> bytes:
    """Return a plain result with notes on its enums and zones, if `function` is annotated."""
    with suppress(Exception):  # annotations and containers are user code, and the step has acted
        if len(packed) < _MAX_SMALL_BYTES and not any(map(_note, _leaves(value))):
            return packed
        enums = _enums(hint := result_hint(function))
        if hint.annotation is MISSING or not (enums or _DATETIME_TAG.search(packed)):
            return packed
        leaves = _leaves(value)
        notes = [_note(x) if type(x) in enums or isinstance(x, datetime) else None for x in leaves]
        # A custom mapping, such as a web form, may be stored with other leaves than it shows.
        if any(notes) and len(notes) == len(_leaves(unpack_result(packed))):
            return add_mark(packed, {_EXACT_MARK: [name, zlib.compress(dump_value(notes))]})
    return packed


def exact_form(packed: bytes) -> list[Any] | None:
    """Return the name of the function that has returned a result, and its notes, if it has any."""
    is_candidate = b"exact" in packed and is_marked_result(packed)
    return read_mark(packed).get(_EXACT_MARK) if is_candidate else None


def with_exact_leaves(value: Any, packed: bytes, function: Any) -> Any:
    """Return `value`, which was decoded from `packed`, with its enums and time zones.

    A leaf stays plain if this code lacks its member or its zone.
    """
    if (form := exact_form(packed)) is None:
        return value
    notes, enums = iter(load_value(zlib.decompress(form[1]))), _enums(result_hint(function))

    def restore(leaf: Any) -> Any:
        if (note := next(notes)) is None:
            return leaf
        if isinstance(leaf, datetime):
            with suppress(LookupError, ValueError):
                return leaf.replace(tzinfo=ZoneInfo(note[0]), fold=note[1])
        # The class may have been renamed, or share its name with another.
        classes = [cls for cls in enums if cls.__qualname__ == note[0]] or enums
        found = [each for cls in classes if (each := find_named(cls, note[1])) is not MISSING]
        found = [each for each in found if each == leaf] or found
        return found[0] if len(found) == 1 else leaf

    return _map_leaves(value, restore)
