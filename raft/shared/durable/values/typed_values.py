"""Records the arguments and results that contain dataclasses, Pydantic models, enums or paths.

Such a *typed value* is flattened to plain data, and rebuilt from an annotation of the running code.
It is accepted only if that gives the same value. A value that CBOR can encode by itself is never
typed, whatever its annotation says, but see `exact_results`. The record says which values are
typed: a result in its mark, and arguments under an extra keyword.

If new code adds a field with a constant default, or with `default_factory=list`, old runs get the
default, and new runs wait for a worker that knows the field. A client's `result()` raises
`TypeError` for a field that it does not know. After a changed default or a renamed class, the same
arguments may no longer be recognized, so starting a run with an old id may raise
`OperationIDError`.
"""

import operator
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import time, timedelta
from enum import Enum
from functools import reduce
from itertools import islice
from pathlib import PurePath
from typing import Any

from raft.encoding.values import load_value
from raft.shared.client.validation import pack
from raft.shared.durable.replay.records import add_mark, is_marked_result, read_mark
from raft.shared.durable.results import MAX_PAYLOAD_BYTES, pack_result, unpack_result
from raft.shared.durable.values.annotations import Hint, parameter_hint, result_hint
from raft.shared.durable.values.data_objects import SCALAR_TYPES, built_in_base
from raft.shared.durable.values.flattening import KIND, Flattener, without_nodes
from raft.shared.durable.values.models import MisfitError, is_model_class
from raft.shared.durable.values.unflattening import Unflattener

_TYPED_MARK = "typed"  # its value is the name of the function that has returned the result
# The keyword that lists the positions and names of typed arguments. It is not a string, so it
# cannot be the name of a parameter. Stored runs contain it.
_TYPED_KEYWORD = b"typed"
# The kind of the outermost node of a value that already differed from its annotation when it was
# recorded, as with None in a field of type `str`. In any other value, that shows a change of code.
_UNCHECKED = "unchecked"


def _is_typed(cls: type) -> bool:
    is_known = issubclass(cls, (Enum, PurePath, timedelta, time)) or is_model_class(cls)
    return is_known and built_in_base(cls) is None


def _typed_classes(value: Any) -> set[type]:
    """Return the classes of the outermost typed objects in a value, unless it is plain data."""
    classes, pending = set(), [value]
    for item in islice(pending, MAX_PAYLOAD_BYTES):  # the list grows meanwhile
        if (cls := type(item)) in SCALAR_TYPES:
            continue
        if cls is not list and cls is not dict and _is_typed(cls):  # the last test is slow
            classes.add(cls)
        elif len(pending) > MAX_PAYLOAD_BYTES:
            continue
        elif issubclass(cls, dict):
            pending += [*dict.keys(item), *dict.values(item)]
        elif issubclass(cls, (list, tuple, set, frozenset, deque)):
            pending += item
    try:
        pack(value if classes else None, warn=False)
    except ValueError:
        return classes
    return set()


def _flatten(flattener: Flattener, what: str, value: Any, hint: Hint, path: str) -> Any:
    """Return the data of a typed value. Raise `ValueError` unless it gives the same value back."""
    try:
        data = flattener.flatten(value, path)
        reader = Unflattener(flattener.originals)
        reader.rebuild(data, hint, path)
    except MisfitError as error:
        raise ValueError(f"{what} cannot be recorded: {error}") from None
    except Exception as error:  # from a class's own code, such as its `__hash__`
        raise ValueError(f"{what} cannot be recorded: {error!r}") from error
    return {KIND: _UNCHECKED, "value": data} if reader.first_deviation else data


def _unwrap(data: Any) -> Any:
    return data["value"] if type(data) is dict and data.get(KIND) == _UNCHECKED else data


def _rebuild(reader: Unflattener, data: Any, hint: Hint, path: str) -> Any:
    reader.first_deviation = ""
    try:
        value = reader.rebuild(_unwrap(data), hint, path)
    except MisfitError:
        raise
    except Exception as error:  # new code may have changed a class in any way
        raise MisfitError(f"{path} cannot be rebuilt: {error!r}") from error
    if reader.first_deviation and _unwrap(data) is data:
        raise MisfitError(
            f"{reader.first_deviation}. Allow both in the annotation until the old runs have ended"
        )
    return value


# ---- results ----


