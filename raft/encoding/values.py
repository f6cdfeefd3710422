"""CBOR encoding of application data, such as state machine results and client requests.

The library's own messages and records use `raft.codec`, which accepts far fewer types.
"""

import hashlib
import io
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from functools import partial
from operator import length_hint
from typing import Any

import cbor2

from raft.encoding.cbor_limits import reject_tag
from raft.encoding.guard import LEAF_TYPES, UNLIMITED, OversizedError, UnreadableError, check_limits
from raft.errors import CommandTooLargeError, ProtocolError
from raft.types import MAX_COMMAND_BYTES, MAX_RESULT_BYTES, REQUEST_OVERHEAD_BYTES

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str, bytes})
_MAX_REQUEST_BYTES = MAX_COMMAND_BYTES + REQUEST_OVERHEAD_BYTES


class KeyTypeError(ValueError):
    """The cause of the error of `load_value` for a map key or set member that it refuses."""


def dump_value(value: object, max_bytes: int = UNLIMITED) -> bytes:
    """Encode an application value as CBOR. Raise `ValueError` if it is not plain data.

    Raise `OversizedError` if it needs more than `max_bytes`, before encoding if it needs far more.
    """
    try:
        if type(value) is bytes or type(value) is str:
            if len(value) > max_bytes:
                raise OversizedError(max_bytes)
        elif type(value) not in LEAF_TYPES:
            check_limits(value, _dump_with_frozen_dates, max_bytes)
        try:
            data = cbor2.dumps(value)
        except cbor2.CBOREncodeError:  # the hook is only a fallback, because passing it takes time
            data = _dump_with_frozen_dates(value)
    except OversizedError:
        raise
    except UnreadableError as error:
        raise UnreadableError(f"{type(value).__name__} is not plain data: {error}") from error
    except (cbor2.CBORError, ValueError, TypeError, ArithmeticError, RecursionError) as error:
        raise ValueError(f"{type(value).__name__} is not plain data: {error}") from error
    if len(data) > max_bytes:
        raise OversizedError(max_bytes)
    return data


def row_encoder() -> Callable[[tuple[int | float | str | bytes | None, ...]], bytes]:
    """Return a `dump_value` for one thread's rows from SQLite, which can exceed no limit."""
    return cbor2.CBOREncoder(io.BytesIO()).encode_to_bytes


def dump_request(value: object) -> bytes:
    """Encode what a caller sends to a node. Raise `CommandTooLargeError` if no node accepts it.

    A node applies its own `max_command_bytes` to whatever passes.
    """
    try:
        return dump_value(value, _MAX_REQUEST_BYTES)
    except OversizedError:
        raise _oversized_request() from None


def dump_arguments(*arguments: object) -> bytes:
    """Encode a client's request, which is a short array, like `dump_request`."""
    is_flat = _SCALAR_TYPES.issuperset(map(type, arguments))
    if is_flat and sum(map(length_hint, arguments)) <= MAX_COMMAND_BYTES:  # within every limit
        try:
            return cbor2.dumps(arguments)
        except UnicodeEncodeError:
            pass  # `dump_request` explains it
    return dump_request(arguments)


def check_request_size(size: int) -> None:
    """Raise like `dump_request`, for a request that will have at least `size` bytes."""
    if size > _MAX_REQUEST_BYTES:
        raise _oversized_request()


def pack_values[K](values: Mapping[K, Any], pack: Callable[[Any], bytes]) -> dict[K, bytes]:
    """Encode each value with `pack`. Raise like `dump_request` once they exceed one request."""
    packed, size = {}, 0
    for key, value in values.items():
        packed[key] = pack(value)
        size += len(packed[key])
        check_request_size(size)
    return packed


def _oversized_request() -> CommandTooLargeError:
    return CommandTooLargeError(
        f"the request is larger than {MAX_COMMAND_BYTES >> 20} MiB, which is the most that"
        " max_command_bytes can allow. Split the data, or store it elsewhere and send a reference"
    )


def find_unsupported_type(value: object) -> type | None:
    """Return the type of the first object in `value` that CBOR has no encoding for, or None."""
    found: list[type] = []

    def note(encoder: cbor2.CBOREncoder, item: Any) -> None:
        found.append(type(item))
        encoder.encode(None)

    with suppress(Exception):  # encoding may run the user's code
        encode = partial(cbor2.dumps, default=note)
        check_limits(value, encode, MAX_RESULT_BYTES)
        encode(value)
    return next(iter(found), None)


def digest_value(value: object) -> bytes:
    """Return an 8-byte hash of a plain value, independent of the order of dict keys."""
    check_limits(value, _dump_with_frozen_dates)
    data = cbor2.dumps(value, canonical=True, default=_encode_frozen_date)
    return hashlib.blake2b(data, digest_size=8).digest()


def dump_with_surrogates(value: object) -> bytes:
    """Encode a value whose texts may have lone surrogates, as those from JSON may."""

    def encode_text(encoder: cbor2.CBOREncoder, text: str) -> None:
        encoder.encode(cbor2.CBORTag(_WTF8_TAG, text.encode(errors="surrogatepass")))

    encode = partial(cbor2.dumps, encoders={str: encode_text}, default=_encode_frozen_date)
    check_limits(value, encode, MAX_RESULT_BYTES)
    return encode(value)


def load_with_surrogates(data: bytes) -> Any:
    """Decode the bytes of `dump_with_surrogates`, which a trusted node has written."""
    return cbor2.loads(data, semantic_decoders=_TAG_DECODERS | {_WTF8_TAG: _decode_wtf8})


