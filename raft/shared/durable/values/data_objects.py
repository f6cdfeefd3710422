"""Reads and writes the state of containers, dataclasses and errors without running their code."""

from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, time, timezone
from functools import lru_cache
from types import GetSetDescriptorType, MemberDescriptorType, SimpleNamespace
from typing import Any

SCALAR_TYPES = frozenset({type(None), bool, int, float, str, bytes})

# The built-in types whose content can be recorded, by name. A subclass comes before its base.
BUILT_IN_BASES: dict[str, Any] = {
    base.__name__: base
    for base in (
        *(OrderedDict, dict, list, deque, set, bytearray),
        *(tuple, frozenset, str, bytes, int, float),
    )
}
_DATA_CLASS_MARKERS = "__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields_set__"
_PYDANTIC_SLOTS = "__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__"


def _cached[T](describe: Callable[[type], T]) -> Callable[[type], T]:
    """Apply `lru_cache`, and keep the signature: to mypy, not every class is `Hashable`."""
    return lru_cache(describe)


@_cached
def built_in_base(cls: type) -> Any:
    """Return the type in `BUILT_IN_BASES` from which `cls` derives, or None."""
    return next((base for base in BUILT_IN_BASES.values() if issubclass(cls, base)), None)


@_cached
def is_data_class(cls: type) -> bool:
    """Return True for dataclasses, attrs classes, pydantic models and `SimpleNamespace`."""
    return issubclass(cls, SimpleNamespace) or any(
        marker in vars(base) for base in cls.__mro__ for marker in _DATA_CLASS_MARKERS
    )


def is_url_class(cls: type) -> bool:
    """Return True for Pydantic's classes of URLs."""
    return cls.__module__ == "pydantic.networks" and hasattr(cls, "unicode_string")


def _declared_fields(cls: type) -> dict[str, Any]:
    return {
        **getattr(cls, "__dataclass_fields__", {}),
        **getattr(cls, "__pydantic_fields__", {}),
        **{field.name: field for field in getattr(cls, "__attrs_attrs__", ())},
    }


def field_names(cls: type) -> list[str]:
    """Return the fields of a data class or a named tuple in order, and none for other classes."""
    if issubclass(cls, tuple) and type(names := getattr(cls, "_fields", None)) is tuple:
        return list(map(str, names))
    return list(_declared_fields(cls)) if is_data_class(cls) else []


def field_defaults(cls: type) -> dict[str, Any]:
    """Return the default of each field of a data class, or its library's marker for none."""
    return {name: field.default for name, field in _declared_fields(cls).items()}


def hidden_fields(cls: type) -> set[str]:
    """Return the fields that a data class omits from its `repr`, as is usual for secrets."""
    return {name for name, field in _declared_fields(cls).items() if not field.repr}


@_cached
def slots_of(cls: type) -> dict[str, Any]:
    """Return the descriptors of the attributes that instances store outside their `__dict__`."""
    # Exceptions that are written in C expose part of their state through getters.
    is_error = issubclass(cls, BaseException)
    kinds = (MemberDescriptorType, GetSetDescriptorType) if is_error else (MemberDescriptorType,)
    return {
        name: descriptor
        for base in reversed(cls.__mro__)
        for name, descriptor in vars(base).items()
        if type(descriptor) in kinds
        and base is not BaseException
        and (not name.startswith("__") or name in _PYDANTIC_SLOTS)
    }


def read_attributes(instance: object) -> dict[str, Any]:
    """Return a copy of an object's attributes, both from its slots and from its `__dict__`."""
    attributes = {}
    for name, descriptor in slots_of(type(instance)).items():
        with suppress(AttributeError):  # the slot is empty
            attributes[name] = descriptor.__get__(instance)
    with suppress(AttributeError):
        attributes.update(object.__getattribute__(instance, "__dict__"))
    return attributes


def write_attributes(instance: object, attributes: dict[str, Any]) -> None:
    """Set attributes, bypassing properties and `__setattr__`."""
    slots = slots_of(type(instance))
    for name, value in attributes.items():
        if name in slots:
            slots[name].__set__(instance, value)
        else:
            object.__getattribute__(instance, "__dict__")[name] = value


def delete_attribute(instance: object, name: str) -> None:
    """Delete an attribute, bypassing properties and `__delattr__`."""
    if (descriptor := slots_of(type(instance)).get(name)) is not None:
        descriptor.__delete__(instance)
    else:
        del object.__getattribute__(instance, "__dict__")[name]


def row_identity(value: object) -> list[str] | None:
    """Return the class name and primary key of a Django or SQLAlchemy object, without a query."""
    cls: Any = type(value)
    if "_meta" not in vars(cls) and "__mapper__" not in vars(cls):
        return None
    attributes = object.__getattribute__(value, "__dict__")
    if "_sa_instance_state" in attributes:
        key = attributes["_sa_instance_state"].identity
    else:
        key = attributes.get(cls._meta.pk.attname) if "_state" in attributes else None
    return None if key is None else [cls.__name__, str(key)]


def custom_zone_name(moment: datetime | time) -> str:
    """Return the name that a fixed time zone was given, such as "CET" by `astimezone()`, or ""."""
    zone = moment.tzinfo
    is_named = isinstance(zone, timezone) and str(zone) != str(timezone(zone.utcoffset(None)))
    return str(zone) if is_named else ""
