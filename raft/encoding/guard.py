"""The check that precedes the CBOR encoder, which has no limits of its own.

The encoder overflows the C stack on a deep value, and needs quadratic time for a long decimal. The
decoder accepts neither, so this check refuses only values that could never be read back.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from itertools import chain
from typing import Any

from cbor2 import CBORTag

_MAX_DEPTH = 400  # cbor2 decodes no item that is inside more containers than this
_MAX_DECIMAL_LENGTH = 40_000  # `load_value` accepts 16 KiB, which are 39,457 digits
_QUICK_DEPTH = 12
_MAX_WALK_DEPTH = 100_000  # a lazy sequence may make new ones without end
_TOO_DEEP = f"it is nested more than {_MAX_DEPTH} levels deep"
LEAF_TYPES = frozenset({type(None), bool, int, float, str, bytes, date, datetime})
_FLAT_SEQUENCES = (str, bytes, bytearray, memoryview, range)


class UnreadableError(ValueError):
    """A value is plain data, but exceeds a limit of the decoder."""


def check_limits(value: object, encode: Callable[[object], object]) -> None:
    """Raise `UnreadableError` if `value` exceeds a limit, and `ValueError` if it is cyclic.

    Any other defect of such a value takes precedence, so `encode` is tried on its leaves.
    `SQLiteFSM` must tell the two cases apart, to replay a stored log with the same outcomes.
    """
    if type(value) in LEAF_TYPES or _is_shallow((value,), _QUICK_DEPTH):
        return
    problem, leaves = "", []
    # The walk does not recurse, because its outcome must not depend on the caller's stack.
    path: dict[int, Iterator[Any]] = {0: iter([value])}  # the open containers, by their ids
    seen: dict[int, object] = {}  # also keeps each container alive, so that its id is not reused
    while 0 < len(path) < _MAX_WALK_DEPTH:
        if len(path) > _MAX_DEPTH + 2:  # besides the root's holder, and an empty last container
            problem = _TOO_DEEP
        for item in next(reversed(path.values())):
            if type(item) in LEAF_TYPES:
                leaves.append(item)
            elif isinstance(item, Decimal) and _is_too_long(item):
                problem = "a decimal has too many digits"
            elif (children := _children(item)) is None:
                leaves.append(item)
            elif id(item) in path:
                raise ValueError("cyclic data structure detected")
            # A shared container may be deeper on this path, so it counts again.
            elif not (problem and id(item) in seen):
                path[id(item)], seen[id(item)] = iter(children), item
                break
        else:
            path.popitem()
    if problem:
        encode(leaves)
        raise UnreadableError(problem)


def _is_shallow(items: Iterable[Any], room: int) -> bool:
    """Return True if `items` hold only the usual types, in at most `room` levels. A fast path."""
    for item in items:
        kind = type(item)
        if kind in LEAF_TYPES:
            continue
        if kind is dict:
            if not (room and _is_shallow([*item, *item.values()], room - 1)):
                return False
        elif kind is list or issubclass(kind, tuple):
            if not (room and _is_shallow(item, room - 1)):
                return False
        elif kind is not Decimal or _is_too_long(item):
            return False
    return True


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
