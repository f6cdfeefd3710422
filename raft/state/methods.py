"""Turns the call of a marked method into a request such as `@buy {"item":"tea"}`, and back.

Old and new servers apply the same log, so the rules by which a request is refused must not change.
"""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Callable
from enum import Enum
from itertools import accumulate
from types import UnionType
from typing import Any

from raft.state.reader import MALFORMED, ArgumentReader, ResultReader, from_json
from raft.state.schema import DefinitionError, Schema, is_constant
from raft.state.search import check_storable
from raft.state.values import JSON_TYPES
from raft.state.writer import ArgumentWriter, Writer, to_json

DEPLOYMENT_ADVICE = "If the caller has newer code, deploy to all nodes first"
_MAX_NESTING = 100  # of a request's brackets. The JSON parser's own limit depends on the host
_NOT_BRACKETS = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[^"\[\]{}]++', re.DOTALL)
_NAMED_KINDS = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
_IS_DEFERRED = (
    inspect.iscoroutinefunction,
    inspect.isgeneratorfunction,
    inspect.isasyncgenfunction,
)


class Operation:
    """One command or query of a machine's class. Creating it checks its signature."""

    def __init__(self, schema: Schema, name: str, function: Callable[..., Any], role: str) -> None:
        self.name, self.function, self.role = name, function, role
        self._schema = schema
        self._title = title = f"{schema.root.__name__}.{name}"
        if any(check(function) for check in _IS_DEFERRED):
            raise DefinitionError(f"{title} must be a plain `def`, without `async` or `yield`")
        _, *parameters = inspect.signature(function).parameters.values()
        annotations = schema.annotations(function)
        for each in parameters:
            if each.kind not in _NAMED_KINDS:
                raise DefinitionError(
                    f"{title}: arguments are sent by name, so `{each.name}` must be an ordinary"
                    " parameter. In place of *args or **kwargs, take a list or a dict"
                )
            if each.default is not each.empty and not is_constant(each.default):
                raise DefinitionError(
                    f"{title}: all calls would share the default of `{each.name}`, which is not"
                    " saved. Use None"
                )
            schema.add(annotations.get(each.name, Any), f"{title}, parameter `{each.name}`")
        schema.add(annotations.get("return", Any), f"the result of {title}")
        self._signature = inspect.Signature(parameters)
        self._required = {each.name for each in parameters if each.default is each.empty}
        self._types = {i.name: _outer_types(annotations.get(i.name, Any)) for i in parameters}

    # ---- in the caller ----

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Return the request for a call. Raise `TypeError` for a wrong argument."""
        try:
            arguments = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._title}: {error}") from None
        writer, trees = ArgumentWriter(self._schema), {}
        for name, value in arguments.items():
            try:
                trees[name] = writer.tree(value)
                self._check_type(name, value)
            except TypeError as error:
                place = name + self._refused_key(value)
                raise TypeError(f"{self._title}, argument `{place}`: {error}") from None
        if _is_too_deep(body := to_json(trees)):
            name = next(i for i in trees if _is_too_deep(to_json([trees[i]])))
            raise TypeError(f"{self._title}, argument `{name}`: the value is nested too deeply")
        return b"@%b %b" % (self.name.encode(), body)

    def _check_type(self, name: str, value: object) -> None:
        """Check the outermost type only, which catches a form's "3" in place of 3."""
        expected = self._types[name]
        if (
            not isinstance(value, expected)
            and value is not self._signature.parameters[name].default
        ):
            names = " or ".join(each.__name__ for each in expected)
            how = (
                f"with {expected[0].__name__}(value)" if issubclass(expected[0], Enum) else "first"
            )
            raise TypeError(f"expected {names}, but got {type(value).__name__}. Convert it {how}")

    def _refused_key(self, value: Any) -> str:
        """Name the item that cannot be sent, if the argument is a dict such as a form's data."""
        for key, item in value.items() if type(value) is dict else ():
            try:
                ArgumentWriter(self._schema).tree(item)
            except TypeError:
                return f"[{key!r}]"
        return ""

    def read_result(self, tree: Any) -> Any:
        """Return the value that the method has returned on the node."""
        if type(tree) in JSON_TYPES:
            return tree
        reader = ResultReader(self._schema)
        try:
            reader.finish(result := reader.value(tree), "result")
        except (ValueError, *MALFORMED) as error:
            raise TypeError(
                f"{self._title} has run, but this process cannot read its result: {error}"
            ) from None
        return result

    # ---- in the node ----

    def read_arguments(self, body: bytes) -> dict[str, Any]:
        """Return the arguments in a request. Raise `TypeError` if the method cannot take them."""
        if _is_too_deep(body):
            raise TypeError(f"the arguments of {self._title} are nested too deeply")
        try:
            arguments: dict[str, Any] = from_json(body)
            if not JSON_TYPES.issuperset(map(type, arguments.values())):
                reader = ArgumentReader(self._schema)
                arguments = {name: reader.value(tree) for name, tree in arguments.items()}
                reader.finish(arguments, "arguments")
        except (ValueError, *MALFORMED) as error:
            raise TypeError(
                f"the arguments of {self._title} cannot be read: {error}. {DEPLOYMENT_ADVICE}"
            ) from None
        if not self._required <= arguments.keys() <= self._types.keys():
            raise TypeError(
                f"{self._title} takes {list(self._types)}, but got {list(arguments)!r:.200}."
                f" {DEPLOYMENT_ADVICE}. If it has older code, give new parameters a default"
            )
        return arguments

    def write_result(self, result: object) -> Any:
        """Return a result as plain data, which no later command can change."""
        try:
            try:
                return Writer(self._schema).tree(result)
            except TypeError:
                check_storable(self._schema, result, "result")  # raises with the path
                raise
        except TypeError as error:
            raise TypeError(f"{self._title} has run, but cannot return this: {error}") from None


def _is_too_deep(body: bytes) -> bool:
    if body.count(b"[") + body.count(b"{") <= _MAX_NESTING:
        return False
    steps = (1 if bracket in b"[{" else -1 for bracket in _NOT_BRACKETS.sub(b"", body))
    return any(depth > _MAX_NESTING for depth in accumulate(steps))


def _outer_types(annotation: Any) -> tuple[type, ...]:
    """Return the classes of which a value with this annotation must be an instance."""
    kind, arguments = typing.get_origin(annotation) or annotation, typing.get_args(annotation)
    if kind in (UnionType, typing.Union):
        return tuple(each for argument in arguments for each in _outer_types(argument))
    if isinstance(kind, typing.NewType):
        return _outer_types(kind.__supertype__)
    if typing.is_typeddict(kind):
        return (dict,)
    if kind is float:
        return float, int
    return (kind,) if isinstance(kind, type) and kind is not Any else (object,)
