"""Derives the encoding of a typed value from its annotation, for the messages between servers.

| annotation                   | plain data                 | valid values                       |
|------------------------------|----------------------------|------------------------------------|
| `bool`, `bytes`              | the same                   | all                                |
| `int`                        | the same                   | 0 to 2**64 - 1                     |
| `float`                      | a float or an integer      | all but NaN                        |
| `str`                        | the same                   | empty, or a name (`check_name`)    |
| `Text`                       | a string                   | all; it is made safe to log        |
| `ReleaseName`                | a string                   | empty, or the name of a release    |
| an enum                      | the member's value         | those that the class accepts       |
| `X | None`                   | that of X, or null         |                                    |
| `tuple[X, ...]`              | an array                   |                                    |
| `tuple[X, Y]`                | an array                   | further items are ignored          |
| a dataclass or `NamedTuple`  | an array of its fields     | further fields are ignored         |
| `Annotated[X, 64]`           | that of X                  | those with a length of at most 64  |

The fields at the end of a record are left out while they equal their defaults. So a later version
can add fields with defaults at the end of any record, but must not change a default. A dataclass
can refuse further values by raising `ValueError` in `__post_init__`.
"""

import dataclasses
import math
import re
from collections.abc import Callable, Mapping
from enum import Enum
from operator import attrgetter, call, index, ne, pos
from types import NoneType
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin, get_type_hints

from raft.errors import ProtocolError
from raft.types import (
    RELEASE_PATTERN,
    ReleaseName,
    Text,
    check_name,
    sanitize_for_log,
    sendable_text,
)


class Format(NamedTuple):
    """Converts the values of one type to plain data for CBOR, and back.

    `read` takes untrusted data, whose arrays are tuples. It raises `ValueError` or `ProtocolError`
    if that is invalid. The `read` of a record raises only `ProtocolError`.
    """

    pack: Callable[[Any], Any]
    read: Callable[[Any], Any]


def _read_uint(value: object) -> int:
    if type(value) is int and value >= 0:  # a larger number would need a tag, which is refused
        return value
    raise ValueError("a value is not an unsigned 64-bit number")


def read_bytes(value: object) -> bytes:
    """Return `value`, or raise `ValueError` unless it is a byte string."""
    if type(value) is bytes:
        return value
    raise ValueError("a value is not a byte string")


def read_str(value: object) -> str:
    """Return `value`, or raise `ValueError` unless it is a string."""
    if type(value) is str:
        return value
    raise ValueError("a value is not a text string")


def _read_bool(value: object) -> bool:
    if type(value) is bool:
        return value
    raise ValueError("a value is not a boolean")


def _read_float(value: Any) -> Any:
    if type(value) in (int, float) and not math.isnan(value):
        return value
    raise ValueError("a value is not a number")


def _read_name(value: object) -> object:
    if value != "":
        check_name("a name", value)
    return value


def _read_release_name(value: object) -> object:
    if value != "" and not re.fullmatch(RELEASE_PATTERN, read_str(value)):
        raise ValueError("a value is not the name of a release")
    return value


_SCALARS: dict[object, Format] = {
    int: Format(index, _read_uint),
    bytes: Format(bytes, read_bytes),
    bool: Format(bool, _read_bool),
    float: Format(pos, _read_float),  # an integer stays one
    str: Format(str, _read_name),
    ReleaseName: Format(str, _read_release_name),
    Text: Format(sendable_text, lambda value: sanitize_for_log(read_str(value))),
}
# These packers change no valid value, so an array of such values needs no call for each item.
_PLAIN_PACKERS = {index, bytes, bool, pos, str, list}


def derive_format(annotation: Any, special: Mapping[object, Format]) -> Format:
    """Return the format of `annotation`, or raise `TypeError` if it has none.

    `special` has the annotations whose formats are not derived, at any depth.
    """
    if known := special.get(annotation) or _SCALARS.get(annotation):
        return known
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _limited(derive_format(arguments[0], special), arguments[1])
    if origin is Union and arguments[1:] == (NoneType,):
        return _optional(derive_format(arguments[0], special))
    if origin is tuple and arguments[1:] == (...,):
        return _sequence(derive_format(arguments[0], special))
    if origin is tuple:
        return _fixed_tuple([derive_format(each, special) for each in arguments])
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        read = _SCALARS[type(next(iter(annotation)).value)].read
        return Format(attrgetter("value"), lambda value: annotation(read(value)))
    if dataclasses.is_dataclass(annotation) or hasattr(annotation, "_fields"):
        return _record(annotation, special)
    raise TypeError(f"{annotation} cannot be part of a message")


def _limited(inner: Format, max_length: int) -> Format:
    def read(value: Any) -> Any:
        result = inner.read(value)
        if len(result) > max_length:
            raise ValueError(f"a value has the length {len(result)}, but {max_length} is the limit")
        return result

    return Format(inner.pack, read)


def _optional(inner: Format) -> Format:
    return Format(
        lambda value: None if value is None else inner.pack(value),
        lambda value: None if value is None else inner.read(value),
    )


def _sequence(item: Format) -> Format:
    def read(value: object) -> tuple[Any, ...]:
        if type(value) is tuple:
            return tuple(map(item.read, value))
        raise ValueError("a value is not an array")

    if item.pack in _PLAIN_PACKERS:
        return Format(list, read)
    return Format(lambda values: list(map(item.pack, values)), read)


def _fixed_tuple(items: list[Format]) -> Format:
    packers, readers = zip(*items, strict=True)
    length = len(items)

    def read(value: object) -> tuple[Any, ...]:
        if type(value) is tuple and len(value) >= length:
            return tuple(map(call, readers, value, strict=False))
        raise ValueError(f"a value is not an array of {length} items")

    if _PLAIN_PACKERS.issuperset(packers):
        return Format(list, read)
    return Format(lambda values: list(map(call, packers, values, strict=True)), read)


def field_defaults(kind: Any) -> dict[str, object]:
    """Return the fields of a dataclass or named tuple, in order, with a default or `MISSING`."""
    missing = dataclasses.MISSING
    if not dataclasses.is_dataclass(kind):
        return {name: kind._field_defaults.get(name, missing) for name in kind._fields}
    return {
        field.name: field.default if field.default_factory is missing else field.default_factory()
        for field in dataclasses.fields(kind)
    }


def _record(kind: Any, special: Mapping[object, Format]) -> Format:
    fields, annotations = field_defaults(kind), get_type_hints(kind, include_extras=True)
    formats = [derive_format(annotations[name], special) for name in fields]
    packers, readers = zip(*formats, strict=True)
    defaults = tuple(fields.values())
    required = max(
        (count for count, each in enumerate(defaults, 1) if each is dataclasses.MISSING), default=0
    )
    defaults = defaults[required:]
    get_values = attrgetter(*fields, "__class__")  # with one name, it would return no tuple

    def create_by_keywords(*values: object) -> Any:
        return kind(**dict(zip(fields, values, strict=False)))

    create = kind if kind.__match_args__ == tuple(fields) else create_by_keywords

    def pack(record: object) -> list[Any]:
        values = get_values(record)
        is_set = bytes(map(ne, values[required:], defaults, strict=False))
        count = required + is_set.rfind(True) + 1
        return list(map(call, packers, values[:count], strict=False))

    def read(value: object) -> Any:
        if type(value) is not tuple or len(value) < required:
            raise ProtocolError(f"{kind.__name__} is not an array of {required} fields")
        try:
            return create(*map(call, readers, value, strict=False))
        except ValueError as exc:
            raise ProtocolError(f"invalid {kind.__name__}: {exc}") from None

    return Format(pack, read)
