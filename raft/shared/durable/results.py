"""What runs and steps return or raise, as the log keeps it."""

from __future__ import annotations

import traceback
from contextlib import suppress
from typing import Any

from raft.encoding.results import Raised, pack_answer, rebuild_error, unpack_answer
from raft.errors import RaftError
from raft.shared.client.validation import Value, pack

MOST_BYTES = 64 * 1024  # of arguments, a result or an answer
_MOST_OF_ERROR = 2000  # bytes of each argument and attribute of an error
_LONGEST_TRACEBACK = 4000  # characters


class StepError(RaftError):
    """A durable function is written in a way that cannot work. Its run fails without a retry."""


class RunFailedError(RaftError):
    """A run has failed for good, or was cancelled. Its last error is the cause."""


class RunNotFoundError(RaftError, LookupError):
    """There is no such run. It was never started, or it ended too long ago."""


def pack_data(what: str, value: Value) -> bytes:
    """Return a value as it is sent; `ValueError` if it is not plain data, or too large."""
    try:
        data = pack(value)
    except ValueError as error:
        raise ValueError(
            f"{what} cannot be recorded: {error}. Use numbers, strings, lists and dicts, such as"
            " the id of an object in place of the object"
        ) from None
    if len(data) > MOST_BYTES:
        raise ValueError(
            f"{what} cannot be recorded: that is {len(data):,} bytes, and the limit is"
            f" {MOST_BYTES:,}. Keep it in a file or your database, and use its name"
        )
    return data


def pack_result(what: str, value: Value) -> bytes:
    """Return what was returned, for `open_result`; raises as `pack_data` does."""
    pack_data(what, value)
    return pack_answer(value)


def pack_error(error: BaseException) -> bytes:
    """Return what was raised, for `open_result`.

    An `except` that has caught it must catch it at each replay. So it keeps its class, and what is
    not plain data in it becomes text. If the class cannot be found by its name, a base class does.
    """
    arguments = [_plain_or_text(each) for each in error.args[:10]]
    fields = {name: _plain_or_text(each) for name, each in list(vars(error).items())[:20]}
    for kind in type(error).__mro__:
        twin = rebuild_error(kind.__module__, kind.__qualname__, "", arguments, fields)
        with suppress(Exception):  # its `__str__` needs what has become text
            if type(twin) is kind:
                return pack_answer(Raised(twin))
    return pack_answer(Raised(RaftError(_text(error))))


def _plain_or_text(value: object) -> Any:
    with suppress(ValueError):
        if len(pack(value)) <= _MOST_OF_ERROR:
            return value
    return _text(value)


def _text(value: object) -> str:
    try:
        text = value if isinstance(value, str) else repr(value)
    except Exception:  # noqa: BLE001 - user code
        text = type(value).__name__
    return text.encode(errors="backslashreplace")[:_MOST_OF_ERROR].decode(errors="ignore")


def describe_failure(error: BaseException) -> str:
    """Return class and message of an error in one line, and then the end of its traceback."""
    lines = traceback.format_exception(error)
    summary = traceback.format_exception_only(error)[0].strip().partition("\n")[0]
    text = f"{summary[:_MOST_OF_ERROR]}\n{''.join(lines)[-_LONGEST_TRACEBACK:]}"
    return text.encode(errors="backslashreplace").decode()


def open_result(packed: bytes) -> Any:
    """Return what was returned, or raise what was raised."""
    found = unpack_answer(packed)
    if isinstance(found, Raised):
        raise found.error
    return found
