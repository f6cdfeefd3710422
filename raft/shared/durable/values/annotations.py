"""Reads from the annotations of the running code which classes a recorded value may have.

Each annotation is evaluated alone, and only when a typed value needs it. So a function may have
other annotations whose names exist only for a type checker.
"""

import inspect
import sys
import typing
from annotationlib import Format, get_annotations
from collections import ChainMap
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from types import CodeType, MethodType, NoneType, UnionType
from typing import Any, ForwardRef, TypeVar, get_args, get_origin

MISSING: Any = inspect.Parameter.empty
_MAX_ALIAS_DEPTH = 30  # ends an alias that refers to itself
# Forms whose first argument is the type. They are matched by name, to cover typing_extensions.
_QUALIFIERS = frozenset({"Annotated", "Final", "Required", "NotRequired", "ReadOnly"})


@dataclass(frozen=True)
class Scope:
    """The meaning of the names in an annotation."""

    module: dict[str, Any] = field(default_factory=dict)
    local: Mapping[str, Any] = field(default_factory=dict)
    variables: Mapping[object, Hint] = field(default_factory=dict)  # the values of type variables
    owner: object = field(default_factory=lambda: MISSING)  # what `Self` stands for


@dataclass(eq=False)
class Choice:
    """One member of a union, or an annotation that is no union."""

    cls: type
    """`object` if the annotation allows anything, or cannot be evaluated."""
    scope: Scope
    arguments: tuple[Hint, ...] = ()
    literals: tuple[object, ...] = ()
    problem: str = ""
    """Why the annotation could not be evaluated."""
    _fields: dict[str, Hint] = field(default_factory=dict)

    def field_hint(self, name: str) -> Hint:
        """Return the hint of a field of this class, or of a key of this `TypedDict`."""
        if name not in self._fields:
            self._fields[name] = _find_field_hint(self, name)
        return self._fields[name]


class Hint:
    """An annotation, together with the scope in which it was written."""

    def __init__(self, annotation: object = MISSING, scope: Scope | None = None) -> None:
        self.annotation, self._scope = annotation, scope or Scope()

    def __str__(self) -> str:
        return _name_of(self.annotation)

    @cached_property
    def choices(self) -> list[Choice]:
        """The classes that the annotation allows."""
        return _expand(self.annotation, self._scope, _MAX_ALIAS_DEPTH)


def _name_of(annotation: Any) -> str:
    if isinstance(annotation, (str, ForwardRef)):
        return str(getattr(annotation, "__forward_arg__", annotation))
    return annotation.__name__ if isinstance(annotation, type) else str(annotation)


@lru_cache(maxsize=1024)
def _compile(text: str) -> CodeType:
    return compile(text, "<annotation>", "eval")


def _expand(annotation: Any, scope: Scope, depth: int) -> list[Choice]:
    if not depth or annotation is MISSING or annotation is Any:
        return [Choice(object, scope)]
    try:
        if (meaning := _look_through(annotation, scope)) is not None:
            return _expand(*meaning, depth - 1)
    except Exception as error:  # noqa: BLE001 - an annotation may be any expression
        return [Choice(object, scope, problem=f"{_name_of(annotation)}: {error}")]
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (typing.Union, UnionType):
        return [choice for each in arguments for choice in _expand(each, scope, depth - 1)]
    if getattr(origin, "_name", "") == "Literal":
        return [Choice(type(each), scope, literals=(each,)) for each in arguments]
    cls = NoneType if annotation is None else origin or annotation
    hints = tuple(Hint(each, scope) for each in arguments)
    return [Choice(cls if isinstance(cls, type) else object, scope, hints)]


def _look_through(annotation: Any, scope: Scope) -> tuple[object, Scope] | None:
    """Return what a string, alias, qualifier or type variable stands for, or else None."""
    origin = get_origin(annotation)
    if isinstance(annotation, (str, ForwardRef)):
        return eval(_compile(_name_of(annotation)), scope.module, scope.local), scope
    if isinstance(annotation, TypeVar):
        if (value := scope.variables.get(annotation)) is not None:
            return value.annotation, value._scope
        return annotation.__bound__ or MISSING, scope
    if annotation is typing.Self:
        return scope.owner, scope
    if isinstance(annotation, typing.NewType):
        return annotation.__supertype__, scope
    if type(alias := origin or annotation).__name__ == "TypeAliasType":
        variables = _bind(alias.__type_params__, get_args(annotation), scope)
        return alias.__value__, Scope(_module_of(alias), scope.local, variables)
    if origin is typing.Annotated or getattr(origin, "_name", "") in _QUALIFIERS:
        return get_args(annotation)[0], scope
    if origin in (Awaitable, Coroutine):  # a step awaits what its function returns
        return get_args(annotation)[-1], scope
    return None


