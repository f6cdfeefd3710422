"""Finds the classes that a machine can store, and refuses those that would not survive a restore.

Annotations convert nothing, because each stored value has its own tag.
"""

import inspect
import typing
from collections.abc import Iterable, Mapping
from dataclasses import MISSING, Field, InitVar, fields, is_dataclass
from enum import Enum, Flag
from functools import cached_property
from types import MemberDescriptorType, UnionType
from typing import Any, ClassVar, Final

from raft.errors import RaftError
from raft.state.newer_fields import NewerFields
from raft.state.shapes import Misfit, Shape, find_misfits, shape_of
from raft.state.values import BUILT_IN_TYPES, CONTAINERS, JSON_TYPES, built_in_tag, refusal

RECORD, ENUM = "record", "enum"  # the tags of the user's classes
SENTINEL = ":sentinel"  # a sentinel is stored like a member of an enum with this name
_INTERNAL_PREFIXES = ("__", "_abc_", "_raft_")
_MAX_CONSTANT_DEPTH = 5


class DefinitionError(RaftError, TypeError):
    """A mistake in a machine's classes. As a `RaftError`, it is printed without a traceback."""


class Unknown:
    """Stands for a stored object whose class or enum member this code does not have."""

    __slots__ = ("__dict__", "_raft_name")  # the former has the object's fields

    def __init__(self, name: str) -> None:
        self._raft_name = name


def default_of(field: Field[Any]) -> Any:
    """Return a new default value of a field, or `MISSING`."""
    return field.default if field.default_factory is MISSING else field.default_factory()


def is_constant(value: Any, depth: int = _MAX_CONSTANT_DEPTH) -> bool:
    """Return True for a small immutable value, for which a copy is as good as the original."""
    kind = type(value)
    if kind in JSON_TYPES:
        return True
    if options := getattr(kind, "__dataclass_params__", None):
        if not (options.frozen and options.eq):
            return False
        value = tuple(getattr(value, each.name, None) for each in fields(value))
    elif kind is frozendict:
        value = (*value, *value.values())
    if isinstance(value, (tuple, frozenset)):
        return depth > 0 and all(is_constant(each, depth - 1) for each in value)
    return issubclass(kind, (Enum, sentinel)) or built_in_tag(kind) not in (None, *CONTAINERS)


def check_frozen_key(key: object) -> None:
    """Raise `TypeError` unless a key can be written in one piece.

    A reader must hash the keys of a `frozendict` at once, whereas it fills a dict last.
    """
    if not (isinstance(key, (str, Unknown)) or is_constant(key)):
        raise TypeError(
            "a key of a frozendict must be wholly immutable, compare by value, and have at most"
            f" {_MAX_CONSTANT_DEPTH} levels. Use a dict"
        )


