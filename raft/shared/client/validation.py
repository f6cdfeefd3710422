"""What is checked where it is typed. All that gets into the log can be read back by everybody.

The state machine itself refuses nothing for this: earlier releases apply the same log, and would
decide otherwise.
"""

from __future__ import annotations

import hashlib
from datetime import timedelta
from typing import Any

from raft.encoding.values import dump_value, load_value
from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.types import check_name, plain

Value = Any
"""Plain data, see `raft.encoding.results`: None, numbers, strings, bytes, lists, dicts, dates."""

_log = get_logger(__name__)

_LONGEST = 100 * 365 * 86400.0  # seconds
_LONGEST_KEY = 16 * 1024  # bytes
_KEPT = 200  # characters of a longer key, in front of its digest
_MAX_AMOUNT_BITS = 128_000  # keeps sums within the 16 KiB of a number that `load_value` reads


def part_of(kind: str, name: str) -> str:
    """Return the part for what a user calls by a name; `ValueError` for no name."""
    check_name(f"the name of a {kind}", name)
    return f"{kind}/{name}"


def check_key(key: object) -> None:
    """Raise `TypeError` or `ValueError` for what cannot be a key."""
    if not isinstance(key, str):
        raise TypeError(f"a key is a string, not {type(key).__name__}: {key!r:.100}")
    try:
        size = len(key.encode())
    except UnicodeEncodeError as error:
        raise ValueError(f"a key has a character that cannot be sent: {error}") from None
    if size > _LONGEST_KEY:
        raise ValueError(f"a key has at most {_LONGEST_KEY:,} bytes, not {size:,}: {key:.50}...")


def fit_key(key: str) -> str:
    """Return a key as it is, or the digest of one that cannot be sent; for what visitors type."""
    try:
        check_key(key)
    except ValueError:
        digest = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
        return f"{key[:_KEPT]!a} {digest}"
    return key


def pack(value: Value) -> bytes:
    """Return a value as it is sent; `ValueError` if nobody could read it."""
    try:
        data = dump_value(value)
        load_value(data)
    except ValueError as error:
        if "timezone" in str(error):
            raise ValueError(
                "a date without a time zone is another moment on each host: give it one, as in"
                " datetime.now(UTC)"
            ) from None
        raise
    except RaftError as error:
        raise ValueError(
            f"this {type(value).__name__} could not be read back: {error}. Keys of dicts are"
            " strings, bytes or numbers"
        ) from None
    return data


def unpack(key: str, data: bytes) -> Value:
    """Return a value; None for one that an early release has taken, and nobody can read."""
    try:
        return load_value(data)
    except RaftError as error:
        _log.warning("a value cannot be read key=%s cause=%s", plain(key), error)
        return None


def check_amount(amount: Any) -> int:
    """Return a whole number, such as 2 or 2.0, as an int; `TypeError` for anything else."""
    try:
        whole = int(amount)
    except (TypeError, ValueError, OverflowError):  # not a number, NaN or infinity
        whole = None
    if whole is None or whole != amount:
        raise TypeError(f"only whole numbers are counted, not {amount!r:.100}")
    if whole.bit_length() > _MAX_AMOUNT_BITS:
        raise ValueError(f"an amount of more than {_MAX_AMOUNT_BITS:,} bits is too much to count")
    return whole


def check_seconds(what: str, seconds: Any) -> float:
    """Return a time as it was given; raise if nothing could last so long, or so short."""
    if type(seconds) not in (int, float) or not 0.0 < seconds <= _LONGEST:
        raise InvalidConfigError(
            f"{what} is a number of seconds above 0, and at most a century, not {seconds!r:.100}"
        )
    return float(seconds)


def check_ttl(ttl: float | None) -> float | None:
    """Return a time to live; None is for ever."""
    return None if ttl is None else check_seconds("ttl", ttl)


def check_delay(what: str, seconds: Any) -> float:
    """Return seconds to wait, which may be none. A `timedelta` will do."""
    number = seconds.total_seconds() if isinstance(seconds, timedelta) else seconds
    if type(number) not in (int, float) or not 0.0 <= number <= _LONGEST:
        raise InvalidConfigError(
            f"{what} is a number of seconds from 0 to a century, not {seconds!r:.100}"
        )
    return float(number)


def check_count(what: str, count: Any, least: int = -(10**9)) -> int:
    """Return a whole number; raise for one below the least, or above a billion."""
    if type(count) is not int or not least <= count <= 10**9:
        raise InvalidConfigError(
            f"{what} is a whole number from {least:,} to a billion, not {count!r:.100}"
        )
    return count


def nanoseconds(seconds: float) -> int:
    """Return a time as the commands of durable functions have it."""
    return round(seconds * 1e9)
