"""Describes an exception whose arguments or attributes are not all plain data.

Enums, classes and nested exceptions are named, and other objects are replaced by their text. Each
value becomes a list that begins with its kind. Rebuilding imports nothing, and runs no constructor
of the application.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from typing import Any

from raft.encoding.values import dump_value
from raft.errors import FSMError

_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
# This class is written in Rust, and keeps its content out of `args` and `vars`.
_PYDANTIC_ERROR = ["pydantic_core._pydantic_core", "ValidationError"]


def find_class(module: str, name: str) -> Any:
    """Return a class that this process has already imported, or None."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):  # avoid `getattr`, which could trigger a lazy import
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, type) else None


def create_error(cls: Any, args: list[Any]) -> Exception | None:
    """Return an instance of an exception class, or None if that is impossible.

    The data may come from an untrusted backup, so run only the constructor of the built-in base
    class. Other constructors could have side effects.
    """
    if cls is not None and issubclass(cls, Exception):
        builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
        with suppress(Exception):  # the built-in class may reject the arguments
            error: Exception = builtin.__new__(cls, *args)
            builtin.__init__(error, *args)
            return error
    return None


def text_of(value: object) -> str:
    """Return `str(value)` in a form that can be encoded, even if `__str__` fails."""
    with suppress(Exception):
        return str(value).encode(errors="backslashreplace").decode()
    return f"<{type(value).__name__}>"


class Description:
    """Describes `error` as the plain data `tree`."""

    def __init__(self, error: BaseException) -> None:
        self.is_needed = False  # False if the plain `args` and `vars` say the same
        self._numbers: dict[int, int] = {}  # of the exceptions so far, by `id`
        self.tree = self._describe_error(error, (id(error),))

    def _describe(self, value: Any, parents: tuple[int, ...]) -> list[Any]:
        is_cycle, parents = id(value) in parents, (*parents, id(value))
        if not is_cycle and not isinstance(value, Enum):
            if isinstance(value, dict):
                return ["dict", *(self._describe(each, parents) for each in value.items())]
            for kind, cls in _SEQUENCES.items():
                if isinstance(value, cls):
                    return [kind, *(self._describe(each, parents) for each in value)]
            with suppress(ValueError):
                dump_value(value)
                return ["plain", value]
        self.is_needed = True
        if id(value) in self._numbers:
            return ["again", self._numbers[id(value)]]
        if isinstance(value, BaseException) and not is_cycle:
            return self._describe_error(value, parents)
        if isinstance(value, Enum):
            return ["enum", _name(type(value)), value.name, self._describe(value.value, parents)]
        return ["class", _name(value)] if isinstance(value, type) else ["plain", text_of(value)]

    def _describe_error(self, error: Any, parents: tuple[int, ...]) -> list[Any]:
        name, args = _name(type(error)), error.args
        if name == _PYDANTIC_ERROR:
            self.is_needed, args = True, (error.title, error.errors(include_url=False))
        head = ["error", name, text_of(error), self._describe(args, parents)]
        self._numbers[id(error)] = len(self._numbers)  # an attribute may refer to the error itself
        return [*head, self._describe(vars(error), parents)]


def _name(cls: type) -> list[str]:
    return [cls.__module__, cls.__qualname__]


def rebuild(tree: list[Any], errors: list[Exception]) -> Any:
    """Return the value that `tree` describes. `errors` collects the exceptions in it."""
    kind, *rest = tree
    if kind == "dict" or kind in _SEQUENCES:
        return _SEQUENCES.get(kind, dict)([rebuild(each, errors) for each in rest])
    if kind == "error":
        name, text, args, fields = rest
        cls, create = find_class(*name), _pydantic if name == _PYDANTIC_ERROR else create_error
        error = create(cls, rebuild(args, errors))
        errors.append(error := FSMError(f"{name[1]}: {text}") if error is None else error)
        vars(error).update(rebuild(fields, errors))
        try:
            str(error)
        except Exception:  # noqa: BLE001 - `__str__` needs an object that has become a text
            members = {"__str__": lambda _: text, "__module__": name[0], "__slots__": ()}
            error.__class__ = type(cls.__name__, (cls,), members)
        return error
    if kind == "enum":
        members = getattr(find_class(*rest[0]), "__members__", {})
        return members.get(rest[1], rebuild(rest[2], errors))
    if kind == "class":
        return find_class(*rest[0]) or rest[0][1]
    return errors[rest[0]] if kind == "again" else rest[0]


def _pydantic(cls: Any, args: list[Any]) -> Exception | None:
    if cls is None:
        return None
    title, lines = args
    for line in lines:
        try:
            cls.from_exception_data(title, [line])
        except (KeyError, TypeError):  # a validator has raised a type of its own
            custom = find_class(_PYDANTIC_ERROR[0], "PydanticCustomError")
            line["type"] = custom(line["type"], line["msg"], line.get("ctx"))
    error: Exception = cls.from_exception_data(title, lines)
    return error
