"""Converts between plain SQLite files and the state files of `SQLiteFSM`.

This runs in the `raft` command, on copies, so a bad file is refused before a node sees it.
"""

import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from raft.errors import SnapshotError
from raft.persistent import Position
from raftsqlite.dumps import START_BYTES, RefusalError, advise_shell, is_dump, load_dump
from raftsqlite.fsm import checks, schema
from raftsqlite.fsm.handles import BUSY_TIMEOUT, Handle
from raftsqlite.fsm.schema import quote
from raftsqlite.fsm.space import DamagedSourceError, copy_compactly, copy_state

_PROGRESS_STEPS = 10_000  # SQLite's steps between reports, and between checks for a signal
_UNKNOWN = re.compile(r"(no such|unknown) (function|collation|module|tokenizer)")
# A modifier in a date function, as in datetime('now', 'localtime').
_LOCAL_TIME = re.compile(
    r"""(?:date|time|day|epoch)\s*\([^()]*,\s*(['"](?:localtime|utc)['"])""", re.IGNORECASE
)
_CHILD_TABLES = "SELECT m.name FROM sqlite_master m, pragma_foreign_key_list(m.name)"
_REMOVE_ADVICE = "SQLiteFSM has only those that are built into SQLite. Remove it from a copy"
_ADVICE = {
    sqlite3.SQLITE_BUSY: "Try again when no program is writing to it",
    sqlite3.SQLITE_FULL: "Set TMPDIR to a directory with room for a copy",
    sqlite3.SQLITE_CORRUPT: (
        "Copy its readable rows with `.clone new.db` in the sqlite3 shell, check which are missing,"
        " and import new.db"
    ),
}
_DEFAULT_ADVICE = (
    "Check that you may read it, and that `pragma integrity_check` passes in the sqlite3 shell"
)


class Settings(NamedTuple):
    """The facts about a state that a plain file cannot hold. None stands for the default."""

    migrations: int
    has_recursive_triggers: bool | None = None
    has_foreign_keys: bool | None = None

    def rules(self) -> int:
        """Return the oldest version of the SQL rules under which an import can begin."""
        return schema.FOREIGN_KEYS_RULES if self.has_foreign_keys is False else 1


def make_state(
    source: Path | BinaryIO, path: Path, settings: Settings, progress: Callable[[int, int], None]
) -> list[str]:
    """Copy a plain database or a dump to the new file `path`, and return any warnings.

    `source` is only read, and may be in use. Raises `SnapshotError` if it cannot be a state.
    """
    name = source if isinstance(source, Path) else "the input"
    staged = path.with_name(f"{path.name}.staged")
    warnings: list[str] = []
    dump_advice = ""
    try:
        with ExitStack() as stack:
            stack.callback(staged.unlink, missing_ok=True)
            file = stack.enter_context(source.open("rb")) if isinstance(source, Path) else source
            file.seek(0)
            if is_dump(start := file.read(START_BYTES)) or not isinstance(source, Path):
                dump_advice = advise_shell(start, str(name) if name is source else "FILE")
                warnings += load_dump(file, source := staged, progress)
            database = stack.enter_context(_open_unchanged(source))
            warnings += _check_schema(database.cursor(), settings)
            if database.execute("SELECT 1 FROM sqlite_master WHERE sql LIKE '%check%'").fetchall():
                writable = stack.enter_context(closing(sqlite3.Connection(staged)))
                if source != staged:
                    database.backup(writable, progress=lambda *_: None)  # lets signal handlers run
                database = writable  # which `copy_compactly` needs
            total = source.stat().st_size
            database.set_progress_handler(lambda: _report(path, total, progress), _PROGRESS_STEPS)
            copy_compactly(database, path)
        with closing(Handle(path, writable=True)) as handle:
            _add_own_tables(handle.cursor, settings)
    except (sqlite3.Error, ValueError) as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_INTERRUPT:  # SQLite has swallowed the exception of a signal
            raise KeyboardInterrupt from None
        if isinstance(error, DamagedSourceError):
            code = sqlite3.SQLITE_CORRUPT
        advice = _ADVICE.get(code, _DEFAULT_ADVICE)
        if _UNKNOWN.search(str(error)):  # the shell would skip that object, or all its rows
            advice = _REMOVE_ADVICE
        elif dump_advice and code != sqlite3.SQLITE_FULL:
            advice = dump_advice
        reason = error if isinstance(error, RefusalError) else f"{error}. {advice}"
        raise SnapshotError(f"cannot import {name}, and nothing was changed: {reason}") from error
    except MemoryError:
        raise SnapshotError(
            f"cannot import {name}, and nothing was changed: a statement or row needs more memory"
            " than this process can get, so split it, or allow more memory"
        ) from None
    return warnings