def _decode_wtf8(data: bytes, _immutable: bool) -> str:
    return data.decode(errors="surrogatepass")


def _dump_with_frozen_dates(value: object) -> bytes:
    return cbor2.dumps(value, default=_encode_frozen_date)


def _encode_frozen_date(encoder: cbor2.CBOREncoder, value: Any) -> None:
    """Encode the dates that cbor2 does not recognize while freezegun is in use.

    cbor2 remembers the date classes that it sees first, which are either the real ones or
    freezegun's. It rejects the others as unknown types.
    """
    if type(value).__module__ not in ("datetime", "freezegun.api") or not isinstance(value, date):
        raise cbor2.CBOREncodeError(f"cannot encode type {type(value)}")
    if not isinstance(value, datetime):
        encoder.encode(cbor2.CBORTag(1004, value.isoformat()))
    elif value.tzinfo is None:
        raise cbor2.CBOREncodeError(f"naive datetime {value!r} has no timezone")
    else:
        encoder.encode(cbor2.CBORTag(0, value.isoformat().replace("+00:00", "Z")))


def load_value(data: bytes, *, any_keys: bool = False) -> Any:
    """Decode an application value, including tagged types such as dates.

    Raise `ProtocolError` if the data is invalid. Map keys and set members must be strings, bytes or
    64-bit numbers. With other types, an attacker could craft thousands of keys with the same hash,
    and building the dict would take minutes. Pass `any_keys` only for data from a trusted node.
    """
    try:
        return cbor2.loads(data, semantic_decoders=_TAG_DECODERS, strict_hashable_types=True)
    # Strict mode also rejects numeric keys, so retry with a slower check.
    except Exception as first_error:
        try:
            if not any_keys:
                _check_keys(data)
            value = cbor2.loads(data, semantic_decoders=_TAG_DECODERS)
        except Exception as error:
            reason = error.__cause__ or error  # cbor2's own message names only the tag
            raise ProtocolError(f"invalid value: {reason}") from error
        if not isinstance(first_error, cbor2.CBORError):
            raise  # the data is valid, so a signal handler has raised this
        return value


def _check_keys(data: bytes) -> None:
    """Raise `ValueError` if a map key or set member is an array, a map or a tagged value."""
    at, is_set = 0, False
    # A stack of the open containers, as (items remaining, key stride). The stride is 1 for a set,
    # where every item is a key; 2 for a map; and 0 for an array, which has no keys.
    containers = [(1, 0)]
    while at < len(data):
        if len(containers) > _MAX_DEPTH:
            raise ValueError("the value is nested too deeply")
        while not containers[-1][0]:
            containers.pop()
        left, step = containers.pop()
        kind, value, at = _read_item_header(data, at)
        if step and left % step == 0 and kind in (_ARRAY, _MAP, _TAG):
            raise KeyTypeError("a key is not a string, bytes or a number")
        containers.append((left - (kind != _TAG), step))  # a tag and its content count as one item
        if kind in (_BYTES, _TEXT):
            at += value
        elif kind == _ARRAY:
            containers.append((value, int(is_set)))
        elif kind == _MAP:
            containers.append((2 * value, 2))
        is_set = kind == _TAG and value == _SET_TAG


def _read_item_header(data: bytes, at: int) -> tuple[int, int, int]:
    """Parse the CBOR item header at `at`. Return its major type, argument and end offset."""
    kind, info = data[at] >> 5, data[at] & 0x1F
    at += 1
    if info < 24:
        return kind, info, at
    if info == _INDEFINITE_LENGTH:
        raise ValueError("indefinite-length items are not supported")
    width = 1 << (info - 24)  # the argument follows in 1, 2, 4 or 8 bytes
    return kind, int.from_bytes(data[at : at + width], "big"), at + width


def _decode_bignum(digits: bytes, _immutable: bool) -> int:
    """Decode a CBOR bignum, rejecting one so large that converting it would stall other threads."""
    if len(digits) > _MAX_BIGNUM_BYTES:
        raise ValueError(f"an integer is larger than {_MAX_BIGNUM_BYTES >> 10} KiB")
    return int.from_bytes(digits, "big")


_MAX_BIGNUM_BYTES = 16 * 1024  # maximum bytes in a bignum; converting one of this size takes 20 ms
# Tags that `dump_value` writes are decoded normally. Others, such as shared references, are
# rejected because a small input could expand into a huge value.
_TAG_DECODERS = {
    **dict.fromkeys((5, 25, 28, 29, 35, 36, 256), reject_tag),
    2: _decode_bignum,
    3: lambda digits, immutable: -1 - _decode_bignum(digits, immutable),
}

_MAX_DEPTH = 1000  # maximum nesting depth to scan; cbor2 rejects anything this deep anyway

_BYTES, _TEXT, _ARRAY, _MAP, _TAG = 2, 3, 4, 5, 6  # CBOR major types
_SET_TAG = 258
_WTF8_TAG = 273  # a text that may contain lone surrogates
_INDEFINITE_LENGTH = 31  # CBOR additional information that marks an indefinite-length item


# Make cbor2 look up the date classes now. It remembers them, and if its first date were decoded
# under freezegun, it would return freezegun's classes for the rest of the process.
load_value(dump_value([datetime(2000, 1, 1, tzinfo=UTC), date(2000, 1, 1)]))
