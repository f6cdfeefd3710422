"""Reads from a parameter's annotation which arguments a caller may send.

Only the outermost type counts. A node does not repeat this check, so it decides no replay.
"""

import threading
import typing
from collections.abc import Iterator
from enum import Enum
from types import NoneType, UnionType
from typing import Any

_Bindings = dict[object, list[Any]]  # the alternatives that each type variable stands for


class ParameterType:
    """The classes and the single values that an annotation allows."""

    def __init__(self, annotation: Any) -> None:
        found = list(_alternatives(annotation, {}, ())) or [object]
        self.classes = tuple(dict.fromkeys(i for i in found if isinstance(i, type)))
        self._values = [each for each in found if not isinstance(each, type)]
        self._is_plain = _is_plain(annotation)

    def check_other(self, value: object) -> None:
        """Raise `TypeError` unless a value that is no instance of `classes` is allowed too."""
        if any(isinstance(value, type(each)) and value == each for each in self._values):
            return
        # A hand-written `apply` may call a command directly. Its log may have arguments that only
        # plain annotations refused when it was written, and a replay must accept them again.
        if not self._is_plain and _is_on_fsm_thread():
            return
        expected = " or ".join([*(i.__name__ for i in self.classes), *map(repr, self._values)])
        if self._values:
            raise TypeError(f"expected {expected}, but got {value!r:.60}")
        first = self.classes[0]
        how = f"with {first.__name__}(value)" if issubclass(first, Enum) else "first"
        raise TypeError(f"expected {expected}, but got {type(value).__name__}. Convert it {how}")


def _alternatives(annotation: Any, bindings: _Bindings, aliases: tuple[Any, ...]) -> Iterator[Any]:
    """Yield the allowed classes and values. `aliases` are those that have led here."""
    kind, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind in (UnionType, typing.Union):
        for each in arguments:
            yield from _alternatives(each, bindings, aliases)
    elif kind is typing.Annotated:
        yield from _alternatives(arguments[0], bindings, aliases)
    elif isinstance(kind, typing.NewType):
        yield from _alternatives(kind.__supertype__, bindings, aliases)
    elif isinstance(kind, typing.TypeAliasType):
        inner: _Bindings = {
            variable: list(_alternatives(each, bindings, aliases))
            for variable, each in zip(kind.__type_params__, arguments, strict=False)
        }
        if kind not in aliases:
            yield from _alternatives(kind.__value__, inner, (*aliases, kind))
    elif isinstance(kind, typing.TypeVar):
        yield from bindings.get(kind, [object])
    elif kind is typing.Literal:
        yield from arguments
    elif type(kind) is sentinel:
        yield kind
    elif kind is None:
        yield NoneType
    elif typing.is_typeddict(kind):
        yield dict
    elif kind is float:
        yield from (float, int)
    else:
        yield kind if isinstance(kind, type) and kind is not Any else object


def _is_plain(annotation: Any) -> bool:
    """Return True if an annotation names its classes without an alias, a literal or a sentinel."""
    kind = typing.get_origin(annotation) or annotation
    if kind in (UnionType, typing.Union):
        return all(map(_is_plain, typing.get_args(annotation)))
    if isinstance(kind, typing.NewType):
        return _is_plain(kind.__supertype__)
    return isinstance(kind, type)


def _is_on_fsm_thread() -> bool:
    name = threading.current_thread().name
    return name.startswith("raft-") and name.endswith("-fsm")
