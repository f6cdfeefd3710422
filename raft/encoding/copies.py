"""Copies a result for a caller in the node's own process, who must not get the live state.

Only what compares by value is copied. The copy of any other object, such as a lock, a future or a
constant, would not equal the original, and so would break its caller. Unlike `copy.deepcopy`, this
calls no method of the application, which could change the state on one server alone.
"""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from enum import Enum
from functools import lru_cache
from operator import is_
from types import SimpleNamespace
from typing import Any

from raft.encoding.results import IMMUTABLE_TYPES
from raft.logs import get_logger
from raft.util.imports import OWN_PACKAGES

_MAPPINGS = frozenset({dict, defaultdict, OrderedDict, Counter})
_SEQUENCES = frozenset({list, deque})
_CONTAINERS = frozenset({*_MAPPINGS, *_SEQUENCES, set, bytearray, tuple, frozendict})
_BASES = frozenset({object, SimpleNamespace, tuple, list, dict})  # of the classes that are copied
_IMMUTABLE_TYPE_FLAG = 1 << 8  # a class that is written in C has it

_log = get_logger(__name__)


def detach(result: Any) -> Any:
    """Return a result with copies of its containers, and of the objects that compare by value."""
    try:
        return _copy(result, {})
    except Exception:  # noqa: BLE001 - it is nested too deeply, or a proxy has raised
        return result


def _copy(value: Any, copies: dict[int, Any]) -> Any:
    kind = type(value)
    if kind in IMMUTABLE_TYPES:
        return value
    if id(value) in copies:
        return copies[id(value)]
    if kind not in _CONTAINERS:
        return _copy_object(value, copies)
    items = value.values() if kind in _MAPPINGS or kind is frozendict else value
    is_flat = kind in (set, bytearray) or IMMUTABLE_TYPES.issuperset(map(type, items))
    is_frozen = kind in (tuple, frozendict)
    # A mutable copy is recorded before its items are copied, because they may lead back to it.
    own = value if is_frozen else copies.setdefault(id(value), value.copy())
    if is_flat:
        return own
    copied = [_copy(each, copies) for each in items]
    if is_frozen:
        if all(map(is_, copied, items, strict=True)):
            return value
        own = tuple(copied) if kind is tuple else frozendict(zip(value, copied, strict=True))
        return copies.setdefault(id(value), own)
    if kind in _SEQUENCES:
        own.clear()
        own.extend(copied)
    else:
        dict.update(own, zip(value, copied, strict=True))
    return own


def _copy_object(value: Any, copies: dict[int, Any]) -> Any:
    kind: Any = type(value)
    base: Any = next(each for each in kind.__mro__ if each.__flags__ & _IMMUTABLE_TYPE_FLAG)
    package = str(kind.__module__).partition(".")[0]
    if base not in _BASES or package in OWN_PACKAGES or issubclass(kind, Enum):
        return value
    state: Any = object.__getstate__(value)
    attributes, slots = state if type(state) is tuple else (state, {})
    if kind.__eq__ is object.__eq__ or hasattr(kind, "__del__"):
        if state and package not in sys.stdlib_module_names:
            _report_live_object(kind.__qualname__)
        return value
    items = [[_copy(each, copies) for each in tuple.__iter__(value)]] if base is tuple else []
    try:
        own = copies.setdefault(id(value), base.__new__(kind, *items))
    except TypeError:  # it has a part that is written in C, as `time.struct_time` does
        return value
    if base is list:
        list.extend(own, [_copy(each, copies) for each in list.__iter__(value)])
    elif base is dict:
        dict.update(own, [(key, _copy(each, copies)) for key, each in dict.items(value)])
    for name, each in (attributes or {}).items():
        vars(own)[name] = _copy(each, copies)
    for name, each in slots.items():
        object.__setattr__(own, name, _copy(each, copies))
    # A frozen object without mutable parts may be a constant that its caller compares with `is`.
    is_frozen = base is tuple or (base is object and kind.__setattr__ is not object.__setattr__)
    if is_frozen and kind.__hash__ is not None and _part_ids(own) == _part_ids(value):
        copies[id(value)] = value
    return copies[id(value)]


def _part_ids(value: object) -> list[int]:
    state: Any = object.__getstate__(value)
    groups = state if type(state) is tuple else (state,)
    items = tuple.__iter__(value) if isinstance(value, tuple) else ()
    return [*map(id, items), *(id(i) for each in groups if each for i in each.values())]


@lru_cache(maxsize=1024)
def _report_live_object(class_name: str) -> None:
    _log.warning(
        "a result has an object that cannot be copied, so changing it may change this server's"
        " state alone. Return plain data or a dataclass class=%s",
        class_name,
    )
