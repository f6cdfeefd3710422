"""Compares the attributes of state machines, and finds those that a snapshot loses.

A lost attribute is no mistake in itself, because it may be a cache, a lock or a statistic.
"""

import dis
import inspect
import itertools
import json
import re
import sqlite3
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import suppress
from enum import Enum
from numbers import Number
from types import CodeType, ModuleType
from typing import Any

from raft.interfaces import FSM, PartsFSM, fsm_layers
from raft.sessions import ExactlyOnce
from raft.status.machine_status import status_of
from raft.testing.determinism import restore_bytes, with_newest_rules

_MAX_DEPTH = 12  # also ends the walk through objects that refer to each other
_MAX_PATH_LENGTH = 4
_VALUE_MODULES = ("datetime", "freezegun.api", "uuid")
_STATELESS_MODULES = ("logging", "threading", "raft.node", "raft.folder", "raft.client")
_CACHE_NAME = re.compile(r"cache|memo(ized)?$", re.IGNORECASE)
_WRITERS = ("apply", "apply_batch", "store_configuration", "use_version")


def application_of(fsm: FSM) -> FSM:
    """Return the state machine inside the library's wrappers."""
    return next(each for each in fsm_layers(fsm) if not isinstance(each, ExactlyOnce | PartsFSM))


def load(fsm: FSM, snapshot: bytes) -> FSM:
    """Restore a snapshot into `fsm`, and return it."""
    status_of(fsm).has_node = True  # so that it refuses what it would refuse on a node
    restore_bytes(fsm, snapshot)
    return with_newest_rules(fsm)


def fingerprint(root: object, *, is_answer: bool = False) -> int:
    """Hash a value, regardless of the order of sets and dicts. A tuple equals a list.

    An answer may list or join a set, so no order counts in it. Nor does data that is not plain.
    """
    known: dict[tuple[int, int], tuple[object, int]] = {}  # holds each object, to reserve its id

    def visit(value: Any, depth: int) -> int:
        if isinstance(value, str | bytes):
            return hash(tuple(sorted(value)) if is_answer else value)
        if (id(value), depth) not in known:
            found = hash(type(value).__name__)
            with suppress(Exception):  # an object that cannot be inspected counts by its type
                found = hash(contents(value, depth - 1)) if depth else 0
            known[id(value), depth] = value, found
        return known[id(value), depth][1]

    def contents(value: Any, depth: int) -> object:
        module = type(value).__module__
        if isinstance(value, Number) or module in _VALUE_MODULES:
            return value if value == value else "NaN"
        if isinstance(value, Mapping):
            return frozenset((visit(k, depth), visit(v, depth)) for k, v in value.items())
        if isinstance(value, list | tuple | deque | Set):
            items = [visit(each, depth) for each in value]
            return tuple(sorted(items) if is_answer or isinstance(value, Set) else items)
        is_code = callable(value) or isinstance(value, ModuleType)
        if is_answer or is_code or module in _STATELESS_MODULES:
            return type(value).__name__
        if isinstance(value, sqlite3.Connection):
            return tuple(value.iterdump())
        if isinstance(value, itertools.count):
            return repr(value)
        return tuple(visit(each, depth) for each in value.__reduce_ex__(4)[1:3])

    return visit(root, _MAX_DEPTH)


def attributes(value: object) -> dict[str, Any]:
    """Return the attributes of an object, including its slots."""
    state: Any = None
    with suppress(TypeError):
        state = object.__getstate__(value)
    return {**(state[0] or {}), **state[1]} if isinstance(state, tuple) else dict(state or {})


def fingerprints(owner: object, outer: tuple[object, ...] = ()) -> dict[str, int]:
    """Hash each attribute that is not a cache, by its path through the objects that hold it."""
    found: dict[str, int] = {}
    outer = (*outer, owner)
    for name, value in attributes(owner).items():
        if _CACHE_NAME.search(name) or any(value is each for each in outer):
            continue
        package = type(value).__module__.partition(".")[0]
        is_own_class = package not in (*sys.stdlib_module_names, "raft", "freezegun")
        is_value = callable(value) or issubclass(type(value), Iterable | Number | Enum)
        if is_own_class and not is_value and len(outer) < _MAX_PATH_LENGTH and attributes(value):
            found |= {f"{name}.{path}": each for path, each in fingerprints(value, outer).items()}
        else:
            found[name] = fingerprint(value)
    return found


