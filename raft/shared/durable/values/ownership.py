"""Tells the objects that belong to one execution of a durable function from long-lived ones.

A replay repeats a step's change only on the former, because a long-lived object has had the change
already. An object is long-lived if the function's code can reach it without its local variables.
The search follows only the global names that code mentions, so it visits little of the heap. It can
miss an object behind a computed name.
"""

import gc
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from raft.shared.durable.replay import frames
from raft.shared.durable.values.data_objects import SCALAR_TYPES

_MAX_NEARBY_OBJECTS = 500  # limit of the search that each replayed change repeats
# Their objects refer to the local variables of an execution, but do not hand them to user code.
_OPAQUE_PACKAGES = "raft", "logging"


class Ownership:
    """The long-lived objects of one execution. Create it before the function is called."""

    def __init__(self, function: object) -> None:
        self._function = function
        # Keeping the objects prevents reuse of their ids.
        self._older = {id(each): each for each in _reachable([function])}

    def is_older(self, value: object) -> bool:
        """Return True if `value` was long-lived before the execution began."""
        return id(value) in self._older

    def find_shared(self) -> set[int]:
        """Return the ids of the nearest long-lived objects, including new ones as in a cache."""
        roots = [self._function]
        for code, variables in frames.executing_code():
            roots += _mentioned_globals(code, variables)
        return set(map(id, islice(_reachable(roots, _MAX_NEARBY_OBJECTS), _MAX_NEARBY_OBJECTS)))


def _reachable(roots: Iterable[object], max_referents: int | None = None) -> Iterator[object]:
    """Yield the roots and the objects that they lead to, nearest first. No user code runs."""
    pending, seen = deque(roots), dict[int, object]()
    while pending:
        if id(value := pending.popleft()) not in seen:
            seen[id(value)] = value
            yield value
            referents = islice(_referents(value), max_referents)
            pending += [each for each in referents if type(each) not in SCALAR_TYPES]


def _referents(value: Any) -> list[object]:
    cls = type(value)
    if cls is FunctionType:
        found = [value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)]
        package = _package(value.__globals__.get("__name__"))
        if package in _OPAQUE_PACKAGES or package in sys.stdlib_module_names:
            return found
        return [*found, *_mentioned_globals(value.__code__, value.__globals__)]
    if issubclass(cls, (ModuleType, FrameType)):
        return []
    module = type.__dict__["__dict__"].__get__(cls).get("__module__")
    return [] if _package(module) in _OPAQUE_PACKAGES else gc.get_referents(value)


def _package(module: object) -> str:
    return module.partition(".")[0] if type(module) is str else ""


def _mentioned_globals(code: CodeType, variables: Mapping[str, Any]) -> list[object]:
    """Return the global variables, imported modules and module attributes that `code` names."""
    names, codes = dict[str, None](), [code]
    for each in codes:  # the list grows meanwhile
        codes += [constant for constant in each.co_consts if type(constant) is CodeType]
        strings = [constant for constant in each.co_consts if type(constant) is str]
        names |= dict.fromkeys([*each.co_names, *strings])  # strings may go to `getattr`
    found: dict[int, object] = {}
    namespaces = [variables, sys.modules]
    for namespace in namespaces:  # the list grows meanwhile
        for value in map(namespace.get, names):
            if type(value) not in SCALAR_TYPES and id(value) not in found:
                found[id(value)] = value
                if issubclass(type(value), ModuleType):
                    namespaces.append(object.__getattribute__(value, "__dict__"))
    return list(found.values())
