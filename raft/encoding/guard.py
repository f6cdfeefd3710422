"""The check that precedes the CBOR encoder, which has no limits of its own.

The encoder overflows the C stack on a deep value, needs quadratic time for a long decimal, and
aborts the process if a large value exhausts the memory. No receiver accepts any of these, so this
check refuses only values that could never be read back.
"""

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from itertools import chain
from operator import length_hint
from typing import Any, NamedTuple
from uuid import UUID

from cbor2 import CBORTag

UNLIMITED = sys.maxsize
_MAX_DEPTH = 400  # cbor2 decodes no item that is inside more containers than this
_MAX_PATH_LENGTH = _MAX_DEPTH + 2  # with the root's holder, and an empty last container
_MAX_DECIMAL_LENGTH = 40_000  # `load_value` accepts 16 KiB, which are 39,457 digits
_QUICK_DEPTH = 12
_MIN_REMEMBERED_BYTES = 256  # a smaller container is walked again for each reference to it
_SHORT_INTEGERS = 1 << 17  # so many integers have an encoding of fewer than five bytes
_MAX_WALK_DEPTH = 100_000  # a lazy sequence may make new ones without end
_TOO_DEEP = f"it is nested more than {_MAX_DEPTH} levels deep"
LEAF_TYPES = frozenset({type(None), bool, int, float, str, bytes, date, datetime})
_QUICK_LEAF_TYPES = LEAF_TYPES | {UUID}
_FLAT_SEQUENCES = (str, bytes, bytearray, memoryview, range)


class UnreadableError(ValueError):
    """A value is plain data, but exceeds a limit of the decoder."""


class OversizedError(UnreadableError):
    """The encoding of a value would have more bytes than its receiver accepts."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(f"it has more than {max_bytes:,} bytes")


class _Measure(NamedTuple):
    """The result of walking one container."""

    container: object  # keeps it alive, so that its id is not reused
    size: int
    height: int


@dataclass(slots=True)
class _OpenContainer:
    container: object
    items: Iterator[Any]
    size_before: int
    height: int = 1


def check_limits(
    value: object, encode: Callable[[object], object], max_bytes: int = UNLIMITED
) -> None:
    """Raise `UnreadableError` if `value` exceeds a limit, and `ValueError` if it is cyclic.

    The size is a lower bound of the encoding's, so a value that fits always passes.

    Any other defect of such a value takes precedence, so `encode` is tried on its leaves.
    `SQLiteFSM` must tell the two cases apart, to replay a stored log with the same outcomes.
    """
    room = _room_after((value,), _QUICK_DEPTH, max_bytes, {})
    if room is None:
        _walk(value, encode, max_bytes)
    elif room < 0:
        raise OversizedError(max_bytes)


def _walk(value: object, encode: Callable[[object], object], max_bytes: int) -> None:
    """Do the work of `check_limits` for any types, at any depth."""
    problem, size, leaves = "", 0, []
    # The walk does not recurse, because its outcome must not depend on the caller's stack.
    path = {0: _OpenContainer(None, iter([value]), 0)}  # by the ids of the containers
    measures: dict[int, _Measure] = {}  # of the closed containers, so that each is walked once
    while 0 < len(path) < _MAX_WALK_DEPTH and size <= max_bytes:
        parent = next(reversed(path.values()))
        if len(path) + parent.height - 1 > _MAX_PATH_LENGTH:
            problem = _TOO_DEEP
        for item in parent.items:
            if size > max_bytes:
                break
            size += 1
            if type(item) in LEAF_TYPES:
                size += _content_size(item)
                leaves.append(item)
            elif isinstance(item, Decimal) and _is_too_long(item):
                problem = "a decimal has too many digits"
            elif (children := _children(item)) is None:
                size += _content_size(item)
                leaves.append(item)
            elif id(item) in path:
                raise ValueError("cyclic data structure detected")
            elif known := measures.get(id(item)):
                size += known.size
                parent.height = max(parent.height, known.height + 1)
                break  # a shared container may be deeper on this path, so check the depth again
            elif size + length_hint(children) > max_bytes:
                size += length_hint(children)
                break
            else:
                path[id(item)] = _OpenContainer(item, iter(children), size)
                break
        else:
            key, _ = path.popitem()
            measures[key] = _Measure(parent.container, size - parent.size_before, parent.height)
            if path:
                outer = next(reversed(path.values()))
                outer.height = max(outer.height, parent.height + 1)
    if size > max_bytes:
        encode(
            [each for each in leaves if type(each) not in LEAF_TYPES and not _content_size(each)]
        )
        raise OversizedError(max_bytes)
    if problem:
        encode(leaves)
        raise UnreadableError(problem)


def _room_after(
    items: Collection[Any], depth: int, room: int, sizes: dict[tuple[int, int], int]
) -> int | None:
    """Return the bytes that `items` leave of `room`, or a negative number. A fast path.

    Return None unless they hold only the usual types, in at most `depth` levels. `sizes` remembers
    large containers by id and depth, so that one with many references is walked once.
    """
    room -= len(items)
    for item in items:
        if room < 0:
            break
        kind: Any = type(item)
        if kind is str or kind is bytes:
            room -= len(item)
        elif kind is int:
            room -= item.bit_length() >> 3
        elif kind in _QUICK_LEAF_TYPES:
            continue
        elif kind is dict or kind is list or kind is set or issubclass(kind, tuple):
            if sizes and (id(item), depth) in sizes:
                room -= sizes[id(item), depth]
                continue
            children = [*item, *item.values()] if kind is dict else item
            left = _room_after(children, depth - 1, room, sizes) if depth else None
            if left is None:
                return None
            if room - left > _MIN_REMEMBERED_BYTES:
                sizes[id(item), depth] = room - left
            room = left
        elif kind is not Decimal or _is_too_long(item):
            return None
    return room


def _content_size(leaf: Any) -> int:
    """Return how many bytes at least follow the first one in the encoding of a leaf."""
    kind = type(leaf)
    if issubclass(kind, int):
        return int.bit_length(leaf) >> 3
    if kind is range:
        return len(leaf) + 4 * max(0, len(leaf) - _SHORT_INTEGERS)
    return len(leaf) if issubclass(kind, _FLAT_SEQUENCES) else 0


def _children(item: Any) -> Iterable[Any] | None:
    """Return what the encoder writes inside `item`, or None if that is not a container."""
    if type(item) is list:  # the tests for abstract classes below are slow
        return item
    if issubclass(type(item), dict):  # the encoder ignores a subclass's methods, as in a web form
        return chain.from_iterable(dict.items(item))
    if isinstance(item, Mapping):
        return chain.from_iterable(item.items())
    if isinstance(item, (Sequence, set, frozenset)) and not isinstance(item, _FLAT_SEQUENCES):
        return item
    return [item.value] if isinstance(item, CBORTag) else None


def _is_too_long(number: Decimal) -> bool:
    return number.is_finite() and len(Decimal.__str__(number)) > _MAX_DECIMAL_LENGTH
