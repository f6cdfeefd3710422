"""Checks the list of migrations, and runs them.

Migrations must not increase the number of rows that break a foreign key. To check that, the node
scans all tables that have one.

Normally every voter must rehearse a migration first. While the database is empty, only the voters
that respond have to do so, and no command runs until their rehearsals have succeeded. The leader
retries a failed migration when a server on which it failed has restarted, and otherwise after 100
times as long as the attempt took.

A node refuses to start if a migration that has run has moved to a later position in the list. It
warns if such a migration's script was edited, or its function was renamed. A function is recognized
by its name, so two lambdas are refused.
"""

import hashlib
import inspect
import os
import re
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from traceback import extract_tb

from raft.errors import InvalidConfigError
from raft.logs import get_logger
from raft.types import Log, one_line
from raftsqlite.fsm import checks, schema
from raftsqlite.fsm.checks import BrokenKeys, count_broken_keys, find_broken_foreign_key
from raftsqlite.fsm.connection import Mode, change_foreign_keys
from raftsqlite.fsm.database import Database
from raftsqlite.fsm.effects import Effect
from raftsqlite.fsm.scripts import COMMENTS, split_script
from raftsqlite.fsm.writer import Writer, pragmas_of

_log = get_logger(__name__)

Migration = str | Callable[[Database], object]

# Scripts from Django and `.dump` have these. A migration is atomic, and space comes back, anyway.
_SKIPPED = re.compile(r"(begin(\s+\w+){0,2}|(commit|end)(\s+transaction)?|vacuum)\s*;?", re.I)
_FINGERPRINT_COMMENTS = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)  # stored, so never change it
_MODE = Mode.NO_FOREIGN_KEYS | Mode.MIGRATION
_MAX_ERROR_LENGTH = 300  # characters; an exception may quote a whole row or script
_NO_ACTIONS = " (a migration runs no ON DELETE or ON UPDATE action, so change those rows too)"
_NOT_RUN = "so its body would not run. Use an ordinary function, without async or yield"


class MigrationError(Exception):
    """Says which migration has failed with which error, which is also the cause."""

    is_local = False  # True if this server's disk or memory is at fault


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
        if (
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


def fingerprint(migration: Migration) -> str:
    """Identify a script by its text without comments and layout, and a function by its name."""
    if isinstance(migration, str):
        text = "".join(_FINGERPRINT_COMMENTS.sub(" ", migration).split()).rstrip(";")
        return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]
    while isinstance(migration, partial):
        migration = migration.func
    return str(getattr(migration, "__name__", type(migration).__name__))


def run_migrations(
    writer: Writer,
    log: Log,
    migrations: Sequence[Migration],
    position: str | None,
    report_effect: Callable[[bytes], None],
) -> None:
    """Run all of `migrations` and store `position`, or raise `MigrationError`.

    Without a position, this is a rehearsal, which is rolled back. Foreign keys are checked at the
    end, or under the first rules after each migration. If they were enforced, rebuilding a table
    would run ON DELETE actions. `report_effect` is called before the commit, and may prevent it.
    """
    with ExitStack() as stack:
        stack.callback(writer.reconnect)  # takes `writer.version` back after a rollback
        is_kept = position is not None
        cursor = stack.enter_context(writer.transaction(*pragmas_of(_MODE), is_kept=is_kept))
        if rehearsal := schema.read_value(cursor, schema.REHEARSAL):
            index, appended_at = map(int, rehearsal.split())
            log = Log(index, log.term, log.type, appended_at=appended_at)
        broken: BrokenKeys | None = None
        effect = Effect()
        for number, migration in enumerate(migrations, 1):
            if schema.read_value(cursor, schema.FOREIGN_KEYS) == 0:
                broken = None
            elif broken is None:
                broken = count_broken_keys(cursor) if writer.rules else BrokenKeys()
            _run(writer, log, migration)
            effect.add(fingerprint(migration), writer.connection.trace.effect.digest())
            writer.version += 1
            # One that asks for foreign keys may rely on a cascade, which a later one could hide.
            has_asked = "foreign_keys" in writer.connection.trace.pragmas
            is_due = number == len(migrations) or has_asked or not writer.rules
            if is_due and broken is not None and (error := find_broken_foreign_key(cursor, broken)):
                earlier = " or an earlier one" * (number > 1 and writer.rules > 0)
                text = f"{writer.version}{earlier} failed with {error!r}"
                lacks_row = isinstance(error, sqlite3.IntegrityError)
                raise MigrationError(text + _NO_ACTIONS * lacks_row) from error
            row = schema.FINGERPRINTS + writer.version
            schema.write_value(cursor, row, fingerprint(migration))
        report_effect(effect.digest())
        schema.write_value(cursor, schema.MIGRATIONS, writer.version)
        schema.write_value(cursor, schema.POSITION, position or "")
        writer.warnings = [
            f"the trigger {one_line(name)} updates its own table, so it fires itself and can fail."
            ' Unless that is intended, add the migration "PRAGMA recursive_triggers = OFF"'
            for name in checks.find_refired_triggers(cursor)[0]
            if schema.read_value(cursor, schema.RECURSIVE_TRIGGERS) != 0
        ]
    for warning in writer.warnings if is_kept else ():
        _log.warning("%s", warning)


def _run(writer: Writer, log: Log, migration: Migration) -> None:
    _, error, trace = writer.run(log, partial(_call, migration), _MODE)
    if (cause := trace.fault or error) is None:
        return
    if isinstance(migration, str):
        name = repr(" ".join(COMMENTS.sub(" ", migration).split())[:60])
    else:
        name = getattr(migration, "__qualname__", None) or fingerprint(migration)
    text = f"{writer.version + 1} ({name}) failed with {cause!r:.{_MAX_ERROR_LENGTH}}"
    file = getattr(getattr(migration, "__code__", None), "co_filename", "")
    if lines := [at for at in extract_tb(cause.__traceback__) if at.filename == file]:
        text += f" in line {lines[-1].lineno} of {os.path.basename(file)}"
    failure = MigrationError(text)
    failure.is_local = trace.fault is not None
    raise failure from cause


def _call(migration: Migration, db: Database) -> None:
    """Run a migration. Raise `TypeError` if it only returned SQL, a coroutine or a generator."""
    if isinstance(migration, str):
        if change_foreign_keys(db.conn, statements := list(split_script(migration))):
            return
        for statement in statements:
            if not _SKIPPED.fullmatch(COMMENTS.sub(" ", statement).strip()):
                db.conn.executescript(statement)
        return
    result = migration(db)
    if isinstance(result, str):
        raise TypeError("the migration returned a string: pass SQL to db.executescript() instead")
    if inspect.iscoroutine(result):
        result.close()  # avoids the warning that it was never awaited
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"the migration returned a coroutine or a generator, {_NOT_RUN}")
