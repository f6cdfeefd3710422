"""Refuses migrations that could never work, if possible before they can halt a cluster."""

from __future__ import annotations

import hashlib
import inspect
import re
from collections.abc import Callable, Sequence
from functools import partial

from raft.errors import InvalidConfigError
from raftsqlite.fsm.connection import split_script
from raftsqlite.fsm.database import Database

Migration = str | Callable[[Database], object]

_COMMENTS = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_TRANSACTION_CONTROL = re.compile(
    r"\s*(begin|commit|end|rollback(?!\s+(transaction\s+)?to\b)|pragma\s+foreign_keys(?=\s*[=(]))\b",
    re.IGNORECASE,
)
_NOT_RUN = "so its body would not run. Use an ordinary function, without async or yield"


def check_migrations(migrations: Sequence[Migration]) -> None:
    """Raise `InvalidConfigError` unless `migrations` is a list of usable scripts and functions."""
    if not isinstance(migrations, list | tuple) or not all(
        isinstance(each, str) or callable(each) for each in migrations
    ):
        raise InvalidConfigError(
            f"migrations must be a list of SQL scripts and functions, not {migrations!r:.80}"
        )
    _check_names(migrations)
    for number, migration in enumerate(migrations, 1):
        if isinstance(migration, str):
            _check_script(number, migration)
        elif (
            inspect.iscoroutinefunction(migration)
            or inspect.isgeneratorfunction(migration)
            or inspect.isasyncgenfunction(migration)
        ):
            raise InvalidConfigError(f"migration {number} is async or a generator, {_NOT_RUN}")


def _check_names(migrations: Sequence[Migration]) -> None:
    first_numbers: dict[str, int] = {}
    for number, migration in enumerate(migrations, 1):
        first = first_numbers.setdefault(name := fingerprint(migration), number)
        if not isinstance(migration, str) and migrations[first - 1] != migration:
            raise InvalidConfigError(
                f"migrations {first} and {number} are both called {name!r}, so a change of their"
                " order would go unnoticed. Define each with `def` under a name of its own"
            )


def _check_script(number: int, script: str) -> None:
    for statement in split_script(script):
        if found := _TRANSACTION_CONTROL.match(_COMMENTS.sub(" ", statement)):
            raise InvalidConfigError(
                f"migration {number} contains {found[1]!r}. Remove that statement: a migration"
                " already runs in a transaction, and its foreign keys are checked at its end"
            )


def fingerprint(migration: Migration) -> str:
    """Identify a script by its text without comments and layout, and a function by its name."""
    if isinstance(migration, str):
        text = "".join(_COMMENTS.sub(" ", migration).split()).rstrip(";")
        return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]
    while isinstance(migration, partial):
        migration = migration.func
    return str(getattr(migration, "__name__", type(migration).__name__))


def call_migration(function: Callable[[Database], object], db: Database) -> None:
    """Call a migration. Raise `TypeError` if it only returned SQL, a coroutine or a generator."""
    result = function(db)
    if isinstance(result, str):
        raise TypeError("the migration returned a string: pass SQL to db.executescript() instead")
    if inspect.iscoroutine(result):
        result.close()  # avoids the warning that it was never awaited
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"the migration returned a coroutine or a generator, {_NOT_RUN}")