def _bind(parameters: Any, arguments: Any, scope: Scope) -> dict[object, Hint]:
    return {name: Hint(each, scope) for name, each in zip(parameters, arguments, strict=False)}


def _module_of(definition: object) -> dict[str, Any]:
    return getattr(sys.modules.get(getattr(definition, "__module__", "")), "__dict__", {})


def _type_parameters(definition: object) -> dict[str, Any]:
    return {each.__name__: each for each in getattr(definition, "__type_params__", ())}


def own_annotations(cls: type) -> Mapping[str, Any]:
    """Return the annotations of a class, even if some of their names are not defined."""
    return get_annotations(cls, format=Format.FORWARDREF)


def _find_field_hint(choice: Choice, name: str) -> Hint:
    cls: Any = choice.cls
    parameters = getattr(cls, "__parameters__", ())
    variables: dict[object, Hint] = dict(zip(parameters, choice.arguments, strict=False))
    for base in cls.__mro__:
        nested = {key: each for key, each in vars(base).items() if isinstance(each, type)}
        local = ChainMap(nested, _type_parameters(base), {base.__name__: base})
        # A class that is defined in a function may use the other classes of that function.
        outer = choice.scope.local if "<locals>" in base.__qualname__ else {}
        scope = Scope(_module_of(base), {**outer, **local}, variables, cls)
        if name in (annotations := own_annotations(base)):
            # Pydantic has already evaluated the annotation, and filled in its type variables.
            known = cls.model_fields if hasattr(cls, "__pydantic_fields_set__") else {}
            return Hint(known[name].annotation if name in known else annotations[name], scope)
        for parent in vars(base).get("__orig_bases__", ()):  # as in `class Items(Page[Item])`
            parameters = getattr(get_origin(parent), "__parameters__", ())
            variables = variables | _bind(parameters, get_args(parent), scope)
    return Hint()


def _scope_of(function: Any) -> Scope:
    inner = inspect.unwrap(function)
    local, owner = _type_parameters(inner), MISSING
    if type(function) is MethodType:
        owner = function.__self__
        owner = owner if isinstance(owner, type) else type(owner)
        for base in reversed(owner.__mro__):
            local |= {key: each for key, each in vars(base).items() if isinstance(each, type)}
        local[owner.__name__] = owner
    names = inner.__code__.co_freevars if hasattr(inner, "__code__") else ()
    for name, cell in zip(names, getattr(inner, "__closure__", None) or (), strict=False):
        with suppress(ValueError):  # the variable has no value yet
            local[name] = cell.cell_contents
    return Scope(getattr(inner, "__globals__", None) or _module_of(inner), local, {}, owner)


def _without_partial(function: Callable[..., Any]) -> Callable[..., Any]:
    while isinstance(function, partial):
        function = function.func
    return function


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    try:
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    except TypeError, ValueError:  # a built-in function may have none
        return inspect.Signature()


def result_hint(function: Callable[..., Any] | None) -> Hint:
    """Return the hint of what a function returns. A class returns its own instances."""
    if function is None:
        return Hint()
    if isinstance(get_origin(function := _without_partial(function)) or function, type):
        return Hint(function)
    return Hint(_signature(function).return_annotation, _scope_of(function))


def parameter_hint(function: Callable[..., Any], place: int | str) -> tuple[str, Hint]:
    """Return the name and hint of the parameter that gets the argument at a position or keyword."""
    parameters = list(_signature(function).parameters.values())
    if isinstance(place, int):
        positional = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
        found = positional[place:] + [p for p in parameters if p.kind is p.VAR_POSITIONAL]
    else:
        found = [p for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
        found = [each for each in found if each.name == place]
        found += [each for each in parameters if each.kind is each.VAR_KEYWORD]
    if not found:
        return str(place), Hint()
    return found[0].name, Hint(found[0].annotation, _scope_of(_without_partial(function)))
