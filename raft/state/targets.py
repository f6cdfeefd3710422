"""Proves that the target of a write, as in `order.lines.append(line)`, is no part of the state.

Such an object is *private*. The state holds a counted reference to each of its parts. So an object
is private if its only reference comes from a variable, or from another private object. It stays
private until the command's first write to the state.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from enum import Enum
from sys import getrefcount
from types import MemberDescriptorType
from typing import Any, NamedTuple

from raft.state.values import JSON_TYPES, SCALARS, built_in_tag

MUTABLE = list, dict, deque, set, bytearray
_MAPPINGS = dict, Counter, OrderedDict, defaultdict
_CONTAINERS = frozenset({*MUTABLE, *_MAPPINGS})
_ONE_REFERENCE = 2  # `getrefcount` also counts its own argument


class Key(NamedTuple):
    """The key of an item: a variable with some attributes, or else a constant."""

    names: tuple[str, ...]
    constant: object = None


class Target(NamedTuple):
    """An expression whose value is about to be changed."""

    variable: str
    path: tuple[str | Key, ...]  # attributes and items
    operand: str | Key | None  # the part of that value that an operator such as `+=` changes
    is_store: bool  # False for the call of a method, where the monitor sees the object itself
    is_own: bool = False  # the variable only ever holds new containers
    copies: int = 0  # counted references to the variable's value on the stack


def is_private(
    target: Target,
    variables: Mapping[str, Any],
    arguments: Mapping[str, Any],
    known: dict[int, Any],
) -> bool:
    """Return True if the write changes only private objects, and add those to `known`.

    `arguments` are those of the command, which were decoded for this call alone.
    """
    try:
        references = getrefcount(variables[target.variable]) - target.copies
        value = variables[target.variable]
        is_new = target.is_own and type(value) in _CONTAINERS
        if is_new or id(value) in map(id, arguments.values()):
            references = _ONE_REFERENCE
        if not _admit(value, references, known):
            return False
        for step in target.path:
            references = getrefcount(_read(value, step, variables))
            value = _read(value, step, variables)
            if not _admit(value, references, known):
                return False
        if target.operand is None:
            return True
        references = getrefcount(_read(value, target.operand, variables))
        value = _read(value, target.operand, variables)
        return not isinstance(value, MUTABLE) or _admit(value, references, known)
    except LookupError, AttributeError, TypeError:
        return False


def _admit(value: object, references: int, known: dict[int, Any]) -> bool:
    if references == _ONE_REFERENCE and (type(value) in _CONTAINERS or _is_record(type(value))):
        known[id(value)] = value
    return id(value) in known


def _is_record(kind: Any) -> bool:
    is_plain = kind.__getattribute__ is object.__getattribute__
    is_special = issubclass(kind, (Enum, *MUTABLE))
    return is_plain and not is_special and hasattr(kind, "__dataclass_fields__")


def _read(owner: Any, step: str | Key, variables: Mapping[str, Any]) -> Any:
    """Return an attribute or an item. Raise `LookupError` if that would run the program's code."""
    kind = type(owner)
    if isinstance(step, str):
        member = next((vars(base)[step] for base in kind.__mro__ if step in vars(base)), None)
        is_computed = type(member) is not MemberDescriptorType and hasattr(type(member), "__get__")
        if is_computed or not _is_record(kind):
            raise LookupError
        return object.__getattribute__(owner, step)
    key = variables[step.names[0]] if step.names else step.constant
    for name in step.names[1:]:
        key = _read(key, name, variables)
    if not (type(key) in JSON_TYPES or isinstance(key, Enum) or built_in_tag(type(key)) in SCALARS):
        raise LookupError
    if kind is defaultdict and key not in owner:
        if owner.default_factory is int:
            return 0
    elif kind in _MAPPINGS or (kind is list and type(key) is int):
        return owner[key]
    raise LookupError
