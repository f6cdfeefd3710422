"""Prepares the values that a command gives to a sqlite-utils table.

sqlite-utils stores a dict, list or tuple as JSON, and uses `repr` for any other object in it. That
text may contain a memory address or the order of a set, which differ between servers.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from raftsqlite.fsm.datetimes import PLAIN_TYPES, adapt_value


def adapt_record(record: Any) -> Any:
    """Apply `adapt_field` to the values of a record, without changing it."""
    kind = type(record)  # the exact types come first, because testing for an ABC is slow
    is_row = kind is list or kind is tuple
    is_mapping = kind is dict or (not is_row and isinstance(record, Mapping))
    if not (is_mapping or is_row or isinstance(record, Sequence)):
        return record  # the caller reports the wrong type
    values = record.values() if is_mapping else record
    if PLAIN_TYPES.issuperset(map(type, values)):
        return record
    adapted = map(adapt_field, values)
    return dict(zip(record, adapted, strict=True)) if is_mapping else list(adapted)


def adapt_field(value: object) -> object:
    """Return `value` with datetimes as text. Raise `TypeError` if it cannot be stored exactly."""
    if isinstance(value, memoryview):
        return bytes(value)  # `hash_id` would hash its repr, which is a memory address
    if not isinstance(value, (dict, list, tuple)):
        return adapt_value(value)
    has_datetime = False

    def encode(nested: object) -> object:
        nonlocal has_datetime
        if not isinstance(nested, datetime):
            raise TypeError(
                f"cannot store a value of type {type(nested).__name__} inside a dict, list or"
                " tuple, because the column holds JSON. Convert it first, for example with list(),"
                " sorted() for a set, or str()"
            )
        has_datetime = True
        return adapt_value(nested)

    text = json.dumps(value, default=encode)
    return json.loads(text) if has_datetime else value
