"""The one connection that writes to the state: its settings, transactions and savepoints."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

from raft.errors import ForkedProcessError, FSMHaltError
from raft.runtime import THREADS
from raft.types import NO_INDEX, Log
from raftsqlite.fsm import checks, schema
from raftsqlite.fsm.budget import Budget
from raftsqlite.fsm.connection import USUAL_MODE, Connection, Mode, Trace
from raftsqlite.fsm.database import Database
from raftsqlite.fsm.folder import MOVE_ADVICE
from raftsqlite.fsm.functions import EntryFunctions
from raftsqlite.fsm.handles import Handle
from raftsqlite.fsm.results import StoredResults
from raftsqlite.fsm.schema import TAG
from raftsqlite.fsm.wal import CHECKPOINT_BYTES, Checkpointer

_MAINTENANCE_INTERVAL = 0.05  # minimum seconds between looks at the files
_SETTINGS = (
    "synchronous=NORMAL",  # the Raft log has the commands that a power cut takes
    "trusted_schema=ON",  # lets defaults and triggers call the functions of `functions.py`
    "wal_autocheckpoint=0",
    f"journal_size_limit={CHECKPOINT_BYTES}",
    "cache_size=-16384",  # KiB
)
_MODE_SETTINGS = {
    Mode.IN_MEMORY: ("cache_spill=OFF", "temp_store=MEMORY"),
    Mode.FOREIGN_KEYS: ("foreign_keys=ON",),
    Mode.NO_FOREIGN_KEYS: ("foreign_keys=OFF",),
}
_RESET_COUNTERS = f"REPLACE INTO _raft_state VALUES (0, NULL) -- {TAG}"
_COUNT_FREE_PAGES = f"PRAGMA freelist_count -- {TAG}"  # which the commit gives back
_SAVEPOINT, _RELEASE, _ROLLBACK_TO = f"SAVEPOINT {TAG}", f"RELEASE {TAG}", f"ROLLBACK TO {TAG}"


def pragmas_of(mode: Mode) -> list[str]:
    """Return the settings for a transaction whose commands run in `mode`."""
    return [each for flag, settings in _MODE_SETTINGS.items() if flag in mode for each in settings]


class Writer:
    """Writes to one generation of the state. Used by one thread at a time."""

    def __init__(self, path: Path, db: Database, budget: Budget) -> None:
        self.path, self.budget = path, budget
        self.warnings: list[str] = []  # about the latest migration or rehearsal
        self._db = db
        self._checkpointer = Checkpointer()
        self._next_maintenance_at = 0.0
        self._connect(())
        try:
            with self.idle() as cursor:
                self.results = StoredResults(cursor)
        except BaseException:
            self.close()
            raise

    def _connect(self, settings: tuple[str, ...]) -> None:
        handle = Handle(self.path, writable=True, factory=Connection)
        try:
            with handle.lock:
                read = partial(schema.read_value, handle.cursor)
                triggers = f"recursive_triggers={read(schema.RECURSIVE_TRIGGERS) != 0}"
                has_keys = read(schema.FOREIGN_KEYS) != 0
                for setting in (*_SETTINGS, triggers, f"foreign_keys={has_keys}", *settings):
                    handle.cursor.execute(f"PRAGMA {setting} -- {TAG}").fetchall()
                self.facts = checks.SchemaFacts.read(handle.cursor)
                self.version: int = read(schema.MIGRATIONS) or 0
                self.rules: int = read(schema.RULES) or 0
                self.seed: str = read(schema.SEED) or ""
                max_steps = read(schema.MAX_STEPS) or 0
        except BaseException:
            handle.close()
            raise
        self.handle, self.cursor = handle, handle.cursor
        self.connection = cast(Connection, handle.connection)
        vars(self.connection).update(rules=self.rules, has_foreign_keys=has_keys)
        self.budget.watch(self.connection, max_steps)
        self._functions = EntryFunctions(self.connection, self._db)
        self.needs_new_connection = bool(settings)

    def reconnect(self, settings: tuple[str, ...] = ()) -> None:
        """Replace the connection, and read the schema and the stored settings again."""
        # Connect first, because closing the last connection would checkpoint and sync.
        handle, functions = self.handle, self._functions
        self._connect(settings)
        handle.close()
        functions.close()

    def close(self) -> None:
        """Close the connection."""
        self.handle.close()
        self._functions.close()

    @contextmanager
    def idle(self, *settings: str) -> Iterator[sqlite3.Cursor]:
        """Yield the cursor of a connection that no command has changed, outside a transaction.

        `settings` are pragmas that apply to this block only.
        """
        if self.handle.is_closed:
            raise ForkedProcessError(
                "a forked child cannot use its parent's SQLiteFSM, except to read"
            )
        if settings or self.needs_new_connection:
            self.reconnect(settings)
        with self.handle.lock:
            yield self.cursor

    @contextmanager
    def transaction(self, *settings: str, is_kept: bool = True) -> Iterator[sqlite3.Cursor]:
        """Commit the block. Roll it back instead if it raises, or is not to be kept."""
        with self.idle(*settings) as cursor:
            cursor.execute(f"BEGIN IMMEDIATE -- {TAG}")
            try:
                yield cursor
                ((freed_pages,),) = cursor.execute(_COUNT_FREE_PAGES).fetchall()
                cursor.execute(f"{'COMMIT' if is_kept else 'ROLLBACK'} -- {TAG}")
            except BaseException:
                self.needs_new_connection = True  # which also reads the schema again
                if self.connection.in_transaction:
                    cursor.execute(f"ROLLBACK -- {TAG}")
                raise
            self._checkpointer.shrink_if_due(self.handle, freed_pages)

    def maintain(self) -> None:
        """Checkpoint if it is due. Raise `FSMHaltError` if the files were removed or replaced."""
        if THREADS.monotonic() < self._next_maintenance_at:
            return
        try:
            status = self.path.stat()
            if (status.st_dev, status.st_ino) != self.handle.identity:
                raise FileNotFoundError(self.path)
            with self.idle():
                self._checkpointer.checkpoint_if_due(self.handle)
        except FileNotFoundError as error:
            raise FSMHaltError(
                f"{self.path} or its -wal file was removed or replaced while the node was running."
                f" {MOVE_ADVICE.format(folder=self.path.parent)}"
            ) from error
        self._next_maintenance_at = THREADS.monotonic() + _MAINTENANCE_INTERVAL

    def run(
        self, log: Log, function: Callable[[Database], Any], mode: Mode = USUAL_MODE
    ) -> tuple[Any, BaseException | None, Trace]:
        """Call user code in a savepoint, and undo its changes if it fails.

        Return its result, its error and its trace. The caller must abandon the transaction if the
        trace has a `fault`, a `rollback` or a `required_mode`.
        """
        cursor, connection = self.cursor, self.connection
        broken_keys = None
        if mode is not USUAL_MODE and Mode.COUNT_BROKEN_KEYS in mode and self.rules:
            broken_keys = checks.count_broken_keys(cursor)
        # Otherwise `last_insert_rowid()` and `changes()` would show the previous command.
        cursor.execute(_RESET_COUNTERS)
        cursor.execute(_SAVEPOINT)
        trace = connection.start_command(log.index, mode)
        self._db._start_command(connection, log, self.version, self.facts, self.seed)
        result, error = None, None
        try:
            self.budget.begin(trace)
            result = function(self._db)
        except BaseException as raised:  # noqa: BLE001 - the caller decides whether to halt
            error = raised
        connection.end_command()
        if trace.interruption is not None:  # whatever the command has made of that error
            error = trace.rollback = trace.interruption
        self.budget.running = self.budget.stuck = NO_INDEX
        # A rollback does not reach what a virtual table keeps in the connection. The new connection
        # also has no cached ROLLBACK TO, which the authorizer would not see.
        if trace.undid_changes and self.facts.has_virtual_tables:
            trace.changed_connection = True
        if trace.changed_connection:
            self.needs_new_connection = True
            sqlite3.Connection.__setattr__(connection, "text_factory", str)
        if not connection.in_transaction:
            trace.rollback = trace.rollback or error or sqlite3.ProgrammingError("rolled back")
        if trace.fault is not None or trace.rollback is not None:
            return None, error or trace.fault or trace.rollback, trace
        return result, self._end_savepoint(trace, error, broken_keys), trace

    def _end_savepoint(
        self, trace: Trace, error: BaseException | None, broken_keys: checks.BrokenKeys | None
    ) -> BaseException | None:
        cursor = self.cursor
        if error is None and trace.used_temporary_schema:
            _drop_temporary_objects(cursor)
        facts = checks.SchemaFacts.read(cursor) if trace.changed_schema else self.facts
        if error is None:
            error = self._check_effects(trace, facts, broken_keys)
        if error is None:
            self.facts = facts
            if "recursive_triggers" in trace.pragmas:
                ((is_on,),) = cursor.execute(f"PRAGMA recursive_triggers -- {TAG}").fetchall()
                schema.write_value(cursor, schema.RECURSIVE_TRIGGERS, is_on)
            if trace.foreign_keys is not None:
                schema.write_value(cursor, schema.FOREIGN_KEYS, trace.foreign_keys)
        elif self.facts.has_virtual_tables or trace.created_virtual_table:
            trace.rollback = error  # only a new connection undoes everything
            return error
        else:
            cursor.execute(_ROLLBACK_TO)
        cursor.execute(_RELEASE)
        return error

    def _check_effects(
        self, trace: Trace, facts: checks.SchemaFacts, broken_keys: checks.BrokenKeys | None
    ) -> BaseException | None:
        """Check what a command has written, and return the first reason to roll it back, if any.

        May add to `trace.required_mode`, if the command must run again to count broken keys.
        """
        error: BaseException | None = None
        if trace.asked_for_now:
            error = checks.find_stored_now(facts, self.connection)
        if error is None and trace.unchecked_tables:
            # A table may have been renamed since it was written to.
            tables = facts.plain_tables if trace.changed_schema else trace.unchecked_tables
            error = checks.find_max_rowid(self.cursor, facts, tables)
        if (
            error is None
            and (trace.pragmas or trace.mode is not USUAL_MODE)
            and (self.connection.has_foreign_keys or Mode.FOREIGN_KEYS in trace.mode)
            and _may_have_broken_keys(trace)
        ):
            error = checks.find_broken_foreign_key(self.cursor, broken_keys or checks.BrokenKeys())
            if error is not None and broken_keys is None and self.rules:
                trace.required_mode |= Mode.COUNT_BROKEN_KEYS
        return error


def _may_have_broken_keys(trace: Trace) -> bool:
    # Switching the pragma off makes SQLite forget the violations that it has deferred.
    is_unchecked = "defer_foreign_keys" in trace.pragmas or Mode.NO_FOREIGN_KEYS in trace.mode
    return is_unchecked and Mode.MIGRATION not in trace.mode


def _drop_temporary_objects(cursor: sqlite3.Cursor) -> None:
    """Empty the schema `temp`, which would hide other tables, and which a restart would lose."""
    query = (  # a virtual table drops its own tables
        "SELECT type, name FROM sqlite_temp_master WHERE name NOT LIKE 'sqlite!_%' ESCAPE '!'"
        f" ORDER BY rootpage > 0, rowid DESC -- {TAG}"
    )
    for kind, name in cursor.execute(query).fetchall():
        cursor.execute(f"DROP {kind} IF EXISTS temp.{schema.quote(name)} -- {TAG}")
