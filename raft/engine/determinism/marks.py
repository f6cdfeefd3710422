"""Reduces a result to a *mark* of 64 bits, by which it is compared with other results.

A mark ignores what correct programs vary: the order of a set or a dict, and the class and text of
an exception. So `"ab"` equals `"ba"`, and the values under a dict's additional keys do not count.
A result with many items is compared only if `ExactlyOnce` has encoded it for a `call`.

From the lowest bit, it has 32 bits for the value, `HAS_VALUE`, the number of fields, and a Bloom
filter of their names and boolean values. Servers store and exchange marks, so a mark must never
change.
"""

import hashlib
from typing import Any
from zlib import adler32, crc32

from raft.encoding.guard import UnreadableError
from raft.encoding.results import IMMUTABLE_TYPES, Raised, dump_result, is_value

RAISED = 1
OPAQUE = 2  # the command has returned, but its result is not compared
NOT_APPLIED = 3  # `ExactlyOnce` has answered, as it does for a retry
STATES_DIFFER = 4  # marks no result, but a check that has found different states after an edit
VALUE_MASK, HAS_VALUE = (1 << 32) - 1, 1 << 32
NONE = HAS_VALUE | crc32(b"None")

_COUNT_SHIFT, _MAX_COUNT, _NAMES_SHIFT, _NAME_BITS = 33, 255, 41, 23
_MAX_FIELDS = 32  # a larger dict is a table, and not a record
# A result that nothing else encodes is compared only up to this many items. A text is compared by
# its length beyond this many bytes.
_MAX_ITEMS, _MAX_TEXT_BYTES = 256, 1 << 16
_SCALAR_MODULES = ("datetime", "decimal", "uuid")
# A cache for `_hash_names`. It takes only short keys, because it keeps them in memory.
_known_names: dict[tuple[object, ...], int] = {}
_MAX_KNOWN_RECORDS, _MAX_KNOWN_NAME_LENGTH = 256, 100
_A, _B, _C = (
    bytes(sorted(range(256), key=lambda byte: hashlib.sha256(bytes([table, byte])).digest()))
    for table in range(3)
)


def mark_of(result: Any, encoded: bytes = b"") -> int:
    """Return the mark of a result. Pass the bytes of `dump_result` if every server has them."""
    kind = type(result)
    if kind is int:
        return int(result & VALUE_MASK | HAS_VALUE)
    if result is None:
        return NONE
    if kind is str or kind is bytes:
        if len(result) > _MAX_TEXT_BYTES:
            return mark_of(len(result))
        return hash_unordered(result if kind is bytes else result.encode(errors="replace"))
    if kind in IMMUTABLE_TYPES:
        return HAS_VALUE | crc32(repr(result).encode())
    try:
        if isinstance(result, (Raised, BaseException)):
            return RAISED
        if not is_value(encoded):  # stored marks ignore the bytes of a text with a surrogate
            encoded = b""
        if not encoded and not _is_small(result):
            return OPAQUE
        count, names = _fields(result, 3)
        shape = min(count, _MAX_COUNT) << _COUNT_SHIFT | names << _NAMES_SHIFT
        try:
            return hash_unordered(encoded or dump_result(result)) | shape
        except UnreadableError:  # a stored mark may hash its bytes, so no other hash would match
            return OPAQUE
        except ValueError:  # such as `datetime.now()`, which has no time zone
            return hash_unordered(repr(result).encode()) | shape
    except Exception:  # noqa: BLE001 - not plain data, or a subclass with the user's code
        return OPAQUE


def with_count(mark: int, count: int) -> int:
    """Return a mark whose value also depends on `count`."""
    return mark ^ (count * 0x9E3779B1 & VALUE_MASK) if mark & HAS_VALUE else mark


def differ(one: int, other: int) -> bool:
    """Return True if two marks are of different results, and neither has merely more fields."""
    if not one & other & HAS_VALUE:
        return (one == RAISED) != (other == RAISED)
    return bool((one ^ other) & VALUE_MASK) and not (_extends(one, other) or _extends(other, one))


def _extends(mark: int, shorter: int) -> bool:
    has_more = 0 < shorter >> _COUNT_SHIFT & _MAX_COUNT < mark >> _COUNT_SHIFT & _MAX_COUNT
    return has_more and not (shorter & ~mark) >> _NAMES_SHIFT


def hash_unordered(data: bytes) -> int:
    """Hash bytes regardless of their order. The lower half of Adler-32 is their sum."""
    total = adler32(data.translate(_A)) & 0xFFFF
    total += (adler32(data.translate(_B)) & 0xFFFF) << 11
    total += (adler32(data.translate(_C)) & 0xFFFF) << 22
    return total & VALUE_MASK | HAS_VALUE


def _fields(value: Any, depth: int) -> tuple[int, int]:
    """Count and hash the fields of the records in `value`. One row stands for its whole table."""
    if not isinstance(value, (dict, list, tuple)):
        return 0, 0
    count = names = 0
    items: Any = value.values() if isinstance(value, dict) else value
    if isinstance(value, list) or len(value) > _MAX_FIELDS:
        items = [next(iter(items), None)]
    else:
        count, names = len(value), _hash_names(*value) if isinstance(value, dict) else 0
        if bool in map(type, items):  # a success is not a refusal with more fields
            pairs = value.items() if isinstance(value, dict) else enumerate(value)
            names |= _hash_names(*[f"{key}={each}" for key, each in pairs if type(each) is bool])
    if depth and not IMMUTABLE_TYPES.issuperset(map(type, items)):
        for item in items:
            more, further_names = _fields(item, depth - 1)
            count, names = count + more, names | further_names
    return count, names


def _hash_names(*keys: object) -> int:
    if (names := _known_names.get(keys)) is not None:
        return names
    names = sum({1 << crc32(key.encode()) % _NAME_BITS for key in keys if type(key) is str})
    if all(type(key) is str and len(key) <= _MAX_KNOWN_NAME_LENGTH for key in keys):
        if len(_known_names) >= _MAX_KNOWN_RECORDS:
            _known_names.clear()
        _known_names[keys] = names
    return names


def _is_small(result: Any) -> bool:
    """Return True for plain data that is cheap to encode. A result may be the whole state."""
    pending, room = [result], _MAX_ITEMS
    while pending and room >= 0:
        value = pending.pop()
        if isinstance(value, (str, bytes)):
            room -= len(value) * _MAX_ITEMS // _MAX_TEXT_BYTES
        elif isinstance(value, (dict, list, tuple, set, frozenset)):
            if (room := room - len(value)) >= 0:
                pending += value.values() if isinstance(value, dict) else value
        elif type(value) not in IMMUTABLE_TYPES and type(value).__module__ not in _SCALAR_MODULES:
            return False
    return room >= 0
