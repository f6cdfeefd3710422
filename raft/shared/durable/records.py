"""The format of a step's record: its result or error, and a mark that says more about the call.

A mark is a dict of plain data. It is the third element of an encoded result, or an extra attribute
of an encoded error. Workers of 0.1.0 ignore it in both places.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from raft.encoding.results import MARK_ATTRIBUTE
from raft.encoding.values import dump_value, load_value
from raft.logs import get_logger
from raft.shared.durable.describing import Describer, TooLargeError, is_unrecorded
from raft.shared.durable.rebuilding import Rebuilder, VerdictHook
from raft.shared.durable.results import pack_error, unpack_result
from raft.shared.durable.sorted_sets import with_sorted_sets

_log = get_logger(__name__)

# The first byte of a record is a CBOR array header, and so gives the number of its elements.
_UNMARKED_RESULT, _MARKED_RESULT = b"\x82", b"\x83"
_CANCEL_STEP = "cancel requested"  # the server appends this record, without a mark

_ERROR_ADVICE = (
    "It belongs to the error of a step. Catch that error inside the step, and return or raise what"
    " the function needs as plain data"
)


def add_mark(packed: bytes, mark: dict[str, Any]) -> bytes:
    """Return an encoded result or error whose mark also has the entries of `mark`."""
    if packed.startswith(_UNMARKED_RESULT):
        return _MARKED_RESULT + packed[1:] + dump_value(mark)
    *head, last = load_value(packed)
    mark = read_mark(packed) | mark
    if packed.startswith(_MARKED_RESULT):
        return dump_value([*head, mark])
    return dump_value([*head, {**last, MARK_ATTRIBUTE: mark}])


def read_mark(packed: bytes) -> dict[str, Any]:
    """Return the mark of an encoded result or error, or an empty dict if it has none."""
    if not packed or packed.startswith(_UNMARKED_RESULT):
        return {}
    last = load_value(packed)[-1]
    mark = last if packed.startswith(_MARKED_RESULT) else last.get(MARK_ATTRIBUTE)
    # A worker of 0.1.0 that encodes a replayed error again may have turned the mark into text.
    return mark if isinstance(mark, dict) else {}


def began_without_marks(steps: Iterable[Sequence[Any]]) -> bool:
    """Return True if a worker of 0.1.0 recorded the first result in `RunRecord.steps`."""
    first = next((packed for name, _, packed in steps if packed and name != _CANCEL_STEP), None)
    return first is not None and not read_mark(first)


def pack_step_error(error: Exception) -> bytes:
    """Encode a step's error for `unpack_record`, with all that a handler can read of it."""
    packed, describer = pack_error(error), Describer()
    with suppress(TooLargeError, ValueError):
        if not is_unrecorded(description := describer.describe(error)):
            return add_mark(packed, {"error": describer.pack(description)})
    _log.warning(
        "error is too large to record exactly, so a replay gets only its class and text class=%s",
        type(error).__qualname__,
    )
    return packed


def unpack_record(
    packed: bytes, *, sort_sets: bool = True, on_verdict: VerdictHook | None = None
) -> Any:
    """Return the recorded result of a step, or raise its recorded error.

    If the function later uses a part of the error that could not be recorded, that use calls
    `on_verdict` and raises `StepError`.
    """
    if packed.startswith((_UNMARKED_RESULT, _MARKED_RESULT)):
        value = unpack_result(packed)
        return with_sorted_sets(value, packed) if sort_sets else value
    if (error := _rebuild_error(packed, on_verdict)) is not None:
        raise error
    return unpack_result(packed)


def _rebuild_error(packed: bytes, on_verdict: VerdictHook | None) -> Exception | None:
    """Return the error that a record's mark describes, or None if it describes none."""
    if (description := read_mark(packed).get("error")) is None:
        return None
    try:
        rebuilder = Rebuilder(description, _ERROR_ADVICE)
        error = rebuilder.rebuild(rebuilder.descriptions)
    except Exception as cause:  # noqa: BLE001 - new code may have changed a class in any way
        _log.warning("failed to rebuild error, so a replay gets its class and text cause=%r", cause)
        return None
    rebuilder.on_verdict = on_verdict
    return error if isinstance(error, Exception) else None
