"""Describes errors and other objects as plain data, from which `rebuilding` makes them again.

None, numbers and short strings describe themselves. Any other description is a list that begins
with a tag, such as `["enum", classes, value, fallback]`. Descriptions are stored in the log, so the
meaning of a tag must never change.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from zoneinfo import ZoneInfo

from raft.encoding.exceptions import pydantic_lines
from raft.encoding.values import dump_value, load_value
from raft.shared.client.validation import pack
from raft.shared.durable.values.data_objects import (
    BUILT_IN_BASES,
    SCALAR_TYPES,
    built_in_base,
    custom_zone_name,
    field_names,
    hidden_fields,
    is_data_class,
    is_url_class,
    read_attributes,
)
from raft.shared.durable.values.models import model_of
from raft.shared.durable.values.stand_ins import StandIn

PYDANTIC_ERROR = "pydantic_core._pydantic_core", "ValidationError"
_DJANGO_LAZY_TEXT = "django.utils.functional", "Promise"
_CBOR_MODULES = "builtins", "decimal", "fractions", "ipaddress", "uuid"  # cbor2 knows their types

_MAX_TOTAL_BYTES = 256 * 1024  # approximate size limit of one record's descriptions
_MAX_VALUE_BYTES = 64 * 1024  # approximate size limit of one attribute
_MAX_TEXT_CHARS = 2000  # characters kept of the text of an object that cannot be recorded
MAX_MESSAGE_CHARS = 16_000  # characters kept of an error's message
_MAX_DEPTH = 40  # maximum nesting of containers, attributes and causes
_MAX_KNOWN_ATTRIBUTES = 30  # numbers and flags kept of an object that cannot be recorded


class _TooLargeError(Exception):
    """A description exceeds a limit on its size or depth."""


def safe_text(convert: Callable[[Any], str], value: object, limit: int = _MAX_TEXT_CHARS) -> str:
    """Return `str` or `repr` of a value, truncated and encodable. Never raises."""
    try:
        text = convert(value)
    except Exception:  # noqa: BLE001 - user-defined methods may raise anything
        text = f"<{type(value).__name__}>"
    return text[:limit].encode(errors="backslashreplace").decode()


def is_unrecorded(description: Any) -> bool:
    """Return True if `description` is that of an object that could not be recorded."""
    return type(description) is list and description[0] == "unrecorded"


def _path_of(cls: type) -> tuple[str, str]:
    return str(cls.__module__), cls.__qualname__


def _is_small_scalar(value: Any) -> bool:
    if type(value) is str:
        return len(value) <= 200 and value.isprintable()
    return (
        value is None or type(value) in (bool, float) or (type(value) is int and abs(value) < 2**63)
    )


class Describer:
    """Describes the values of one record. Objects that occur twice keep their identity."""

    def __init__(
        self, find_address: Callable[[object], bytes | None] = lambda _: None, max_bytes: int = 0
    ) -> None:
        """`find_address` identifies objects that a replay has already, and returns None if not.

        `max_bytes` replaces the usual size limits of the record and of each value.
        """
        self.has_overflowed = self.has_stand_ins = False
        self._max_value_bytes = max_bytes or _MAX_VALUE_BYTES
        self._find_address = find_address
        self._class_numbers: dict[type, int] = {}
        self._class_table: list[Any] = []
        # The number of each object by its id. Keeping the object prevents reuse of the id.
        self._objects: dict[int, tuple[int, object]] = {}
        self._size, self._limit, self._depth = 0, max_bytes or _MAX_TOTAL_BYTES, 0

    def pack(self, descriptions: Any) -> bytes:
        """Encode descriptions together with the classes that they refer to."""
        return dump_value([self._class_table, descriptions])

    def describe(self, value: Any) -> Any:
        """Describe a value, or only its text if it cannot be recorded.

        Raises `_TooLargeError` if the record has no room even for that.
        """
        size, limit, count = self._size, self._limit, len(self._objects)
        if not issubclass(type(value), BaseException):
            self._limit = min(limit, size + self._max_value_bytes)
        try:
            return self._describe(value)
        except Exception:  # noqa: BLE001 - too large, or a user-defined method has raised
            self._size, self._limit = size, limit
            while len(self._objects) > count:
                self._objects.popitem()
            return self._describe_unrecorded(value)
        finally:
            self._limit = limit

    def _count(self, size: int) -> None:
        self._size += size
        if self._size > self._limit:
            self.has_overflowed = True
            raise _TooLargeError

    def _describe(self, value: Any) -> Any:
        if type(value) in SCALAR_TYPES:
            return self._describe_scalar(value)
        self._count(12)
        if (address := self._find_address(value)) is not None:
            return ["same", address]
        if id(value) in self._objects:
            return ["same", self._objects[id(value)][0]]
        if self._depth >= _MAX_DEPTH:
            raise _TooLargeError
        self._depth += 1
        try:
            return self._describe_by_class(value)
        finally:
            self._depth -= 1

    def _describe_scalar(self, value: Any) -> Any:
        if type(value) is str:
            data = value.encode(errors="surrogatepass")
            self._count(len(data) + 2)
            return value if data.decode(errors="replace") == value else ["text", data]
        self._count(len(value) + 2 if type(value) is bytes else len(pack(value)))
        return value

    def _describe_by_class(self, value: Any) -> Any:
        cls = type(value)
        if issubclass(cls, StandIn) or _has_unrecorded_state(value):
            return self._describe_unrecorded(value)
        if issubclass(cls, BaseException):
            return self._describe_error(value)
        if issubclass(cls, Enum):
            parts = self._describe(value.value), self._describe_facts(value)
            return ["enum", self._classes(cls), *parts]
        if issubclass(cls, type):
            is_safe = value in BUILT_IN_BASES.values() or issubclass(value, BaseException)
            return ["class", self._classes(value)] if is_safe else self._describe_unrecorded(value)
        if issubclass(cls, (date, time, timedelta, PurePath)):
            self._count(30)
            return _describe_time_or_path(value)
        if _is_lazy_text(value):
            # A plural has no text until it is formatted with its number.
            text = str(value)
            return self._describe(text) if text else self._describe_unrecorded(value)
        is_collection = issubclass(cls, (Mapping, Sequence)) and hasattr(value, "__dict__")
        if built_in_base(cls) or is_data_class(cls) or is_collection:
            return self._describe_object(value)
        return self._describe_opaque(value)

    def _describe_opaque(self, value: Any) -> Any:
        """Describe a value that is not recorded by its items or attributes.

        Decimals, URLs, ranges and the types that CBOR supports have an encoding of their own.
        Any other value is left unrecorded.
        """
        cls = type(value)
        if cls is Decimal:  # CBOR would turn infinity into a float, and drop the sign of zero
            self._count(len(text := str(value)))
            return ["decimal", text]
        if is_url_class(cls) and str(cls(str(value))) == str(value):
            return ["url", self._classes(cls), self._describe(str(value))]
        if cls is range:
            return ["range", *map(self._describe, (value.start, value.stop, value.step))]
        if cls.__module__ in _CBOR_MODULES:
            with suppress(ValueError):
                self._count(len(data := pack(value)))
                if type(copy := load_value(data)) is cls:
                    return ["plain", copy]
        return self._describe_unrecorded(value)

    def _number(self, value: object) -> int:
        self._objects[id(value)] = len(self._objects), value
        return len(self._objects) - 1

    def _describe_object(self, value: Any) -> Any:
        """Describe a container, a data class, or an instance of a subclass of a built-in type."""
        cls, number = type(value), self._number(value)
        base, content = built_in_base(cls), []
        if base in (str, bytes, int, float):
            content = list(base.__getnewargs__(value))
        elif base is bytearray:
            content = [bytes(value)]
        elif base is not None and issubclass(base, dict):
            content = [each for item in base.items(value) for each in item]
        elif base is not None:
            content = list(base.__iter__(value))
        items = [self._describe(each) for each in content]
        if cls is base:
            return ["object", number, [], base.__name__, items, {}]
        hidden = hidden_fields(cls)
        attributes = {
            name: self.describe_hidden(each) if name in hidden else self._describe(each)
            for name, each in read_attributes(value).items()
        }
        self._count(sum(map(len, attributes)))
        return ["object", number, self._classes(cls), base and base.__name__, items, attributes]

    def _describe_error(self, error: BaseException) -> Any:
        cls, number = type(error), self._number(error)
        texts = [safe_text(convert, error, MAX_MESSAGE_CHARS) for convert in (str, repr)]
        self._count(sum(map(len, texts)) + 60)
        details: dict[str, Any] = {"texts": texts}
        attributes = _with_plural_message_chosen(read_attributes(error))
        if isinstance(error, BaseExceptionGroup):
            details["members"] = [self.describe(each) for each in attributes.pop("exceptions")]
            details["message"] = safe_text(str, attributes.pop("message"), MAX_MESSAGE_CHARS)
        elif _path_of(cls) == PYDANTIC_ERROR:
            details["invalid"] = self._describe_validation_errors(error)
        details["args"] = [self.describe(each) for each in error.args]
        # `obj` of an AttributeError is whatever object lacked the attribute, such as the settings.
        hidden = {"obj"} if isinstance(error, AttributeError) else set()
        details["attributes"] = {
            name: self.describe_hidden(each) if name in hidden else self.describe(each)
            for name, each in attributes.items()
        }
        for name in ("__cause__", "__context__"):
            if (linked := getattr(error, name)) is not None:
                with suppress(_TooLargeError):
                    details[name] = self.describe(linked)
        details["__suppress_context__"] = error.__suppress_context__
        return ["error", number, self._classes(cls), details]

    def _describe_validation_errors(self, error: Any) -> Any:
        """Describe the lines of pydantic's error, which keeps them outside Python."""
        lines, hides_input = [], False
        for shown, whole in zip(pydantic_lines(error), error.errors(), strict=True):
            lines.append({key: self.describe(each) for key, each in shown.items()})
            if hides_input := "input" not in shown:
                lines[-1]["input"] = self.describe_hidden(whole["input"])
        return [lines, hides_input]

    def describe_hidden(self, value: object) -> Any:
        """Describe a value that may be a secret, by its class alone."""
        if value is None:
            return None
        text, self.has_stand_ins = f"<{type(value).__name__}>", True
        return ["unrecorded", self._classes(type(value)), text, text, None, {}, None]

    def _describe_unrecorded(self, value: Any) -> Any:
        self.has_stand_ins = True
        return self._describe_facts(value)

    def _describe_facts(self, value: Any) -> Any:
        """Describe what a stand-in can answer: the fields of `stand_ins.KnownFacts`."""
        cls = type(value)
        if issubclass(cls, StandIn):
            facts = value._known_facts
            return ["unrecorded", self._classes(value._real_class), *facts]
        is_true, attributes = None, {}
        with suppress(Exception):
            # Strings are left out, because a client or a request may hold credentials in them.
            numbers = [
                (name, each.value if isinstance(each, Enum) else each)
                for name, each in read_attributes(value).items()
                if not name.startswith("_") and _is_number(each)
            ]
            attributes = dict(numbers[:_MAX_KNOWN_ATTRIBUTES])
            if issubclass(cls, Enum):
                named = {"name": value.name, "value": value.value}
                attributes = {key: each for key, each in named.items() if _is_small_scalar(each)}
            is_true = bool(value)
        text, representation = safe_text(str, value), safe_text(repr, value)
        prefix = text if cls is str else value[:_MAX_TEXT_CHARS] if cls is bytes else None
        self._count(len(text) + len(representation) + len(prefix or "") + 20 * len(attributes))
        return ["unrecorded", self._classes(cls), text, representation, is_true, attributes, prefix]

    def _classes(self, cls: type) -> list[int]:
        """Return the positions of a class and its bases in the class table."""
        for base in cls.__mro__[:-1]:
            if base not in self._class_numbers:
                row = [*_path_of(base), base.__name__, *class_members(base), field_types(base)]
                self._class_numbers[base] = len(self._class_table)
                self._class_table.append(row)
        return [self._class_numbers[base] for base in cls.__mro__[:-1]]


