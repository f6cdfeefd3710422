"""The closed list of built-in types that can be stored, and the advice for all other types.

A subclass counts as another type, because it may hold more than its base can restore. The tags and
texts here are part of the stored format, and must never change.
"""

import base64
import datetime as dates  # freezegun replaces its classes, so look them up at each use
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from dataclasses import is_dataclass
from decimal import Decimal
from functools import cache
from types import NoneType
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

_known_zones = cache(available_timezones)


def _dump_time(value: dates.datetime | dates.time) -> list[Any]:
    """Return the ISO text of a time, and a dict of anything that such a text leaves out."""
    zone = value.tzinfo
    if zone is dates.UTC and not value.fold:  # the usual case
        return [value.isoformat()]
    extras: dict[str, Any] = {"fold": 1} if value.fold else {}
    if type(zone) is ZoneInfo and zone.key in _known_zones():
        extras["zone"] = zone.key
        value = value.replace(tzinfo=None)  # the offset depends on this host's zone database
    elif type(zone) is dates.timezone:
        if zone.tzname(None) != dates.timezone(zone.utcoffset(None)).tzname(None):
            extras["name"] = zone.tzname(None)
    elif zone is not None:
        raise TypeError(
            f"a time zone of the class {type(zone).__name__} cannot be stored. Convert the time"
            " with astimezone(), to UTC or to a ZoneInfo of the system's database"
        )
    return [value.isoformat(), extras] if extras else [value.isoformat()]


def _load_time(kind: Any, text: str, extras: dict[str, Any] | None = None) -> Any:
    value = kind.fromisoformat(text)
    if extras is None:
        return value
    zone = value.tzinfo
    if "zone" in extras:
        if extras["zone"] not in _known_zones():  # `ZoneInfo` would try to import the name
            raise ValueError(f"this host lacks the time zone {extras['zone']!r}. Install tzdata")
        zone = ZoneInfo(extras["zone"])
    elif "name" in extras:
        zone = dates.timezone(value.utcoffset(), extras["name"])
    return value.replace(tzinfo=zone, fold=extras.get("fold", 0))


class Scalar(NamedTuple):
    """Converts an immutable value to and from the JSON items that follow its tag."""

    dump: Callable[[Any], list[Any]]
    load: Callable[..., Any]


JSON_TYPES = frozenset({NoneType, bool, int, float, str})
SCALARS = {
    "int": Scalar(lambda value: [hex(value)], lambda text: int(text, 16)),  # from 2**63 on
    "float": Scalar(lambda value: [repr(value)], float),  # infinities and NaN, which JSON lacks
    "bytes": Scalar(lambda value: [base64.b64encode(value).decode()], base64.b64decode),
    "Decimal": Scalar(lambda value: [str(value)], Decimal),
    "UUID": Scalar(lambda value: [str(value)], UUID),
    "date": Scalar(lambda value: [value.isoformat()], lambda text: _load_time(dates.date, text)),
    "time": Scalar(_dump_time, lambda *items: _load_time(dates.time, *items)),
    "datetime": Scalar(_dump_time, lambda *items: _load_time(dates.datetime, *items)),
    "timedelta": Scalar(lambda span: [span.days, span.seconds, span.microseconds], dates.timedelta),
}
CONTAINERS: dict[str, type] = {
    kind.__name__: kind for kind in (list, deque, dict, Counter, OrderedDict)
}
BUILT_IN_TYPES = (
    *JSON_TYPES,
    *(bytes, Decimal, UUID, dates.time, dates.timedelta, tuple, frozendict),
    *CONTAINERS.values(),
)
_DATE_TAGS = {
    ("datetime", "date"): "date",
    ("datetime", "datetime"): "datetime",
    ("freezegun.api", "FakeDate"): "date",
    ("freezegun.api", "FakeDatetime"): "datetime",
}


def is_json_scalar(value: Any) -> bool:
    """Return True for a value that is its own JSON tree."""
    kind = type(value)
    if kind is int:
        return bool(value.bit_length() < 64)
    return math.isfinite(value) if kind is float else kind in JSON_TYPES


def built_in_tag(kind: type) -> str | None:
    """Return the tag of a built-in type that can be stored, or None for any other type."""
    if kind in BUILT_IN_TYPES:
        return kind.__name__
    return _DATE_TAGS.get((kind.__module__, kind.__name__))


# By the name of a base class, so that no framework has to be imported.
_ALTERNATIVES = {
    **dict.fromkeys(
        ("set", "frozenset", "Set"),
        "The order of a set differs between servers. Use the keys of a dict, or a sorted list",
    ),
    **dict.fromkeys(
        ("list", "dict_keys", "dict_values", "dict_items", "generator", "range"),
        "Convert it with list()",
    ),
    **dict.fromkeys(("Model", "QuerySet"), "Use primary keys, or a dataclass with the values"),
    **dict.fromkeys(("lock", "RLock"), "Remove it, because commands and queries run one at a time"),
    "defaultdict": "A query that reads it would change one server. Use Counter or dict.setdefault",
    "dict": "Use a plain dict",
    "tuple": "Use a plain tuple, or a @dataclass(frozen=True)",
    "property": "Give the field another name than the property, such as one with an underscore",
    "bytearray": "Use bytes",
    "PurePath": "Use a str",
    "Flag": "Use an int, or a list of the members of an Enum",
    "Enum": "Name its class in the annotation of a field, a parameter or a result",
    "BaseModel": "Use a dataclass, or the dict from model_dump()",
    "Promise": "It is a lazy translation. Convert it with str()",
}


def refusal(kind: type) -> TypeError:
    """Return the error for a type that cannot be stored, with an alternative."""
    known = (_ALTERNATIVES.get(base.__name__) for base in kind.__mro__)
    advice = next(filter(None, known), "Use plain data, a dataclass or an Enum")
    if is_dataclass(kind):
        advice = f"{_ALTERNATIVES['Enum']}. For a subclass, write `Base | {kind.__name__}`"
    return TypeError(f"{kind.__name__} cannot be stored. {advice}")


def check_not_from_clock(default: Any) -> None:
    """Raise `TypeError` for a default such as `datetime.now()`, which each server has evaluated."""
    is_time = built_in_tag(type(default)) in ("datetime", "time")
    if is_time and default.microsecond not in (0, dates.time.max.microsecond):
        raise TypeError(
            "a time with microseconds is refused, because `datetime.now()` differs between servers."
            " Make None the default, and use `self.now` in the command"
        )
