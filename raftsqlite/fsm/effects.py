"""Hashes all that a command or a migration can do to the database: its *effect*.

One version of SQLite turns equal databases into equal ones if it gets the same statements, the same
parameters, and the same values from the Python functions that the statements call. So other code
may apply a command whose effect it reproduces (`raft/engine/releases/effects.py`).

The log stores these hashes. If the encoding changes, change `BASIS` too.
"""

import marshal
import os
import re
import sqlite3
from functools import lru_cache
from hashlib import blake2b
from typing import Any

from raftsqlite.fsm.datetimes import PLAIN_TYPES

BASIS = "sqlite{}.{}".format(*sqlite3.sqlite_version_info)
"""Effects can be compared only between machines that agree in this."""

_HASH_BYTES = 8
_SEQUENCES = list, tuple, sqlite3.Row
_MARSHAL_VERSION = 2  # later ones also encode whether objects are shared or interned
# Reads do not count, because sqlite-utils inspects the schema whenever its caches are cold.
_READ = re.compile(
    r"\s*(select\b|pragma\s+(table_x?info|index_(list|x?info)|foreign_key_list)\b)", re.IGNORECASE
)
_CACHED_LENGTH = 1000  # characters of the longest statement whose classification is cached


class Effect:
    """The running hash of one command or migration."""

    __slots__ = ("_hash",)

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=_HASH_BYTES)

    def add(self, *values: Any) -> None:
        """Add values as SQLite would get them. One that is not understood matches nothing."""
        try:
            if not PLAIN_TYPES.issuperset(map(type, values)):
                values = tuple(map(_as_bound, values))
            self._hash.update(marshal.dumps(values, _MARSHAL_VERSION))
        except Exception:  # noqa: BLE001 - an adapter is user code, and the statement reports it
            self._match_nothing()

    def add_statement(self, sql: str, parameters: Any) -> None:
        """Add a statement, unless it only reads."""
        if type(sql) is str and (_is_short_read if len(sql) < _CACHED_LENGTH else _is_read)(sql):
            return
        if isinstance(parameters, _SEQUENCES) or type(parameters) is dict:
            self.add(*_flatten(sql, parameters))
        else:
            self._match_nothing()

    def add_plain_write(self, sql: str, parameters: Any) -> None:
        """Like `add_statement`, for a write whose parameters are known to be plain values."""
        try:
            self._hash.update(marshal.dumps(_flatten(sql, parameters), _MARSHAL_VERSION))
        except ValueError:  # a key of the dict is not plain
            self._match_nothing()

    def _match_nothing(self) -> None:
        self._hash.update(os.urandom(_HASH_BYTES))

    def digest(self) -> bytes:
        """Return the hash."""
        return self._hash.digest()


def _flatten(sql: str, parameters: Any) -> tuple[Any, ...]:
    if type(parameters) is dict:
        return "named", sql, *parameters, *parameters.values()
    return "positional", sql, *parameters


def _is_read(sql: str) -> bool:
    return bool(_READ.match(sql)) and "optimize" not in sql.lower()  # a function of FTS that writes


_is_short_read = lru_cache(maxsize=1024)(_is_read)


def _as_bound(value: Any) -> Any:
    """Return the plain value that `sqlite3` binds for `value`."""
    if type(value) in PLAIN_TYPES:
        return value
    match value := sqlite3.adapt(value, sqlite3.PrepareProtocol, value):
        case None:
            return None
        case int():
            return int.__int__(value)
        case float():
            return float.__float__(value)
        case str():
            return str.__str__(value)
    return bytes(memoryview(value))
