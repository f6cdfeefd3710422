"""Proves that a replayed call has other arguments than the call that was recorded.

The digest of `arguments.py` finds a call's record, but it also changes for harmless reasons, as
when a step moves to another module. A *fingerprint* stops a run, so it covers only what a correct
function repeats, in any process and after a compatible change of its code:

- Arguments are compared by the name of their parameter. One that only one side has is skipped.
- A data class counts as its fields that differ from their defaults. Other objects count as None,
  except for the primary key of a row.
- An argument is skipped if its text has a traceback or a memory address, or if it has more objects
  than a replay tracks.

A fingerprint is stored, so neither these rules nor the forms may change.
"""

import inspect
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType
from typing import Any, NamedTuple
from zlib import crc32

from raft.shared.durable.context import CurrentRun
from raft.shared.durable.values.arguments import form_of_leaf, read_content
from raft.shared.durable.values.data_objects import SCALAR_TYPES, field_defaults, row_identity

type StepCall = tuple[Any, Sequence[Any], Mapping[str, Any] | None]
"""A function or None, its positional arguments, and its keyword arguments."""

# Checksums of a parameter's name, of its value, and of the value's words in any order.
_ENTRY = struct.Struct(">HIH")
_OMITTED = 0, 0  # in place of the checksums of a value: the call has left the default
_MAX_OBJECTS, _MAX_DEPTH = 20_000, 50  # of one argument. Scalars do not count
_MAX_SPLIT_BYTES = 1 << 16  # the length and the sum of a longer text's bytes stand for its words
_WORD = re.compile(r"\\[nrt]|-?\d+(?:\.\d+)?|\w+")  # in a `repr`, which escapes line breaks


class Difference(NamedTuple):
    """An argument that differs from the recorded one."""

    parameter: str
    is_reordered: bool  # it has the same words, like another list or text made from the same set
    containers: list[object]  # including data classes


class _Argument(NamedTuple):
    name: str
    value: Any
    is_passed: bool = True  # otherwise `value` is the parameter's default


def take_fingerprint(call: StepCall) -> bytes:
    """Return the fingerprint of a call. Take it before the step can change its arguments."""
    entries = []
    for name, value, is_passed in _bind(*call):
        if sums := _checksums(value, []) if is_passed else _OMITTED:
            entries.append(_ENTRY.pack(_short_sum(name), *sums))
    return b"".join(entries)


def find_differences(fingerprint: bytes, call: StepCall) -> Iterator[Difference]:
    """Yield the arguments of `call` that contradict a recorded fingerprint."""
    entries = {name: (whole, words) for name, whole, words in _ENTRY.iter_unpack(fingerprint)}
    defaults = _defaults(_unwrap(*call)[0])
    for name, value, is_passed in _bind(*call):
        recorded = entries.get(_short_sum(name))
        if recorded == _OMITTED:
            recorded = _checksums(defaults[name], []) if is_passed and name in defaults else None
        objects: list[object] = []
        if recorded and (found := _checksums(value, objects)) and found[0] != recorded[0]:
            containers = [
                i for i in objects if type(i) is not tuple and read_content(i) is not None
            ]
            yield Difference(name, found[1] == recorded[1], containers)


def _unwrap(function: Any, args: Sequence[Any], named: Mapping[str, Any] | None) -> StepCall:
    """Return the plain function behind partials, a method and decorators, with its arguments."""
    while isinstance(function, partial):
        args, named = (*function.args, *args), {**function.keywords, **(named or {})}
        function = function.func
    if type(function) is MethodType:
        # The state of a mutable owner, such as a client's counters, does not identify the call.
        owner, function = function.__self__, function.__func__
        args = (None if type(owner).__hash__ is None else owner, *args)
    if type(function) is FunctionType and "__wrapped__" in vars(function):
        function = inspect.unwrap(function)
    return function if type(function) is FunctionType else None, args, named


def _defaults(function: FunctionType | None) -> dict[str, Any]:
    if function is None:
        return {}
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    positional = zip(reversed(names), reversed(function.__defaults__ or ()), strict=False)
    return dict(positional) | (function.__kwdefaults__ or {})


def _bind(function: Any, args: Sequence[Any], named: Mapping[str, Any] | None) -> list[_Argument]:
    function, args, named = _unwrap(function, args, named)
    names = function.__code__.co_varnames[: function.__code__.co_argcount] if function else ()
    passed = dict(zip(names, args, strict=False)) | dict(named or {})
    if len(args) > len(names):
        passed["*args"] = args[len(names) :]
    omitted = [(name, each) for name, each in _defaults(function).items() if name not in passed]
    return [
        *(_Argument(*each) for each in passed.items()),
        *(_Argument(*each, is_passed=False) for each in omitted),
    ]


def _checksums(value: Any, objects: list[object]) -> tuple[int, int] | None:
    """Return the checksums of a value, or None if it is not compared. Fills `objects`."""
    with suppress(Exception):  # it is too large, or a user-defined `__str__` has raised
        text = repr(_form(value, objects, 0))
        if " at 0x" in text or '", line ' in text:
            return None
        data = text.encode()
        if len(data) > _MAX_SPLIT_BYTES:
            return crc32(data), _short_sum(f"{len(data)} {sum(data)}")
        return crc32(data), _short_sum(" ".join(sorted(_WORD.findall(text))))
    return None


def _short_sum(text: str) -> int:
    return crc32(text.encode(errors="replace")) & 0xFFFF


def _form(value: Any, objects: list[object], depth: int) -> Any:
    """Return a value as scalars, lists and pairs. Raise `OverflowError` if it is too large."""
    if type(value) in SCALAR_TYPES:
        return value
    if type(value) is CurrentRun:  # it has the number of the try
        return None
    objects.append(value)
    if len(objects) > _MAX_OBJECTS or depth > _MAX_DEPTH:
        raise OverflowError
    if (content := read_content(value)) is None:
        return row_identity(value) if (leaf := form_of_leaf(value)) is None else leaf
    if type(content) is list and SCALAR_TYPES.issuperset(map(type, content)):
        return content
    form = partial(_form, objects=objects, depth=depth + 1)
    if type(content) is list:
        return list(map(form, content))
    if type(content) is set:
        return sorted(map(form, content), key=repr)
    if issubclass(type(value), dict):
        if not SCALAR_TYPES.issuperset(map(type, (*content, *content.values()))):
            return sorted(((form(key), form(item)) for key, item in content.items()), key=repr)
        return sorted(content.items(), key=repr)  # the same form, but faster
    defaults = field_defaults(type(value)) or dict.fromkeys(content)  # a namespace declares none
    fields = [[name, form(content[name])] for name in sorted(defaults.keys() & content.keys())]
    # An empty container may come from a default factory. A missing default counts as None.
    return [
        [name, item] for name, item in fields if item not in ([], _form(defaults[name], [], depth))
    ]