class Schema:
    """The dataclasses and enums that a machine's annotations lead to."""

    def __init__(self, root: type, renamed: Mapping[str, str | None]) -> None:
        self.root = root
        self.renamed = renamed
        self.classes: dict[str, Any] = {}  # by their bare names, so that they can move
        self.sentinels: dict[str, sentinel] = {}  # by their names
        self.fields: dict[type, dict[str, Field[Any]]] = {}
        self.shapes: dict[type, dict[str, Shape]] = {}  # of the fields' annotations
        self.newer_fields = NewerFields()
        self.omitted_fields: set[str] = set()  # by older callers. Each is logged once
        self.default_ids: set[int] = set()  # of the frozen dataclasses that are defaults
        self.plain_fields: dict[type, tuple[str, ...]] = {}  # of classes without slots or setters
        self.with_setters: set[type] = set()  # the classes in which a field has one
        self._tags: dict[type, str] = {}
        self._seen_annotations: list[object] = []
        self.add(root, root.__name__)

    # ---- classes ----

    def annotations(self, owner: Any) -> dict[str, Any]:
        """Evaluate the annotations of a class or function."""
        local = {name: i for name, i in self.classes.items() if "<locals>" in i.__qualname__}
        if isinstance(owner, type):  # its other members may hide types, as a query `list` does
            members = inspect.getmembers_static(owner)
            local |= {name: each for name, each in members if isinstance(each, type)}
        try:
            return typing.get_type_hints(owner, localns=local)
        except NameError as error:
            raise _undefined(f"an annotation of {owner.__qualname__}", error) from None
        except TypeError as error:  # since Python 3.14, even a later member can hide a type
            raise DefinitionError(
                f"an annotation of {owner.__qualname__} cannot be read: {error}. If a member hides"
                " a type of the same name, such as `list`, put the annotation in quotes"
            ) from None

    def add(self, annotation: Any, place: str) -> None:
        """Add the classes in an annotation. Raise `DefinitionError` if one cannot be stored."""
        if annotation in (Any, object, UnionType, typing.Union, *self._seen_annotations):
            return
        self._seen_annotations.append(annotation)
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        inner: Iterable[Any] = ()
        if type(annotation) is sentinel:
            if self.sentinels.setdefault(annotation.__name__, annotation) is not annotation:
                raise DefinitionError(
                    f"{place}: two sentinels are named {annotation.__name__}, and would be stored"
                    " alike. Give one of them another name"
                )
        elif origin is typing.Literal:
            inner = map(type, arguments)
        elif origin is not None:
            inner = (origin, *arguments)
        elif not isinstance(annotation, type):  # a NewType, a `type` statement or a TypeVar
            try:
                inner = [
                    getattr(annotation, i, Any) for i in ("__supertype__", "__value__", "__bound__")
                ]
            except NameError as error:
                raise _undefined(f"{place}: {annotation}", error) from None
        elif typing.is_typeddict(annotation):
            for key, each in self.annotations(annotation).items():
                self.add(each, f"{annotation.__name__}.{key}")
        elif issubclass(annotation, Enum) and not issubclass(annotation, Flag):
            self._add_class(annotation, ENUM, annotation.__members__)
        elif is_dataclass(annotation):
            self._add_dataclass(annotation)
        elif not (built_in_tag(annotation) or _is_abstract_built_in(annotation)):
            raise DefinitionError(f"{place}: {refusal(annotation)}")
        for each in inner:
            self.add(each, place)

    def add_default(self, default: object, place: str) -> None:
        """Declare a sentinel that is a default, even if no annotation names it."""
        if default is not MISSING and type(default) is sentinel:
            self.add(default, place)

    def _add_class(self, kind: type, tag: str, member_names: Iterable[str]) -> None:
        name = kind.__name__
        if (other := self.classes.setdefault(name, kind)) is not kind:
            raise DefinitionError(
                f"{other.__module__}.{other.__qualname__} and {kind.__module__}.{kind.__qualname__}"
                f" would both be stored as {name}. Give one of them another name"
            )
        reused = [f"{name}.{i}" for i in member_names if self.current_name(kind, i) != i]
        if reused or name in self.renamed:
            raise DefinitionError(
                f"`renamed` lists {', '.join(reused) or name} as an old name, but the code still"
                ' has it. Each entry must have the form "old": "new"'
            )
        self._tags[kind] = tag

    def _add_dataclass(self, kind: type) -> None:
        self.fields[kind] = {each.name: each for each in fields(kind)}
        self._add_class(kind, RECORD, self.fields[kind])
        annotations = self.annotations(kind)
        _check_dataclass(kind, annotations)
        members = [inspect.getattr_static(kind, name, None) for name in self.fields[kind]]
        descriptors = {type(each) for each in members if inspect.isdatadescriptor(each)}
        if not descriptors:
            self.plain_fields[kind] = tuple(self.fields[kind])
        elif descriptors != {MemberDescriptorType}:
            self.with_setters.add(kind)
        for name, field in self.fields[kind].items():
            self.add(annotations[name], f"{kind.__name__}.{name}")
            self.add_default(field.default, f"{kind.__name__}.{name}")
            if kind is self.root and Final in (
                annotations[name],
                typing.get_origin(annotations[name]),
            ):
                raise DefinitionError(
                    f"{kind.__name__}.{name} is a field in spite of Final, so a restore would bring"
                    " its old value back. Use ClassVar"
                )
            if is_dataclass(field.default):
                self.default_ids.add(id(field.default))
        self.shapes[kind] = {
            i: shape_of(annotations[i], self.annotations) for i in self.fields[kind]
        }

    def current_name(self, kind: type, stored: str) -> str | None:
        """Return today's name of a stored field or enum member, or None if it is discarded."""
        keys = (f"{base.__name__}.{stored}" for base in kind.__mro__)
        return next((self.renamed[key] for key in keys if key in self.renamed), stored)

    def last_name(self, kind: type, stored: str) -> str:
        """Follow the renames of a field to today's name, or to the one that is discarded."""
        for _ in self.renamed:  # which bounds a cycle
            if (new := self.current_name(kind, stored)) in (None, stored):
                break
            stored = str(new)
        return stored

    # ---- values ----

    def misfits_of_default(self, kind: type, name: str) -> set[Misfit]:
        """Return how a field's own default contradicts its annotation, as in `note: str = None`."""
        return find_misfits(default_of(self.fields[kind][name]), self.shapes[kind][name])

    def tag(self, value: Any) -> str:
        """Return the tag with which a value is stored. Raise `TypeError` if it cannot be."""
        kind = type(value)
        tag = self._tags.get(kind)
        if tag is None:
            if kind is sentinel:
                if self.sentinels.get(value.__name__) is not value:
                    raise _undeclared_sentinel(value.__name__)
                return SENTINEL
            if kind is Unknown:
                if value._raft_name.startswith(SENTINEL):
                    raise _undeclared_sentinel(value._raft_name.partition(".")[2])
                raise TypeError(
                    f"this code has no {value._raft_name}. Declare it, and name its class in an"
                    f" annotation. If it has a new name, add that to {self.root.__name__}.renamed"
                )
            if (tag := built_in_tag(kind)) is None:
                raise refusal(kind)
            self._tags[kind] = tag
        elif tag is ENUM and kind.__members__.get(value._name_) is not value:  # from `_missing_`
            raise TypeError(f"an undeclared member of {kind.__name__} cannot be stored. Declare it")
        return tag

    def field_values(self, record: object) -> dict[str, Any]:
        """Return the fields of a dataclass. Raise `TypeError` if its attributes differ."""
        own: dict[str, Any] = getattr(record, "__dict__", {})
        if tuple(own) == self.plain_fields.get(type(record)):
            return own  # the usual case. The caller must not change it
        names = self.fields[type(record)]
        if own and (extra := own.keys() - names - {"__orig_class__"}):
            raise TypeError(describe_undeclared(type(record), min(extra)))
        try:
            return {name: getattr(record, name) for name in names}
        except AttributeError as error:
            raise TypeError(f"{error}. Give the field a default") from None


