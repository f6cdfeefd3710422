"""Finds the containers and names that silently read differently after they have been stored.

The encoder reads the storage of a dict subclass, which for a web form holds lists. Programs may
rely on those lists, and stored data contains them, so a container only gets a warning.
"""

from collections import UserString
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, islice
from typing import Any

from raft.logs import get_logger

_log = get_logger(__name__)

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str, bytes})
_ONLY_DICT = frozenset({dict})
_FLAT_TYPES = str, bytes, bytearray, memoryview, range  # sequences that hold no containers
_MAX_CONTAINERS = 100_000  # examined in one value; a lazy sequence may make new ones without end

observers: list[Callable[[str], object]] = []
"""Called with the advice of each warning, including those that are not logged again."""


def find_custom_containers(value: Any) -> list[Any]:
    """Return the mappings in `value` that are not exactly dicts, and the sequences with fields.

    Raise `ValueError` for a `UserString`. Each of its items is another one, so the encoder would
    recurse until the process crashes.
    """
    found, pending = [], [value]
    seen: dict[int, object] = {}
    while pending and len(seen) < _MAX_CONTAINERS:
        if (cls := type(item := pending.pop())) in _SCALAR_TYPES or id(item) in seen:
            continue
        seen[id(item)] = item  # keeps the item alive, so that its id is not reused
        if cls is dict:
            children = item.values()
        elif cls is list or cls is tuple:
            children = item
        elif issubclass(cls, UserString) and item:
            raise ValueError(f"{cls.__name__} is not plain data: write str(value)")
        else:
            children = ()
            with suppress(Exception):  # a user-defined container may raise anything
                if issubclass(cls, Mapping):
                    children = _stored_dict(item).values()
                    found.append(item)
                elif issubclass(cls, Sequence) and not issubclass(cls, _FLAT_TYPES):
                    children = list(islice(item, _MAX_CONTAINERS))
                    if _has_fields(cls):
                        found.append(item)
        if not _is_flat(children):
            pending += children
    return found


def _has_fields(cls: type) -> bool:
    return hasattr(cls, "__dataclass_fields__") or hasattr(cls, "__pydantic_fields_set__")


def _is_flat(items: Any) -> bool:
    """Return True if all items are scalars, or all are rows of scalars. This is a fast path."""
    return _SCALAR_TYPES.issuperset(map(type, items)) or (
        _ONLY_DICT.issuperset(map(type, items))
        and _SCALAR_TYPES.issuperset(map(type, chain.from_iterable(map(dict.values, items))))
    )


def _stored_dict(mapping: Mapping[Any, Any]) -> dict[Any, Any]:
    return dict(dict.items(mapping) if isinstance(mapping, dict) else mapping.items())


def find_conversion(containers: list[Any]) -> str:
    """Return advice for the first container that reads differently once stored, or else "".

    Call this after encoding, because a lookup may change a user-defined mapping.
    """
    for container in containers:
        if _has_fields(cls := type(container)):
            return (
                f"{cls.__name__} is stored as its items, without its class and fields, because it"
                " is a sequence or a mapping. Remove that base class, or pass a list or a dict"
            )
        with suppress(Exception):  # a user-defined mapping may raise anything
            if advice := _compare_with_dict(container):
                return advice
    return ""


def _compare_with_dict(mapping: Mapping[Any, Any]) -> str:
    name, keys, stored = type(mapping).__name__, list(mapping), _stored_dict(mapping)
    if keys != list(stored) or [mapping[key] for key in keys] != list(stored.values()):
        advice = f"{name} is stored with other values, or in another order, than it shows. Write"
        lists = ", or dict(value.lists()) to keep all values" if hasattr(mapping, "lists") else ""
        return f"{advice} dict(value.items()){lists}"
    other_cases = (key.swapcase() for key in keys if type(key) is str)
    if (key := next((key for key in other_cases if key not in stored), None)) and key in mapping:
        return (
            f"{name} ignores the case of keys, but is stored as a dict, which does not. Write"
            " {key.lower(): item for key, item in value.items()}"
        )
    return ""


def string_value(name: str) -> str:
    """Return the characters of a string. For a `(str, Enum)` member, `str()` gives its name."""
    return str.__str__(name)


def check_unambiguous(name: object) -> None:
    """Raise `ValueError` for an id or a name whose `str()` differs from its characters."""
    if type(name) is not str and isinstance(name, str) and str(name) != string_value(name):
        raise ValueError(
            f"{name!r} cannot be an id or a name, because it could mean {string_value(name)!r} or"
            f" {str(name)!r}. Pass a plain string. Versions before 0.10.0 have stored its data"
            f" under {str(name)!r}"
        )


def warn_of_conversion(advice: str) -> None:
    """Pass advice to the observers, and log it if it is new."""
    _log_once(advice)
    for observer in observers:
        observer(advice)


@lru_cache(maxsize=256)
def _log_once(advice: str) -> None:
    _log.warning("value will read differently after it is stored: %s", advice)
