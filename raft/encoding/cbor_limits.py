"""Restrictions on CBOR from peers: no tags, and nothing that is expensive to decode."""

from typing import Any

import cbor2

from raft.errors import ProtocolError

# Every module that uses cbor2 imports this one first.
try:
    cbor2.loads(b"\xf6", strict_hashable_types=True)
except TypeError:
    raise ImportError(
        "raft requires cbor2 6.4 or later; with the installed version, valid records would appear"
        " corrupt. Run: pip install --upgrade cbor2"
    ) from None


def reject_tag(_value: Any, _immutable: bool) -> Any:
    """Raise `ValueError`. Installed as the cbor2 decoder for tags that are not allowed."""
    raise ValueError("this CBOR tag is not allowed")


# Every tag that cbor2 decodes by default. They are unsafe for untrusted input: a decimal with a few
# hundred kilobytes of digits holds the GIL for minutes, and a huge integer cannot even be formatted
# in an error message.
REJECTED_TAGS = dict.fromkeys(
    (
        *(0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100),
        *(256, 258, 260, 261, 1004, 43000, 55799),
    ),
    reject_tag,
)


def check_items(data: bytes, max_items: int) -> None:
    """Raise `ProtocolError` if `data` has more than `max_items` items or would be slow to decode.

    Decoding holds the GIL, so it stalls every thread. Expensive inputs include many empty arrays,
    which take a hundred times their encoded size in memory; maps whose keys all have the same hash;
    and long text strings, which are validated character by character. This library never writes
    maps, long text strings or indefinite-length items, so they are rejected.
    """
    offset, end = 0, len(data)
    if end <= max_items:
        return  # every item takes at least one byte, and so little data decodes in milliseconds
    for _ in range(max_items):
        offset += _ITEM_SIZES[data[offset]] or _item_size_at(data, offset)
        if offset >= end:
            return
    raise ProtocolError(f"payload contains more than {max_items} items")


_BYTES, _TEXT, _MAP = 2, 3, 5  # CBOR major types
_INDEFINITE_LENGTH = 31  # CBOR additional information that marks an indefinite-length item
_MAX_TEXT_BYTES = 16 * 1024  # maximum bytes in a text string; rejection reasons are the longest


def _item_size_at(data: bytes, at: int) -> int:
    """Return the encoded size of the item at offset `at`, excluding any nested items."""
    kind, info = data[at] >> 5, data[at] & 0x1F
    length, value = 1, info
    if 24 <= info < 28:
        width = 1 << (info - 24)
        value = int.from_bytes(data[at + 1 : at + 1 + width], "big")
        length += width
    if kind == _MAP or info == _INDEFINITE_LENGTH or (kind == _TEXT and value > _MAX_TEXT_BYTES):
        raise ProtocolError(
            "payload contains a map, an over-long string or an item of indefinite length"
        )
    return length + value if kind in (_BYTES, _TEXT) else length


def _item_size_from_initial_byte(head: int) -> int:
    """Return the size of an item from its initial byte alone, or 0 if `_item_size_at` is needed."""
    kind, info = head >> 5, head & 0x1F
    is_refused = kind == _MAP or info == _INDEFINITE_LENGTH
    has_length_behind = kind in (_BYTES, _TEXT) and 24 <= info < 28
    return 0 if is_refused or has_length_behind else _item_size_at(bytes([head]), 0)


# Item sizes by initial byte. This is a fast path for integers, the most common items.
_ITEM_SIZES = [_item_size_from_initial_byte(head) for head in range(256)]
