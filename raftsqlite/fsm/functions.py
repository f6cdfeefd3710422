"""Replaces SQLite's clock and random numbers with those of the log entry.

The replacements also apply in column defaults, triggers and views.
"""

import sqlite3
from functools import partial
from hashlib import blake2b
from typing import Any

from raftsqlite.fsm.connection import Connection
from raftsqlite.fsm.database import Database
from raftsqlite.fsm.datetimes import DATE_FUNCTIONS

_KEYWORDS = {"current_date": "%Y-%m-%d", "current_time": "%H:%M:%S"}
_KEYWORDS["current_timestamp"] = " ".join(_KEYWORDS.values())
_HAS_SUBSEC = sqlite3.sqlite_version_info >= (3, 42)
_MAX_BLOB_BYTES = 10**9  # SQLite's default limit
_RANDOM_CHUNK_BYTES = 1 << 20  # generating one chunk holds the GIL


class EntryFunctions:
    """The SQL functions of one connection. They take the current entry from `db`."""

    def __init__(self, connection: Connection, db: Database) -> None:
        self._connection, self._db = connection, db
        # Evaluates the built-in functions, which the replacements hide on `connection`.
        self._builtins = sqlite3.Connection(":memory:", check_same_thread=False)
        define = partial(sqlite3.Connection.create_function, connection)
        define("random", 0, self._random)
        define("randomblob", 1, self._random_blob)
        for name, pattern in _KEYWORDS.items():
            define(name, 0, partial(self._format_now, pattern))
        for name, (_, since) in DATE_FUNCTIONS.items():
            if sqlite3.sqlite_version_info >= since:
                define(name, -1, partial(self._call_date_function, name), deterministic=True)

    def close(self) -> None:
        """Release the helper connection."""
        self._builtins.close()

    def _random(self) -> int:
        # Like SQLite, omit the lowest integer, for which `abs()` fails.
        value = self._db.random.randrange(1 - 2**63, 2**63)
        # The command's Python code draws from the same generator, so the statement is no proof.
        self._connection.trace.effect.add("random", value)
        return value

    def _random_blob(self, size: Any) -> bytes:
        if not isinstance(size, int):
            size = self._builtins.execute("SELECT CAST(? AS INTEGER)", (size,)).fetchone()[0] or 0
        if size > min(_MAX_BLOB_BYTES, self._connection.getlimit(sqlite3.SQLITE_LIMIT_LENGTH)):
            raise OverflowError  # which the statement reports as "string or blob too big"
        generate = self._db.random.randbytes
        remaining = range(max(size, 1), 0, -_RANDOM_CHUNK_BYTES)
        value = b"".join([generate(min(rest, _RANDOM_CHUNK_BYTES)) for rest in remaining])
        self._connection.trace.effect.add("random", blake2b(value).digest())
        return value

    def _format_now(self, pattern: str) -> str:
        return self._db.now.strftime(pattern)

    def _call_date_function(self, name: str, *given: Any) -> Any:
        places, trace = DATE_FUNCTIONS[name][0], self._connection.trace
        arguments = [*given, "now"] if len(given) == places[0] else list(given)
        for place in range(places[0], len(arguments)):
            word = _as_keyword(arguments[place])
            if place not in places:
                if word in ("localtime", "utc"):
                    trace.refusal = (
                        f"a command cannot use the modifier '{word}', not even in a default or a"
                        " trigger, because it depends on the server's time zone. Store UTC"
                    )
                    raise ValueError(word)
            elif word == "now" or (_HAS_SUBSEC and word in ("subsec", "subsecond")):
                trace.asked_for_now.add((name, trace.statement))
                arguments[place] = self._format_now("%Y-%m-%d %H:%M:%S.%f")[:-3]
                if word != "now" and len(places) == 1:
                    arguments.append("subsec")
        marks = ", ".join("?" * len(arguments))
        return self._builtins.execute(f"SELECT {name}({marks})", arguments).fetchone()[0]


def _as_keyword(value: object) -> str:
    """Return `value` as SQLite compares it to keywords: up to the first NUL, in lower case."""
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    return text.partition("\0")[0].lower()
