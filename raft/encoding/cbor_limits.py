"""What CBOR from a peer may not contain: tags, and whatever takes long to decode."""

from __future__ import annotations

from typing import Any

from raft.errors import ProtocolError


def refuse_tag(_value: Any, _immutable: bool) -> Any:
    """Stand in for the meaning of a tag that nobody here writes."""
    raise ValueError("tags are not used here")


# All that cbor2 gives a meaning: a few hundred kilobytes of digits tagged as a decimal would hold
# the interpreter for minutes, and a number beyond 64 bits cannot even be shown in a message.
REFUSED_TAGS = dict.fromkeys(
    (
        *(0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100),
        *(256, 258, 260, 261, 1004, 43000, 55799),
    ),
    refuse_tag,
)


def check_items(data: bytes, most: int) -> None:
    """Raise `ProtocolError` if CBOR is such that decoding it would hold up all threads.

    Decoding holds the interpreter's lock. A million empty arrays of one byte each take a hundred
    times their size. The keys of a map may all have the same hash. The decoder checks each letter
    of a long string. This library writes no maps, no long strings, and no strings in pieces.
    """
    at, end = 0, len(data)
    if end <= most:
        return  # each item takes a byte, and what is this short takes milliseconds at most
    for _ in range(most):
        at += _LENGTHS[data[at]] or _length_at(data, at)
        if at >= end:
            return
    raise ProtocolError(f"payload contains more than {most} items")


_BYTES, _TEXT, _MAP = 2, 3, 5  # kinds of items
_PIECEMEAL = 31  # in place of a length: the pieces follow
_LONGEST_TEXT = 16 * 1024  # bytes; a reason is the longest


def _length_at(data: bytes, at: int) -> int:
    """Return how many bytes an item has, without those that it contains."""
    kind, info = data[at] >> 5, data[at] & 0x1F
    length, value = 1, info
    if 24 <= info < 28:
        width = 1 << (info - 24)
        value = int.from_bytes(data[at + 1 : at + 1 + width], "big")
        length += width
    if kind == _MAP or info == _PIECEMEAL or (kind == _TEXT and value > _LONGEST_TEXT):
        raise ProtocolError(
            "payload contains a map, an over-long string or an item of indefinite length"
        )
    return length + value if kind in (_BYTES, _TEXT) else length


def _length_by_head(head: int) -> int:
    """Return what `_length_at` does for all items that begin like this, else 0."""
    kind, info = head >> 5, head & 0x1F
    is_refused = kind == _MAP or info == _PIECEMEAL
    has_length_behind = kind in (_BYTES, _TEXT) and 24 <= info < 28
    return 0 if is_refused or has_length_behind else _length_at(bytes([head]), 0)


_LENGTHS = [_length_by_head(head) for head in range(256)]  # most items are numbers
