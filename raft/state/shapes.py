"""Describes an annotation as JSON data, its *shape*, and finds the values that do not fit it.

Snapshots store shapes, and shapes decide which commands a class with migrations refuses. So these
rules must never change, nor depend on modules or on the version of Python.

A shape is a list of alternatives. Each is a type's name, followed by the shapes of its items:
`list[str] | None` is `[["NoneType"], ["list", [["str"]]]]`.
"""

import ast
import typing
from collections import abc, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from functools import cache, partial
from itertools import repeat
from types import NoneType, UnionType
from typing import Any

from raft.state.values import BUILT_IN_TYPES, built_in_tag, is_json_scalar

Shape = list[list[Any]]
Misfit = tuple[str, str]  # the path into a value's containers, and the name of the type found there

_ANYTHING: Shape = [["object"]]
# These names are no identifiers, so no class has them.
_LITERAL, _FIXED_TUPLE, _TYPED_DICT = ":Literal", ":tuple", ":TypedDict"
_WRAPPERS = (typing.Final, typing.Annotated, typing.Required, typing.NotRequired)
_ABSTRACT_TYPES = (
    *(abc.Iterable, abc.Collection, abc.Sequence, abc.MutableSequence),
    *(abc.Mapping, abc.MutableMapping),
)
_KINDS: dict[str, type] = {each.__name__: each for each in (*BUILT_IN_TYPES, *_ABSTRACT_TYPES)}
_KINDS |= {_FIXED_TUPLE: tuple, _TYPED_DICT: dict}


def shape_of(annotation: Any, hints: Callable[[Any], Any], outer: tuple[Any, ...] = ()) -> Shape:
    """Return an annotation's shape. `hints` evaluates the annotations of a `TypedDict`."""
    if annotation is Any or annotation in outer:  # a recursive type is followed only once
        return _ANYTHING
    inner = partial(shape_of, hints=hints, outer=(*outer, annotation))
    kind = typing.get_origin(annotation) or annotation
    arguments = typing.get_args(annotation)
    if kind in (UnionType, typing.Union):
        alternatives = [each for argument in arguments for each in inner(argument)]
        return sorted(alternatives, key=str)
    if kind is typing.Literal:
        return [_literal_alternative(value) for value in arguments]
    if kind in _WRAPPERS and arguments:
        return inner(arguments[0])
    if not isinstance(kind, type):
        return inner(_resolve_alias(kind))
    if typing.is_typeddict(kind):
        return [[_TYPED_DICT, {key: inner(each) for key, each in hints(kind).items()}]]
    return _shape_of_class(kind, arguments, inner)


def _shape_of_class(kind: type, arguments: tuple[Any, ...], inner: Callable[[Any], Shape]) -> Shape:
    """Return the shape of a class, with `inner` for those of its type arguments."""
    is_abstract = kind.__module__ in ("collections.abc", "numbers")
    if is_abstract and kind not in _ABSTRACT_TYPES:
        return _ANYTHING
    items = [inner(each) for each in arguments if each is not ...]
    if kind is tuple and arguments and arguments[-1] is not ...:
        return [[_FIXED_TUPLE, *items]]
    return [[built_in_tag(kind) or kind.__name__, *items]]


def _literal_alternative(value: object) -> list[Any]:
    return [type(value).__name__] if isinstance(value, Enum) else [_LITERAL, ascii(value)]


def _resolve_alias(annotation: Any) -> Any:
    """Return the meaning of None, a `NewType` or a `type` statement. A `TypeVar` means `Any`."""
    if annotation is None:
        return NoneType
    if hasattr(annotation, "__supertype__"):
        return annotation.__supertype__
    return getattr(annotation, "__value__", Any)


def rename_classes(shape: Any, renamed: Mapping[str, str | None]) -> Any:
    """Return a stored shape with today's names of its classes."""
    if isinstance(shape, list):
        return [rename_classes(each, renamed) for each in shape]
    if isinstance(shape, dict):
        return {key: rename_classes(each, renamed) for key, each in shape.items()}
    return renamed.get(shape) or shape


def names_in(shape: Shape) -> Iterator[str]:
    """Yield the name of each type in a shape."""
    for name, *items in shape:
        yield name
        if name != _LITERAL:
            for inner in items[0].values() if name == _TYPED_DICT else items:
                yield from names_in(inner)