def differing_fields(one: FSM, other: FSM, control: FSM) -> list[str]:
    """Name the attributes in which `other` differs from `one`, although `control` does not."""
    ours, theirs, same = attributes(one), attributes(other), attributes(control)
    return [
        name
        for name, value in ours.items()
        if fingerprint(same.get(name)) == fingerprint(value) != fingerprint(theirs.get(name))
    ]


class LostFields:
    """Finds the losses that are mistakes, even if no answer has shown them yet.

    These are keys that became strings, and attributes that commands change and queries read, but
    that `restore` never mentions. A cache is different: `restore` or the query itself resets it.
    """

    def __init__(self, empty: FSM) -> None:
        kind = type(empty)
        public = [name for name in dir(kind) if not name.startswith("_")]
        readers = _reachable(kind, ["query"] if "query" in public else public)
        read = _names(readers - _reachable(kind, [*_WRITERS, "snapshot"]), "LOAD_ATTR")
        reset = _names(_reachable(kind, ["query"]) or readers - _reachable(kind, _WRITERS), "STORE")
        wanted = read - reset - _names(_reachable(kind, ["restore"]), "")
        initial = {**vars(kind), **attributes(empty)}
        self._empty = {
            name: fingerprint(initial.get(name))
            for name in sorted(wanted)
            if not _CACHE_NAME.search(name)
        }

    def describe(self, original: FSM, restored: FSM) -> Iterator[str]:
        """Yield a sentence for each mistake. `restored` has loaded a snapshot of `original`."""
        before, after = attributes(original), attributes(restored)
        for name, value in before.items():
            for key in itertools.islice(_stringified_keys(value, after.get(name), set()), 1):
                yield (
                    f"`snapshot` and `restore` turn the key {key!r} in `{name}` into a string, as"
                    " JSON does. Use strings as keys, or convert them in `restore`"
                )
        for name, empty in self._empty.items():
            is_changed = name in before and fingerprint(before[name]) != empty
            if is_changed and (name not in after or fingerprint(after[name]) == empty):
                yield (
                    f"`snapshot` and `restore` forget the field `{name}`. Save and load it. If it"
                    ' may be lost, put "cache" into its name'
                )


def _stringified_keys(before: Any, after: Any, seen: set[int], depth: int = 0) -> Iterator[object]:
    if before is after or id(before) in seen or depth > _MAX_DEPTH or callable(before):
        return
    seen.add(id(before))
    if isinstance(before, list | tuple) and isinstance(after, list | tuple):
        before, after = dict(enumerate(before)), dict(enumerate(after))
    elif not (isinstance(before, dict) and isinstance(after, dict)):
        before, after = attributes(before), attributes(after)
    for key, value in before.items():
        if key in after:
            yield from _stringified_keys(value, after[key], seen, depth + 1)
        elif isinstance(key, int | float | None) and json.dumps(key) in after:
            yield key


def _reachable(kind: type, methods: Iterable[str]) -> set[CodeType]:
    """Return the code of some methods, and of all methods and properties that they mention."""
    found: set[CodeType] = set()
    pending: list[object] = list(methods)
    while pending:
        each = pending.pop()
        if isinstance(each, str):
            for member in (vars(base).get(each) for base in kind.__mro__):
                function = member.fget if isinstance(member, property) else member
                if inspect.isfunction(function):
                    pending.append(getattr(inspect.unwrap(function), "__code__", None))
        elif isinstance(each, CodeType) and each not in found:
            found.add(each)
            pending += [*each.co_names, *filter(inspect.iscode, each.co_consts)]
    return found


def _names(codes: Iterable[CodeType], operation: str) -> set[str]:
    """Return the names used by the instructions that start with `operation`."""
    instructions = (each for code in codes for each in dis.get_instructions(code))
    return {
        i.argval for i in instructions if i.opcode in dis.hasname and i.opname.startswith(operation)
    }