def _has_unrecorded_state(value: Any) -> bool:
    """Return True if the usual description would omit a deque's limit or a time's zone."""
    if issubclass(type(value), deque):
        return value.maxlen is not None
    return issubclass(type(value), time) and value.tzinfo is not None and value.utcoffset() is None


def _is_number(value: Any) -> bool:
    is_int_enum = issubclass(type(value), int) and issubclass(type(value), Enum)
    return is_int_enum or (type(value) is not str and _is_small_scalar(value))


def class_members(cls: type) -> tuple[dict[str, Any], list[str]]:
    """Return the public constants of an exception class, and the names of its other members.

    A replay needs them if the class is not imported, or if several classes have its name. For any
    other class, the names are those of its fields, which new code may have changed.
    """
    if not issubclass(cls, BaseException) or cls.__module__ == "builtins":
        return {}, field_names(cls)
    members = {name: each for name, each in vars(cls).items() if not name.startswith("_")}
    constants = {name: each for name, each in members.items() if _is_small_scalar(each)}
    return constants, [name for name in members if name not in constants]


def field_types(cls: type) -> dict[str, list[str]]:
    """Return the names of the classes that each field of a dataclass or model may hold."""
    with suppress(Exception):  # annotations are user code
        if field_names(cls) and (model := model_of(cls)) is not None:
            return model.field_types
    return {}


def _describe_time_or_path(value: date | time | timedelta | PurePath) -> Any:
    if isinstance(value, datetime) and (name := custom_zone_name(value)):
        return ["datetime", value.isoformat(), None, name]
    if isinstance(value, PurePath):
        return ["path", str(value).encode(errors="surrogatepass"), hasattr(value, "exists")]
    if isinstance(value, timedelta):
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if isinstance(value, datetime):
        zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
        return ["datetime", value.isoformat(), zone]
    return ["date" if isinstance(value, date) else "time", value.isoformat()]


def _is_lazy_text(value: object) -> bool:
    cls = type(value)
    return _DJANGO_LAZY_TEXT in map(_path_of, cls.__mro__) and hasattr(cls, "casefold")


def _with_plural_message_chosen(attributes: dict[str, Any]) -> dict[str, Any]:
    """Format the message of Django's `ValidationError` if its `params` select the plural form."""
    message: Any = attributes.get("message")
    with suppress(Exception):
        if _is_lazy_text(message) and not str(message):
            return attributes | {"message": (message % attributes["params"]).replace("%", "%%")}
    return attributes
