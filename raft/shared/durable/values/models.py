"""Takes dataclasses, Pydantic models and named tuples apart, and builds them from their fields.

Building runs no validator and no `__post_init__`. They have run when the object was first made,
and a second time could change it. Pydantic is recognized by its attributes, and never imported.
"""

import dataclasses
import zlib
from collections.abc import Callable
from copy import deepcopy
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from raft.shared.durable.values.annotations import MISSING, Choice, Hint, Scope
from raft.shared.durable.values.data_objects import built_in_base, read_attributes, write_attributes
from raft.shared.durable.values.sorted_sets import SortedSet

UNSET_KEY = "$unset"  # the fields that are not in Pydantic's `model_fields_set`
EXTRA_KEY = "$extra"  # the undeclared fields of a model with `extra="allow"`
CLASS_KEY = "$c"  # holds `Model.checksum`


class MisfitError(TypeError):
    """A value cannot be recorded exactly, or a recorded one does not fit the running code."""


class _Default(NamedTuple):
    value: Any = MISSING
    factory: Callable[..., Any] | None = None

    def equals(self, value: object) -> bool:
        """Return True if `value` is this default. Calls no factory of the application."""
        if self.factory in (list, dict, set):
            return type(value) is self.factory and not value
        return _is_same(value, self.value)

    def constant(self) -> Any:
        """Return the default if it is the same at each replay, or else `MISSING`."""
        if self.factory is None:
            return deepcopy(self.value)
        try:
            value = self.factory()
            # A factory of a single value, such as `date.today`, exists because that value changes.
            is_container = isinstance(value, (list, dict, set, frozenset, tuple))
            is_constant = (is_container or is_model_class(type(value))) and value == self.factory()
        except Exception:  # noqa: BLE001 - user code, which may also expect the other fields
            return MISSING
        return value if is_constant else MISSING


def _default_of(field: Any) -> _Default:
    """Return the default of a field of a dataclass or a model, or of a private attribute."""
    if type(field.default).__name__ == "FieldInfo":  # Pydantic's `Field` in a dataclass
        field = field.default
    value, factory = (
        MISSING if each is dataclasses.MISSING or _is_undefined(each) else each
        for each in (field.default, field.default_factory)
    )
    return _Default(value, None if factory is MISSING else factory)


def _is_undefined(value: object) -> bool:
    return type(value).__name__ == "PydanticUndefinedType"


def _is_pydantic_model(cls: type) -> bool:
    return hasattr(cls, "__pydantic_fields_set__") and hasattr(cls, "model_fields")


def is_model_class(cls: type) -> bool:
    """Return True for a dataclass, a Pydantic model or a named tuple."""
    if issubclass(cls, tuple):
        return hasattr(cls, "_fields") and hasattr(cls, "_field_defaults")
    is_model = hasattr(cls, "__dataclass_fields__") or _is_pydantic_model(cls)
    return is_model and built_in_base(cls) is None and not issubclass(cls, BaseException)