def have_overlap(own: Shape, other: Shape, classes: Mapping[str, type]) -> bool:
    """Return False if two shapes share nothing but None, so that neither just widens the other."""
    if own in (other, [["NoneType"]]):  # a caller that expects None does not use the value
        return True
    if other == [["NoneType"]]:
        return not find_misfits(None, own)
    return any(_are_alike(i, j, classes) for i in own for j in other if i != ["NoneType"])


def _are_alike(own: list[Any], other: list[Any], classes: Mapping[str, type]) -> bool:
    (name, *items), (other_name, *other_items) = own, other
    if name == other_name == _TYPED_DICT:
        keys, known = items[0], other_items[0]
        return all(i in known and have_overlap(keys[i], known[i], classes) for i in keys)
    if name == other_name == _FIXED_TUPLE and len(items) != len(other_items):
        return False
    if _LITERAL in (name, other_name):
        literal, rest = (own, other) if name == _LITERAL else (other, own)
        return not find_misfits(ast.literal_eval(literal[1]), [rest])
    kinds = {**_KINDS, **classes}
    is_related = any(
        one == base or base in _names_of(kinds.get(one, object))
        for one, base in [(name, other_name), (other_name, name)]
    )
    if not is_related or _TYPED_DICT in (name, other_name):
        return is_related
    return all(map(have_overlap, items, other_items, repeat(classes)))


def describe_shape(shape: Shape) -> str:
    """Return a shape in the notation of annotations."""
    texts = []
    for name, *items in shape:
        inner = [i if name in (_LITERAL, _TYPED_DICT) else describe_shape(i) for i in items]
        listed = ", ".join(inner[0] if name == _TYPED_DICT else inner)
        texts.append(name.lstrip(":").replace("NoneType", "None") + (listed and f"[{listed}]"))
    return " | ".join(texts)


def find_misfits(value: Any, shape: Shape, path: str = "") -> set[Misfit]:
    """Return the parts of a value that contradict a shape. A dataclass is not entered."""
    kind: type = type(value)
    names, closest = _names_of(kind), None
    for name, *items in shape:
        if name in names and not items:
            return set()
        if name in names or _is_special_match(value, name, items):
            found: set[Misfit] = set()
            for step, parts, inner in _parts(value, name, items):
                found |= find_all_misfits(parts, inner, path + step)
            if not found:
                return found
            closest = closest or found
    return closest or {(path, kind.__name__)}


def find_all_misfits(values: Iterable[Any], shape: Shape, path: str = "") -> set[Misfit]:
    """Return the misfits of many values with one shape."""
    if all(len(alternative) == 1 for alternative in shape):  # so only their types matter
        values = {type(each): each for each in values}.values()
    return {misfit for each in values for misfit in find_misfits(each, shape, path)}


@cache
def _names_of(kind: type) -> frozenset[str]:
    """Return the names of all types that accept an instance of `kind`."""
    kinds = [*kind.__mro__, *(each for each in _ABSTRACT_TYPES if issubclass(kind, each))]
    if issubclass(kind, int):
        kinds.append(float)
    names = frozenset(each.__name__ for each in kinds)
    return names - {"date"} if "datetime" in names else names  # the two cannot be compared


def _is_special_match(value: Any, name: str, items: list[Any]) -> bool:
    if name == _LITERAL:
        is_simple = is_json_scalar(value) or type(value) is bytes
        return is_simple and [ascii(value)] == items
    if name == _FIXED_TUPLE:
        return type(value) is tuple and len(value) == len(items)
    return name == _TYPED_DICT and isinstance(value, dict)


def _parts(value: Any, name: str, items: list[Any]) -> Iterable[tuple[str, Iterable[Any], Shape]]:
    """Return the groups of a container's items, each between its step of the path and its shape."""
    if name == _TYPED_DICT:
        return [(f"[{key!r}]", [value[key]], i) for key, i in items[0].items() if key in value]
    if name == _FIXED_TUPLE:
        return [(f"[{number}]", [value[number]], each) for number, each in enumerate(items)]
    if isinstance(value, (dict, frozendict)):
        return zip((".keys()", "[...]"), (value, value.values()), items, strict=False)
    return [("[...]", value, items[0])] if isinstance(value, (list, tuple, deque)) else []