@contextmanager
def _open_unchanged(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a database so that neither it nor its folder changes."""
    path = path.resolve()
    with path.open("rb") as file:
        is_wal_mode = file.read(20)[18:] == b"\2\2"
    # An ordinary reader would create a write-ahead log, and could not remove it again.
    is_idle = is_wal_mode and not Path(f"{path}-wal").exists()
    modified_at, uri = path.stat().st_mtime_ns, f"{path.as_uri()}?mode=ro&immutable={is_idle:d}"
    database = sqlite3.Connection(uri, timeout=BUSY_TIMEOUT, isolation_level=None, uri=True)
    with closing(database):
        try:
            yield database
        finally:  # such a write may also have looked like damage
            if is_idle and path.stat().st_mtime_ns != modified_at:
                raise RefusalError("a program wrote to it during the copy. Try again")


def _report(path: Path, total: int, progress: Callable[[int, int], None]) -> None:
    with suppress(FileNotFoundError):  # the check comes before the copy
        progress(path.stat().st_size, total)


def _check_schema(cursor: sqlite3.Cursor, settings: Settings) -> list[str]:
    if schema.is_state(cursor):
        raise RefusalError(
            "it is the state file of a SQLiteFSM. Use `raft backup` or `raft export` on its cluster"
        )
    warnings = []
    cursor.execute(f"PRAGMA foreign_keys={settings.has_foreign_keys is not False}")
    for kind, name, sql in cursor.execute("SELECT type, name, sql FROM sqlite_master").fetchall():
        if name.lower().startswith("_raft_"):
            raise RefusalError(
                f"names that begin with _raft_ belong to SQLiteFSM. Rename the {kind} {name}"
            )
        if kind in ("table", "view") and (problem := _check_statements(cursor, kind, name)):
            warnings.append(f"writes to the table {name} can fail: {problem}")
        if kind in ("table", "trigger") and (modifier := _LOCAL_TIME.search(sql or "")):
            warnings.append(f"the {kind} {name} uses {modifier[1]}, which commands refuse")
    facts = checks.SchemaFacts.read(cursor)
    if error := checks.find_max_rowid(cursor, facts, facts.plain_tables):
        raise RefusalError(error)
    warnings = [f"{each}. Change the schema" for each in warnings]
    if settings.has_foreign_keys is None and (tables := cursor.execute(_CHILD_TABLES).fetchall()):
        warnings.append(
            f"foreign keys, as in {tables[0][0]}, will be enforced, with actions such as ON DELETE"
            " CASCADE. Pass --no-foreign-keys for SQLite's default, or --foreign-keys to confirm"
        )
    _, triggers = checks.find_refired_triggers(cursor)
    if settings.has_recursive_triggers is None and triggers:
        warnings.append(
            f"triggers such as {triggers[0]} will not fire recursively, or for a row that REPLACE"
            " deletes. Pass --recursive-triggers if they must, as for a full-text index, or"
            " --no-recursive-triggers to confirm"
        )
    return warnings


def _check_statements(cursor: sqlite3.Cursor, kind: str, name: str) -> str:
    """Compile each use of a table or view, with its indexes, defaults, triggers and foreign keys.

    Return the error of a foreign key that cannot be enforced, or "".
    """
    problems = [""]

    def run(sql: str) -> list[tuple[str, ...]]:
        try:
            return cursor.execute(sql).fetchall()
        except sqlite3.OperationalError as error:
            if _UNKNOWN.search(str(error)):
                raise RefusalError(f"{error}, in the {kind} {name}. {_REMOVE_ADVICE}") from error
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            if kind == "table" and str(error).startswith(("foreign key mismatch", "no such table")):
                problems.append(str(error))
            return []  # such as a write to a view, which plain SQLite refuses too

    table = quote(name)
    columns = [quote(column[1]) for column in run(f"PRAGMA table_info({table})")]
    run(f"EXPLAIN SELECT * FROM {table}")
    run(f"EXPLAIN INSERT INTO {table} DEFAULT VALUES")
    run(f"EXPLAIN UPDATE {table} SET {', '.join(f'{each} = {each}' for each in columns)}")
    run(f"EXPLAIN DELETE FROM {table}")
    return problems[-1]


def _add_own_tables(cursor: sqlite3.Cursor, settings: Settings) -> None:
    ((application_id,),) = cursor.execute("PRAGMA application_id").fetchall()
    schema.add_own_tables(cursor)
    for row, value in (
        (schema.POSITION, Position().encode()),  # a node replaces it after the restore
        (schema.MIGRATIONS, settings.migrations),
        (schema.RULES, settings.rules()),
        (schema.RECURSIVE_TRIGGERS, bool(settings.has_recursive_triggers)),
        (schema.FOREIGN_KEYS, settings.has_foreign_keys is not False),
        (schema.APPLICATION_ID, application_id),
    ):
        schema.write_value(cursor, row, value)
    # The checkpoint at `close` would report no error.
    cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def make_plain(path: Path) -> Settings:
    """Durably turn a copy of a state into a plain database. Return what an import would need."""
    try:
        with closing(Handle(path, writable=True)) as handle:
            settings = _drop_own_tables(handle.cursor)
            # A state of 0.2.0 has no auto-vacuum, so it keeps free pages, and old rows in them.
            if handle.cursor.execute("PRAGMA auto_vacuum").fetchall() == [(0,)]:
                copy_state(handle.connection, compact := path.with_name(f"{path.name}.compact"))
                compact.replace(path)
        with closing(Handle(path, writable=True)) as handle:
            handle.cursor.executescript("PRAGMA synchronous=FULL; PRAGMA journal_mode=DELETE")
    except sqlite3.Error as error:
        raise SnapshotError(
            f"cannot write the plain database: {error}. Check the free disk space, or export"
            " another server or backup"
        ) from error
    return settings


def _drop_own_tables(cursor: sqlite3.Cursor) -> Settings:
    if not schema.is_state(cursor):
        raise SnapshotError("the state is not that of a SQLiteFSM. Use `raft backup` to save it")
    migrations: int = schema.read_value(cursor, schema.MIGRATIONS) or 0
    application_id = int(schema.read_value(cursor, schema.APPLICATION_ID) or 0)
    triggers = cursor.execute("SELECT 1 FROM sqlite_master WHERE type = 'trigger'").fetchall()
    is_recursive = schema.read_value(cursor, schema.RECURSIVE_TRIGGERS) != 0 if triggers else None
    has_keys = schema.read_value(cursor, schema.FOREIGN_KEYS) != 0
    is_default = has_keys and not cursor.execute(_CHILD_TABLES).fetchall()
    drops = "".join(f"DROP TABLE {name};" for name in schema.OWN_TABLES)
    cursor.executescript(
        "PRAGMA journal_mode=DELETE; PRAGMA secure_delete=ON;"
        f" BEGIN; {drops} PRAGMA application_id={application_id}; COMMIT"
    )
    return Settings(migrations, is_recursive, None if is_default else has_keys)
