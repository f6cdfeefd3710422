"""Gives a `datetime` the text form of SQLite's own UTC times, so that the two can be compared.

The adapters of `sqlite3` would apply to the whole process, and sqlite-utils bypasses them.
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

# For each date function: the positions of its time values, and the SQLite version that added it.
DATE_FUNCTIONS = {
    "date": ((0,), (3,)),
    "datetime": ((0,), (3,)),
    "julianday": ((0,), (3,)),
    "strftime": ((1,), (3,)),
    "time": ((0,), (3,)),
    "timediff": ((0, 1), (3, 43)),
    "unixepoch": ((0,), (3, 38)),
}
PLAIN_TYPES = frozenset({type(None), bool, int, float, str, bytes})
_SEQUENCE_TYPES = (list, tuple)


def adapt_value(value: object) -> object:
    """Return a `datetime` as `YYYY-MM-DD HH:MM:SS[.ffffff]` in UTC. Refuse a `Decimal`."""
    # Django registers an adapter for it, so the outcome would depend on a server's imports.
    if isinstance(value, Decimal):
        raise TypeError(
            "cannot store a Decimal, because it would become a float and could lose digits. Store"
            " str(value) in a TEXT column, or an integer such as a number of cents"
        )
    if not isinstance(value, datetime):
        return value
    in_utc = value if value.utcoffset() is None else value.astimezone(UTC)
    return in_utc.replace(tzinfo=None).isoformat(" ")


def adapt_row(row: Any) -> Any:
    """Apply `adapt_value` to a record or to the parameters of a statement, without changing it."""
    if type(row) in _SEQUENCE_TYPES and PLAIN_TYPES.issuperset(map(type, row)):
        return row  # the common case, which every statement pays for
    is_mapping = isinstance(row, Mapping)
    if not (is_mapping or isinstance(row, Sequence)):
        return row  # the caller reports the wrong type
    values = row.values() if is_mapping else row
    if not any(isinstance(value, (datetime, Decimal)) for value in values):
        return row
    adapted = map(adapt_value, values)
    return dict(zip(row, adapted, strict=True)) if is_mapping else list(adapted)
