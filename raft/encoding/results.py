"""Answers of state machines as bytes: to be kept in a snapshot, or sent to another process.

Plain data passes: None, numbers, strings, bytes, lists and dicts of these, and what CBOR knows
beside, such as dates with a time zone, decimals and sets. A tuple comes back as a list. Keys of
dicts, and members of sets, are strings, bytes or numbers of 64 bits.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

from raft.compat.names import CURRENT, FORMER
from raft.encoding.values import dump_value, load_value
from raft.errors import FSMError

_VALUE, _RETURNED, _RAISED = range(3)
_NOTES = "__notes__"  # where an exception has those of `add_note`


@dataclass(frozen=True, slots=True)
class Raised:
    """An exception as the answer to a command."""

    error: BaseException


def pack_answer(answer: Any) -> bytes:
    """Encode what `FSM.apply` returned, or a `Raised`; `ValueError` if it is not plain data."""
    if isinstance(answer, Raised):
        return _pack_error(_RAISED, answer.error)
    if isinstance(answer, BaseException):
        return _pack_error(_RETURNED, answer)
    return dump_value([_VALUE, answer])


def unpack_answer(data: bytes) -> Any:
    """Return what was given to `pack_answer`.

    An exception keeps its class if this process has imported that. Otherwise it becomes an
    `FSMError` that names it.
    """
    kind, *rest = load_value(data)
    if kind == _VALUE:
        return rest[0]
    error = rebuild_error(*rest)
    return Raised(error) if kind == _RAISED else error


def _pack_error(kind: int, error: BaseException) -> bytes:
    cls = type(error)
    names = [kind, FORMER.get(cls.__module__, cls.__module__), cls.__qualname__, str(error)]
    try:
        return dump_value([*names, list(error.args), vars(error)])
    except ValueError:
        return dump_value(
            [*names, None, {_NOTES: [str(note) for note in getattr(error, _NOTES, [])]}]
        )


def rebuild_error(
    module: str, name: str, text: str, args: list[Any] | None, fields: dict[str, Any] | None
) -> Exception:
    """Return an error of a class that this process has imported, or else an `FSMError`."""
    cls: Any = sys.modules.get(CURRENT.get(module, module))
    for part in name.split("."):  # not by `getattr`: that may import a part of a package
        cls = getattr(cls, "__dict__", {}).get(part)
    if args is not None and isinstance(cls, type) and issubclass(cls, Exception):
        # The bytes may come from a stranger's backup. So only constructors of Python itself run:
        # those of packages may do more than keep their arguments.
        builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
        try:
            error: Exception = builtin.__new__(cls, *args)
            # mypy fears the constructor of a subclass. This is the one of the built-in class.
            builtin.__init__(error, *args)  # type: ignore[misc]
            vars(error).update(fields or {})
            return error
        except Exception:  # noqa: BLE001 - the built-in class wants other arguments
            pass
    unknown = FSMError(f"{name}: {text}" if text else name)
    for note in (fields or {}).get(_NOTES, ()):
        unknown.add_note(note)
    return unknown
