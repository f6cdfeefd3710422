"""Client-side validation of keys, values and durations for the shared primitives.

These checks ensure that every process can decode whatever reaches the log. They cannot run in the
state machine: a stored log may have commands that fail them, and must replay with the same
outcomes.
"""

import hashlib
import reprlib
from datetime import timedelta
from decimal import Decimal
from typing import Any

from raft.encoding.values import KeyTypeError, dump_request, load_value
from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.shared.client.conversions import (
    check_unambiguous,
    find_conversion,
    find_custom_containers,
    warn_of_conversion,
)
from raft.types import check_name, sanitize_for_log

Value = Any
"""Plain data: None, numbers, strings, bytes, lists, dicts, dates. See `raft.encoding.results`."""

_log = get_logger(__name__)

_MAX_DURATION = 100 * 365 * 86400.0  # upper limit for any TTL or delay: 100 years, in seconds
_MAX_KEY_BYTES = 16 * 1024  # maximum size of a key, in UTF-8 bytes
# Characters of an invalid key that are kept as a readable prefix before its hash.
_HASHED_KEY_PREFIX_LENGTH = 200
_MAX_AMOUNT_BITS = 128_000  # keeps sums below the 16 KiB limit that `load_value` has for a number
_MAX_AMOUNT_DIGITS = 38_532  # of the largest such amount
_AMOUNT_TOO_LARGE = f"the amount is too large: the limit is {_MAX_AMOUNT_BITS:,} bits"
_REPR = reprlib.Repr(maxlevel=3, maxstring=100, maxlong=100, maxother=100)


def brief_repr(value: object) -> str:
    """Return the start of a value for an error. `repr` needs quadratic time for a deep one."""
    return _REPR.repr(value)[:100]


def make_namespace(kind: str, name: str) -> str:
    """Return the namespace of a named primitive, such as "lock/export".

    Raise `ValueError` if the name is invalid.
    """
    check_name(f"the name of a {kind}", name, is_text=True)
    check_unambiguous(name)
    return f"{kind}/{name}"


def check_key(key: object) -> None:
    """Raise `TypeError` or `ValueError` unless `key` is a UTF-8 string within the size limit."""
    if not isinstance(key, str):
        raise TypeError(f"a key must be a string, not {type(key).__name__}: {brief_repr(key)}")
    try:
        size = len(key.encode())
    except UnicodeEncodeError as error:
        raise ValueError(f"a key must be encodable as UTF-8: {error}") from None
    if size > _MAX_KEY_BYTES:
        raise ValueError(
            f"a key must be at most {_MAX_KEY_BYTES:,} bytes, not {size:,}: {key:.50}..."
        )


def sanitize_key(key: str) -> str:
    """Return `key` if it is valid, and otherwise a prefix of it followed by its SHA-256 hash.

    Use this for keys built from untrusted input, where an invalid key should not cause an error.
    """
    try:
        check_key(key)
    except ValueError:
        digest = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
        return f"{key[:_HASHED_KEY_PREFIX_LENGTH]!a} {digest}"
    return key


def survives_encoding(value: object) -> bool:
    """Return True for the common immutable values that certainly decode to themselves."""
    return value is None or type(value) in (str, bool) or (type(value) is int and not value >> 63)


def pack(value: Value, *, warn: bool = True) -> bytes:
    """Encode a value for the log. Raise `ValueError` if it could not be decoded again.

    Raise `CommandTooLargeError`, which is one too, if no command could hold it.
    If `warn` is true, warn of a mapping that will read differently, such as a web form.
    """
    is_simple = survives_encoding(value)
    containers = [] if is_simple else find_custom_containers(value)
    try:
        data = dump_request(value)
        if not is_simple:
            load_value(data)
    except ValueError as error:
        if "timezone" in str(error):  # cbor2 has no class or code for this
            raise ValueError(
                "cannot store a naive datetime, which is ambiguous across hosts: add a time zone,"
                " as in datetime.now(UTC)"
            ) from None
        raise
    except RaftError as error:
        reason = f"cannot store this {type(value).__name__}, because it could not be read back"
        rule = "Dict keys and set members must be strings, bytes, floats or 64-bit integers"
        has_bad_key = isinstance(error.__cause__, KeyTypeError)
        hints = rule if has_bad_key else "", find_conversion(containers)
        raise ValueError(". ".join([f"{reason}: {error}", *filter(None, hints)])) from None
    if containers and warn and (advice := find_conversion(containers)):
        warn_of_conversion(advice)
    return data


def unpack(key: str, data: bytes) -> Value:
    """Decode a stored value, or log a warning and return None if it cannot be decoded.

    Legacy data (docs/formats.md) may have such values.
    """
    try:
        return load_value(data)
    except RaftError as error:
        _log.warning("failed to decode stored value key=%s cause=%s", sanitize_for_log(key), error)
        return None


def check_amount(amount: Any) -> int:
    """Convert a whole number such as 2 or 2.0 to an int. Raise `TypeError` for anything else."""
    # A short decimal such as 1e999999 would take a long time to convert.
    if isinstance(amount, Decimal) and amount and amount.adjusted() > _MAX_AMOUNT_DIGITS:
        raise ValueError(_AMOUNT_TOO_LARGE)
    try:
        whole = int(amount)
    except TypeError, ValueError, OverflowError:  # not a number, NaN or infinity
        whole = None
    if whole is None or whole != amount:
        raise TypeError(f"the amount must be a whole number, not {brief_repr(amount)}")
    if whole.bit_length() > _MAX_AMOUNT_BITS:
        raise ValueError(_AMOUNT_TOO_LARGE)
    return whole


def check_seconds(what: str, seconds: Any) -> float:
    """Return a duration as a float. Raise `InvalidConfigError` unless it is in (0, 100 years]."""
    if type(seconds) not in (int, float) or not 0.0 < seconds <= _MAX_DURATION:
        raise InvalidConfigError(
            f"{what} must be a number of seconds above 0, up to 100 years,"
            f" not {brief_repr(seconds)}"
        )
    return float(seconds)


def check_ttl(ttl: float | None) -> float | None:
    """Validate a TTL in seconds and return it. None means no expiry."""
    return None if ttl is None else check_seconds("ttl", ttl)


def check_delay(what: str, seconds: Any) -> float:
    """Validate a delay, given as seconds or a `timedelta`, and return it in seconds. 0 is valid."""
    number = seconds.total_seconds() if isinstance(seconds, timedelta) else seconds
    is_number = isinstance(number, (int, float)) and not isinstance(number, bool)
    if not is_number or not 0.0 <= number <= _MAX_DURATION:
        raise InvalidConfigError(
            f"{what} must be a number of seconds from 0 to 100 years, not {brief_repr(seconds)}"
        )
    return float(number)


def check_count(what: str, count: Any, minimum: int = -(10**9)) -> int:
    """Return `count`. Raise `InvalidConfigError` unless it is an int, `minimum` to 10**9."""
    if type(count) is not int or not minimum <= count <= 10**9:
        raise InvalidConfigError(
            f"{what} must be a whole number from {minimum:,} to a billion, not {brief_repr(count)}"
        )
    return count


def nanoseconds(seconds: float) -> int:
    """Convert seconds to integer nanoseconds, the unit used in durable-function commands."""
    return round(seconds * 1e9)
