"""The format of a step's record: its result or error, and a mark that says more about the call.

A mark is a dict of plain data. It is the third element of an encoded result, or an extra attribute
of an encoded error.

A mark may hold:

- digests of the call and of the process's hash seed, to find the call's own record (`history`);
- a fingerprint of the arguments, unless the run began without one (`fingerprints`);
- a digest of the strings in the call's other objects and its closure (`hidden_items`);
- the step's changes to its arguments, and an outline of long ones (`arguments`);
- the enums and time zones of an annotated result (`exact_results`);
- a description of the step's error (`describing`);
- the databases with uncommitted writes (`transactions`).
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, cast

from raft.encoding.results import MARK_ATTRIBUTE, decode_result
from raft.encoding.values import dump_value, load_value
from raft.logs import get_logger
from raft.shared.durable.results import MAX_PAYLOAD_BYTES, pack_error, unpack_result
from raft.shared.durable.values.describing import (
    MAX_MESSAGE_CHARS,
    Describer,
    is_unrecorded,
    safe_text,
)
from raft.shared.durable.values.rebuilding import ClassSearch, Rebuilder, VerdictHook
from raft.shared.durable.values.sorted_sets import with_sorted_sets
from raft.shared.durable.values.stand_ins import KnownFacts

_log = get_logger(__name__)

# The first byte of a record is a CBOR array header, and so gives the number of its elements.
_UNMARKED_RESULT, _MARKED_RESULT = b"\x82", b"\x83"
_CANCEL_STEP = "cancel requested"  # the server appends this record, without a mark

# A step's changes to its arguments were large, and are recorded, or were too large for that.
LARGE_MARK, DROPPED_MARK = "large change", "dropped change"
FINGERPRINT_MARK = "args"

_ERROR_ADVICE = (
    "It belongs to the error of a step. Catch that error inside the step, and return or raise what"
    " the function needs as plain data"
)


def add_mark(packed: bytes, mark: dict[str, Any]) -> bytes:
    """Return an encoded result or error whose mark also has the entries of `mark`."""
    if packed.startswith(_UNMARKED_RESULT):
        return _MARKED_RESULT + packed[1:] + dump_value(mark)
    *head, last = load_value(packed)
    mark = mark | read_mark(packed) | mark  # the new entries come first, for `History.take_plain`
    if packed.startswith(_MARKED_RESULT):
        return dump_value([*head, mark])
    return dump_value([*head, {**last, MARK_ATTRIBUTE: mark}])


def read_mark(packed: bytes) -> dict[str, Any]:
    """Return the mark of an encoded result or error, or an empty dict if it has none."""
    if not packed or packed.startswith(_UNMARKED_RESULT):
        return {}
    last = load_value(packed)[-1]
    mark = last if packed.startswith(_MARKED_RESULT) else last.get(MARK_ATTRIBUTE)
    # In an error that 0.1.0 has replayed and stored again, the mark may be text.
    return mark if isinstance(mark, dict) else {}


def marked_steps(steps: Iterable[Sequence[Any]], key: str) -> dict[str, dict[str, Any]]:
    """Return the marks in `RunRecord.steps` that have `key`, by the step's position and name."""
    return {
        f"{position} {name}": mark
        for position, (name, _, packed) in enumerate(steps, 1)
        if key.encode() in packed and key in (mark := read_mark(packed))
    }


def is_marked_result(packed: bytes) -> bool:
    """Return True for an encoded result that has a mark, and False for an error."""
    return packed.startswith(_MARKED_RESULT)


def without_mark(packed: bytes) -> bytes:
    """Return an encoded result without its mark. An encoded error is returned unchanged."""
    return dump_value(load_value(packed)[:-1]) if packed.startswith(_MARKED_RESULT) else packed