class Model:
    """The fields of a dataclass. Subclasses handle the other kinds of classes."""

    _library_advice = ""

    def __init__(self, cls: Any) -> None:
        self.cls = cls
        self.defaults = self._read_defaults()
        """The default of each field, in the order of the fields."""
        self.checksum = zlib.crc32(cls.__qualname__.encode())
        """Tells the class from the others that an annotation offers, without naming it."""

    def _read_defaults(self) -> dict[str, _Default]:
        return {each.name: _default_of(each) for each in dataclasses.fields(self.cls)}

    def take_apart(self, value: Any, path: str) -> dict[str, Any]:
        """Return the fields of an instance. Raise `MisfitError` if it has any other state."""
        attributes = read_attributes(value)
        for name in attributes.keys() - self.defaults.keys():
            is_cached = isinstance(getattr(self.cls, name, None), cached_property)
            if not (is_cached or name.startswith(("__pydantic", "__orig_class__"))):
                raise MisfitError(
                    f"{path}.{name} is not a field of {self.cls.__name__}, so it would be lost."
                    f" Declare it as a field, or make it a property{self._library_advice}"
                )
        fields = {name: attributes.get(name, each.value) for name, each in self.defaults.items()}
        for name in (name for name, each in fields.items() if each is MISSING):
            raise MisfitError(f"{path}.{name} has no value. Set it, or give the field a default")
        return fields

    def identifying_fields(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Return those of the `take_apart` fields that identify a call.

        A field that holds its default is left out, because a deployment may have added it. Tags
        stay, because they may be all that tells two classes of the same name apart.
        """
        # Pydantic can tell a default from the same value that was passed.
        optional = fields.get(UNSET_KEY, ()) if _is_pydantic_model(self.cls) else self.defaults
        optional = set(optional) - self._tags
        return {
            name: value
            for name, value in fields.items()
            if name != UNSET_KEY and not (name in optional and self.defaults[name].equals(value))
        }

    @cached_property
    def _tags(self) -> set[str]:
        """The fields whose annotation is a `Literal` with a single value."""
        owner = Choice(self.cls, Scope())
        choices = {name: owner.field_hint(name).choices for name in self.defaults}
        return {name for name, each in choices.items() if len(each) == 1 and each[0].literals}

    @cached_property
    def field_types(self) -> dict[str, list[str]]:
        """The names of the classes in the annotation of each field."""
        owner = Choice(self.cls, Scope())
        return {name: sorted(_class_names(owner.field_hint(name))) for name in self.defaults}

    def build(self, fields: dict[str, Any], path: str) -> Any:
        """Return an instance with the recorded fields, and with defaults for those added since."""
        instance = object.__new__(self.cls)
        write_attributes(instance, self._with_defaults(fields, path))
        return instance

    def _with_defaults(self, fields: dict[str, Any], path: str) -> dict[str, Any]:
        complete = {}
        for name, default in self.defaults.items():
            complete[name] = fields[name] if name in fields else default.constant()
            if complete[name] is MISSING:
                raise MisfitError(
                    f"{path} was recorded without the field {name!r} of {self.cls.__name__}. Give"
                    " the field a constant default, such as None"
                )
        return complete


class _NamedTuple(Model):
    def _read_defaults(self) -> dict[str, _Default]:
        defaults = self.cls._field_defaults
        return {name: _Default(defaults.get(name, MISSING)) for name in self.cls._fields}

    def take_apart(self, value: Any, path: str) -> dict[str, Any]:
        return dict(zip(self.defaults, value, strict=True))

    def build(self, fields: dict[str, Any], path: str) -> Any:
        return tuple.__new__(self.cls, self._with_defaults(fields, path).values())


class _PydanticModel(Model):
    _library_advice = ". If the class belongs to a library, convert it with model_dump()"

    def _read_defaults(self) -> dict[str, _Default]:
        if not self.cls.__pydantic_complete__:  # this process may never have made an instance
            self.cls.model_rebuild(raise_errors=False)
        return {name: _default_of(each) for name, each in self.cls.model_fields.items()}

    def _private_defaults(self) -> dict[str, Any]:
        attributes = self.cls.__private_attributes__.items()
        defaults = {name: _default_of(each).constant() for name, each in attributes}
        return {name: each for name, each in defaults.items() if each is not MISSING}

    def take_apart(self, value: Any, path: str) -> dict[str, Any]:
        fields, defaults = super().take_apart(value, path), self._private_defaults()
        for name, private in (value.__pydantic_private__ or {}).items():
            if not _is_same(private, defaults.get(name, MISSING)):
                raise MisfitError(
                    f"{path}.{name} is a private attribute of {self.cls.__name__}, so it would be"
                    f" lost. Make it a field or a property{self._library_advice}"
                )
        for name, field in self.cls.model_fields.items():
            if field.exclude and not _is_same(fields[name], self.defaults[name].constant()):
                raise MisfitError(
                    f"{path}.{name} has exclude=True, but a replay needs every field. Pass a model"
                    " without that field, and look its value up inside the step"
                )
        if unset := [name for name in fields if name not in value.model_fields_set]:
            fields[UNSET_KEY] = unset
        if value.model_extra:
            fields[EXTRA_KEY] = value.model_extra
        return fields

    def build(self, fields: dict[str, Any], path: str) -> Any:
        instance = object.__new__(self.cls)
        allows_extra = self.cls.model_config.get("extra") == "allow"
        extra = fields.get(EXTRA_KEY, {} if allows_extra else None)
        for name in sorted(self.defaults.keys() & (extra or ())):
            raise MisfitError(
                f"{path}.{name} was recorded as an extra, but {self.cls.__name__} has that"
                " field. Declare it after the old runs have ended"
            )
        given = (fields.keys() & self.defaults.keys()) - set(fields.get(UNSET_KEY, ()))
        state: dict[str, Any] = {
            "__dict__": self._with_defaults(fields, path),
            "__pydantic_fields_set__": SortedSet(given | set(extra or ())),
        }
        if not self.cls.__pydantic_root_model__:
            state |= {"__pydantic_extra__": extra, "__pydantic_private__": None}
        if self.cls.__private_attributes__:
            state["__pydantic_private__"] = self._private_defaults()
        for name, each in state.items():
            object.__setattr__(instance, name, each)
        return instance


def _class_names(hint: Hint, depth: int = 3) -> set[str]:
    """Return the names of the classes in an annotation. `depth` ends a recursive alias."""
    inner = [each for choice in hint.choices for each in choice.arguments] if depth else []
    names = {choice.cls.__name__ for choice in hint.choices if choice.cls is not object}
    return names.union(*(_class_names(each, depth - 1) for each in inner))


def _is_same(value: object, default: object) -> bool:
    return type(value) is type(default) and (value == default) is True


@lru_cache(maxsize=1024)
def model_of(cls: type) -> Model | None:
    """Return the fields of a class, or None unless `is_model_class` is true of it."""
    if not is_model_class(cls):
        return None
    if issubclass(cls, tuple):
        return _NamedTuple(cls)
    return _PydanticModel(cls) if _is_pydantic_model(cls) else Model(cls)
