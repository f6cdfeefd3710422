"""Data of the application as CBOR: answers of state machines, and what clients ask.

`raft.codec` is for what this library itself writes, and allows much less.
"""

from __future__ import annotations

import hashlib
from typing import Any

import cbor2

from raft.encoding.cbor_limits import refuse_tag
from raft.errors import ProtocolError


def dump_value(value: object) -> bytes:
    """Encode data of the application; `ValueError` for objects that are not plain data."""
    try:
        return cbor2.dumps(value)
    except (cbor2.CBORError, ValueError, TypeError, ArithmeticError, RecursionError) as error:
        raise ValueError(f"{type(value).__name__} is not plain data: {error}") from error


def digest_value(value: object) -> bytes:
    """Return eight bytes that are equal for equal plain data, whatever the order of its dicts."""
    return hashlib.blake2b(cbor2.dumps(value, canonical=True), digest_size=8).digest()


def load_value(data: bytes) -> Any:
    """Decode data of the application, dates and the like included; else a `ProtocolError`.

    Keys of maps, and members of sets, must be strings, bytes or numbers of 64 bits: thousands of
    others can be made that have one hash, and to put them into a dict takes minutes.
    """
    try:
        return cbor2.loads(data, semantic_decoders=_VALUE_TAGS, strict_hashable_types=True)
    except Exception:  # noqa: BLE001 - it may have numbers as keys, which takes longer to find out
        try:
            _check_keys(data)
            return cbor2.loads(data, semantic_decoders=_VALUE_TAGS)
        except Exception as error:
            raise ProtocolError(f"value is not CBOR: {error}") from error


def _check_keys(data: bytes) -> None:
    """Raise `ValueError` for a key that is an array, a map or a tag."""
    at, is_set = 0, False
    # Of each container that is open: how many items are to come, and which of them are keys: all of
    # a set (1), every second one of a map (2), or none (0).
    containers = [(1, 0)]
    while at < len(data):
        if len(containers) > _DEEPEST:
            raise ValueError("it is nested too deeply")
        while not containers[-1][0]:
            containers.pop()
        left, step = containers.pop()
        kind, value, at = _head(data, at)
        if step and left % step == 0 and kind in (_ARRAY, _MAP, _TAG):
            raise ValueError("a key is not a string, bytes or a number")
        containers.append((left - (kind != _TAG), step))  # a tag and what follows are one item
        if kind in (_BYTES, _TEXT):
            at += value
        elif kind == _ARRAY:
            containers.append((value, int(is_set)))
        elif kind == _MAP:
            containers.append((2 * value, 2))
        is_set = kind == _TAG and value == _SET_TAG


def _head(data: bytes, at: int) -> tuple[int, int, int]:
    """Return the kind of the item at a position, its number or length, and where that ends."""
    kind, info = data[at] >> 5, data[at] & 0x1F
    at += 1
    if info < 24:
        return kind, info, at
    if info == _PIECEMEAL:
        raise ValueError("something comes in pieces")
    width = 1 << (info - 24)  # the number, or the length, follows in 1, 2, 4 or 8 bytes
    return kind, int.from_bytes(data[at : at + width], "big"), at + width


def _load_number(digits: bytes, _immutable: bool) -> int:
    """Decode a large number, unless turning it into a decimal would hold the interpreter."""
    if len(digits) > _MOST_DIGITS:
        raise ValueError(f"a number of more than {_MOST_DIGITS} bytes")
    return int.from_bytes(digits, "big")


_MOST_DIGITS = 16 * 1024  # bytes: 20 ms
# What `dump_value` writes keeps its meaning. References and the like do not: they could unfold.
_VALUE_TAGS = {
    **dict.fromkeys((5, 25, 28, 29, 35, 36, 256), refuse_tag),
    2: _load_number,
    3: lambda digits, immutable: -1 - _load_number(digits, immutable),
}

_DEEPEST = 1000  # more than cbor2 reads: no use in looking at the rest

_BYTES, _TEXT, _ARRAY, _MAP, _TAG = 2, 3, 4, 5, 6  # kinds of items
_SET_TAG = 258
_PIECEMEAL = 31  # in place of a length: the pieces follow