def _result_hint(function: Callable[..., Any] | None, classes: set[type]) -> Hint:
    """Return the hint of a result. A mock has no annotation, so it gets what it has returned."""
    mock = sys.modules.get("unittest.mock")
    double = getattr(function, "__dict__", {}).get("mock", function)  # `autospec` makes a function
    if mock is None or not issubclass(type(double), mock.NonCallableMock):
        return result_hint(function)
    returned = vars(double).setdefault("_raft_returned_classes", set())
    returned |= classes
    hint = Hint()
    hint.choices = Hint(reduce(operator.or_, returned, list[Any] | dict[Any, Any])).choices
    for choice in hint.choices:
        choice.arguments = (hint, hint) if choice.cls in (list, dict) else ()
    return hint


def pack_typed_result(name: str, value: Any, function: Callable[..., Any] | None) -> bytes | None:
    """Encode what `function` has returned, or return None if that is no typed value.

    Raises `ValueError` if the value cannot be recorded.
    """
    if not (classes := _typed_classes(value)):
        return None
    what, flattener = f"the result of {name}", Flattener()
    data = _flatten(flattener, what, value, _result_hint(function, classes), f"{name}(...)")
    flattener.link_repeated_instances()
    return add_mark(pack_result(what, data), {_TYPED_MARK: name})


def typed_result_owner(packed: bytes) -> str:
    """Return the name of the function that has returned a typed result, or "" for any other."""
    if is_marked_result(packed) and b"typed" in packed:
        return str(read_mark(packed).get(_TYPED_MARK, ""))
    return ""


def unpack_typed_result(packed: bytes, function: Callable[..., Any] | None) -> Any:
    """Rebuild a typed result from the annotation of `function`, or raise `MisfitError`."""
    path = f"{typed_result_owner(packed)}(...)"
    return _rebuild(Unflattener(), unpack_result(packed), _result_hint(function, set()), path)


def plain_result(packed: bytes) -> Any:
    """Return a typed result as plain data, with a dict in place of each object."""
    return without_nodes(unpack_result(packed))


# ---- arguments ----


def flatten_arguments(
    what: str, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
) -> tuple[list[Any], dict[Any, Any]] | None:
    """Return the arguments as they are stored, or None if none of them is a typed value.

    Raises `ValueError` if a typed value cannot be recorded.
    """
    values: dict[Any, Any] = {**dict(enumerate(args)), **named}
    if not (places := [place for place, value in values.items() if _typed_classes(value)]):
        return None
    flattener = Flattener()
    for place in places:
        name, hint = parameter_hint(function, place)
        values[place] = _flatten(flattener, what, values[place], hint, name)
    flattener.link_repeated_instances()
    return [values.pop(at) for at in range(len(args))], values | {_TYPED_KEYWORD: places}


def _convert_arguments(
    args: list[Any], named: dict[Any, Any], convert: Callable[[int | str, Any], Any]
) -> tuple[list[Any], dict[str, Any]]:
    args, named = list(args), dict(named)
    for place in named.pop(_TYPED_KEYWORD, ()):
        holder: Any = args if type(place) is int else named
        holder[place] = convert(place, holder[place])
    return args, named


def comparable_arguments(
    args: Sequence[Any], named: Mapping[str, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Return arguments that `flatten_arguments` has accepted, as data that identifies the call.

    Fields that hold their default are left out, so that a call stays the same if one is added.
    """

    def convert(value: Any) -> Any:
        return Flattener(for_comparison=True).flatten(value, "") if _typed_classes(value) else value

    return list(map(convert, args)), {name: convert(value) for name, value in named.items()}


def rebuild_arguments(
    function: Callable[..., Any], args: list[Any], named: dict[Any, Any]
) -> tuple[list[Any], dict[str, Any]]:
    """Return stored arguments as `function` gets them, or raise `MisfitError`."""
    if _TYPED_KEYWORD not in named:
        return args, named
    reader = Unflattener()

    def rebuild(place: int | str, data: Any) -> Any:
        name, hint = parameter_hint(function, place)
        return _rebuild(reader, data, hint, name)

    return _convert_arguments(args, named, rebuild)


def plain_arguments(data: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Decode the arguments of a run as plain data, with a dict in place of each object."""
    args, named, *_ = load_value(data) if data else ([], {})
    return _convert_arguments(args, named, lambda _, each: without_nodes(each))