def describe_undeclared(kind: type, name: str) -> str:
    """Return the refusal of an attribute that is not a field."""
    return (
        f"{kind.__name__}.{name} would not be saved. Declare it as a field of the @dataclass, with"
        " an annotation. If it is a constant or a logger, make it a ClassVar. If it is a lock,"
        " remove it, because commands and queries run one at a time"
    )


def _undefined(subject: str, error: NameError) -> DefinitionError:
    return DefinitionError(
        f"{subject} cannot be read: {error}. Define or import that name at the top level of the"
        " module, and not under TYPE_CHECKING. `lazy from` avoids a circular import"
    )


def _undeclared_sentinel(name: str) -> TypeError:
    return TypeError(
        f"this code does not declare the sentinel {name}. Name it in the annotation of a field, a"
        " parameter or a result"
    )


def _is_abstract_built_in(kind: type) -> bool:
    """Return True for a class such as `Sequence`, which describes a type that can be stored."""
    is_abstract = kind.__module__ in ("collections.abc", "numbers")
    return is_abstract and any(issubclass(each, kind) for each in BUILT_IN_TYPES)


def _check_dataclass(kind: Any, annotations: dict[str, Any]) -> None:
    """Raise `DefinitionError` if a dataclass may have state outside its fields."""
    for base in kind.__mro__[1:-1]:
        if inspect.isbuiltin(vars(base).get("__new__")):
            raise DefinitionError(
                f"{kind.__name__} inherits from {base.__name__}, whose content would not be saved."
                " Keep that content in a field instead"
            )
    if not kind.__dataclass_params__.frozen and kind.__hash__ not in (None, object.__hash__):
        raise DefinitionError(
            f"{kind.__name__} has a hash that can change, so a restored dict could find other keys."
            " Use @dataclass(frozen=True), or remove __hash__ and use its id as the key"
        )
    field_names = {each.name for each in fields(kind)}
    for name, value in inspect.getmembers_static(kind):
        annotation = typing.get_origin(annotations.get(name)) or annotations.get(name)
        is_declared = name in field_names or annotation is ClassVar or type(annotation) is InitVar
        if is_declared or name.startswith(_INTERNAL_PREFIXES):
            continue
        if name in annotations and "__dataclass_fields__" not in vars(kind):
            raise DefinitionError(f"{kind.__name__} needs the decorator @dataclass, like its base")
        if isinstance(value, cached_property):
            raise DefinitionError(f"{kind.__name__}.{name} would not be saved. Use @property")
        is_code = callable(value) or hasattr(type(value), "__get__")
        if isinstance(value, MemberDescriptorType) or not (is_code or is_constant(value)):
            raise DefinitionError(describe_undeclared(kind, name))
