"""Copies a result for a caller in the node's own process, who must not get the live state."""

from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

from raft.encoding.results import IMMUTABLE_TYPES

_MAPPINGS = frozenset({dict, defaultdict, OrderedDict, Counter})
_SEQUENCES = frozenset({list, deque})
_CONTAINERS = frozenset({*_MAPPINGS, *_SEQUENCES, set, bytearray, tuple, frozendict})


def detach(result: Any) -> Any:
    """Return a result with copies of its standard containers. Other objects stay the same."""
    try:
        return _copy(result, {})
    except RecursionError:  # so it is not plain data
        return result


def _copy(value: Any, copies: dict[int, Any]) -> Any:
    kind = type(value)
    if kind not in _CONTAINERS:
        return value
    if id(value) in copies:
        return copies[id(value)]
    items = value.values() if kind in _MAPPINGS or kind is frozendict else value
    is_flat = kind in (set, bytearray) or IMMUTABLE_TYPES.issuperset(map(type, items))
    is_frozen = kind in (tuple, frozendict)
    # A mutable copy is recorded before its items are copied, because they may lead back to it.
    own = value if is_frozen else copies.setdefault(id(value), value.copy())
    if is_flat:
        return own
    copied = [_copy(each, copies) for each in items]
    if is_frozen:
        own = tuple(copied) if kind is tuple else frozendict(zip(value, copied, strict=True))
        return copies.setdefault(id(value), own)
    if kind in _SEQUENCES:
        own.clear()
        own.extend(copied)
    else:
        dict.update(own, zip(value, copied, strict=True))
    return own