def began_without_marks(steps: Iterable[Sequence[Any]]) -> bool:
    """Return True for a legacy run, whose first result in `RunRecord.steps` has no mark."""
    first = _first_result(steps)
    return first is not None and not (is_marked_result(first) or read_mark(first))


def has_fingerprints(steps: Iterable[Sequence[Any]]) -> bool:
    """Return False if the first result in `RunRecord.steps` was recorded without a fingerprint."""
    first = _first_result(steps)
    return first is None or FINGERPRINT_MARK in read_mark(first)


def _first_result(steps: Iterable[Sequence[Any]]) -> bytes | None:
    return next((packed for name, _, packed in steps if packed and name != _CANCEL_STEP), None)


def pack_step_error(error: BaseException) -> bytes:
    """Encode a step's error for `unpack_record`, with all that a handler can read of it."""
    describer, packed_description = Describer(), b""
    with suppress(Exception):  # the error is too large, or its class is most unusual
        if not is_unrecorded(description := describer.describe(error)):
            packed_description = describer.pack(description)
    packed = add_mark(pack_error(error), {"error": packed_description})
    text = safe_text(str, error, sys.maxsize)
    if not packed_description or (
        len(text) > MAX_MESSAGE_CHARS
        and text != safe_text(str, _rebuild_error(packed, packed_description, None), sys.maxsize)
    ):
        _log.warning("error is too large to record exactly class=%s", type(error).__qualname__)
    return packed


def pack_failure(error: BaseException) -> bytes:
    """Encode the last error of a run. Only a mark can keep the class and members of a group."""
    if (
        isinstance(error, ExceptionGroup)
        and len(packed := pack_step_error(error)) <= MAX_PAYLOAD_BYTES
    ):
        return packed
    return pack_error(error)


def unpack_failure(packed: bytes) -> BaseException:
    """Return the error that `pack_failure` has encoded."""
    if (description := read_mark(packed).get("error")) is not None:
        return _rebuild_error(packed, description, None)
    return cast(BaseException, decode_result(packed).error)


def unpack_record(
    packed: bytes,
    *,
    sort_sets: bool = True,
    on_verdict: VerdictHook | None = None,
    on_search: Callable[[ClassSearch], object] | None = None,
) -> Any:
    """Return the recorded result of a step, or raise its recorded error.

    If the function later uses a part of the error that could not be recorded, that use calls
    `on_verdict` and raises `StepError`. `on_search` is called for each class that may be wrong.
    """
    if packed.startswith((_UNMARKED_RESULT, _MARKED_RESULT)):
        value = load_value(packed)[1]
    elif (description := read_mark(packed).get("error")) is not None:
        raise _rebuild_error(packed, description, on_verdict, on_search)
    else:
        value = unpack_result(packed)
    return with_sorted_sets(value, packed) if sort_sets else value


def _rebuild_error(
    packed: bytes,
    description: bytes,
    on_verdict: VerdictHook | None,
    on_search: Callable[[ClassSearch], object] | None = None,
) -> BaseException:
    try:
        rebuilder = Rebuilder(description, _ERROR_ADVICE)
        error: BaseException = rebuilder.rebuild(rebuilder.descriptions)
        if issubclass(type(error), BaseException):
            rebuilder.on_verdict = on_verdict
            if on_search is not None:
                for search in rebuilder.searches:
                    on_search(search)
            return error
    except Exception as cause:  # noqa: BLE001 - new code may have changed a class in any way
        _log.warning("failed to rebuild a step's error exactly cause=%r", cause)
    # Fall back to the error's plain fields, where any string may be the text of an object.
    plain: BaseException = decode_result(packed).error
    rebuilder = Rebuilder(Describer().pack(None), _ERROR_ADVICE)
    rebuilder.on_verdict = on_verdict
    for name, value in list(vars(plain).items()):
        if type(value) is str:
            facts = KnownFacts(value, value, None, {}, None)
            vars(plain)[name] = rebuilder.make_stand_in([], facts)
    return plain
