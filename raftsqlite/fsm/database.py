"""The `sqlite_utils.Database` objects that commands and readers receive."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import cached_property
from random import Random
from typing import Any, Self, cast

import sqlite_utils

from raft.types import Log
from raftsqlite.fsm.checks import SchemaFacts
from raftsqlite.fsm.connection import Connection, Trace
from raftsqlite.fsm.keyed_random import KeyedRandom
from raftsqlite.fsm.schema import OWN_TABLES
from raftsqlite.fsm.scripts import split_script
from raftsqlite.fsm.tables import StateTable

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class StateDatabase(sqlite_utils.Database):
    """A view of the state that does not list the library's own tables."""

    version: int
    """The number of migrations that have been applied."""

    def table(self, table_name: str, **options: Any) -> sqlite_utils.db.Table:
        table = super().table(table_name, **options)
        table.__class__ = StateTable  # sqlite-utils has no setting for the class
        cast(StateTable, table).known_schema = None if options else self._known_schema
        return table

    def _known_schema(self) -> SchemaFacts | None:
        """Return the facts of the schema, if they are certainly current."""
        return None

    def table_names(self, fts4: bool = False, fts5: bool = False) -> list[str]:
        return [name for name in super().table_names(fts4, fts5) if name not in OWN_TABLES]

    @property
    def schema(self) -> str:
        rows = self.execute("SELECT name, sql FROM sqlite_master WHERE sql IS NOT NULL").fetchall()
        return "\n".join(f"{sql};" for name, sql in rows if name not in OWN_TABLES)


class Database(StateDatabase):
    """The `db` of a command or a migration. Its time and random numbers are equal on all servers.

    Attributes that a command sets on it are gone in the next command.

    `db.log` is the command's entry. A table's `transform()` keeps its triggers, and makes an `int`
    primary key the rowid. It raises if it would convert values that you did not name, or lose a
    clause, a generated column, or a column that a trigger or view mentions.

    These raise `sqlite3.NotSupportedError`:

    - `ROLLBACK`, because a command is one transaction.
    - `ATTACH`, `create_collation`, and other settings of the connection such as
      `case_sensitive_like`, which a restart would lose on one server.
    - The modifiers `localtime` and `utc`, `sqlite_version()`, `total_changes()`, `dbstat`, `PRAGMA
      page_count` and similar, which differ between servers.
    - `'now'` in a write to a table whose index or generated column uses the same date function, and
      replacing a built-in function that the schema uses. Both could corrupt an index.
    - `_raft_state`, `_raft_results`, `writable_schema`, setting `application_id`, `blobopen` and
      `set_authorizer`, which could break the library's tables.
    """

    log: Log
    """The log entry that is being applied."""
    _facts: SchemaFacts  # as of the start of the command
    _seed: str  # empty for the entries before the cluster had one
    _trace: Trace

    # sqlite-utils would find these out by writing to the database, or with refused SQL.
    supports_strict = sqlite3.sqlite_version_info >= (3, 37)
    supports_on_conflict = True

    def __init__(self) -> None:
        with closing(sqlite3.Connection(":memory:")) as placeholder:
            super().__init__(placeholder, recursive_triggers=False, execute_plugins=False)
        self._initial = dict(vars(self))

    def _start_command(
        self, connection: Connection, log: Log, version: int, facts: SchemaFacts, seed: str
    ) -> None:
        self.__dict__ = {
            **self._initial,
            "_initial": self._initial,
            "_registered_functions": set(),
            "_facts": facts,
            "_seed": seed,
            "_trace": connection.trace,
            "conn": connection,
            "log": log,
            "version": version,
        }

    def executescript(self, sql: str) -> sqlite3.Cursor:
        # The inherited method parses each statement again after every character.
        cursor = self.conn.cursor()
        if self._tracer:
            self._tracer(sql, None)
        for statement in filter(None, map(str.strip, split_script(sql))):
            cursor.execute(statement)
        return cursor

    def view_names(self) -> list[str]:
        # `db[name]` asks twice, and most databases have no view.
        facts = self._known_schema()
        return [] if facts is not None and not facts.views else super().view_names()

    def _known_schema(self) -> SchemaFacts | None:
        return None if self._trace.changed_schema or self._trace.changed_connection else self._facts

    @property
    def now(self) -> datetime:
        """The leader's time when it accepted the command, in UTC."""
        return _EPOCH + timedelta(microseconds=self.log.appended_at // 1000)

    @cached_property
    def random(self) -> Random:
        """A generator that only those who can read the cluster's files or backups can predict."""
        entry = f"{self.log.index} {self.log.appended_at} {self.version}"
        return KeyedRandom(f"{self._seed} {entry}") if self._seed else Random(entry)

    @property
    def sqlite_version(self) -> tuple[int, ...]:
        return sqlite3.sqlite_version_info

    @contextmanager
    def atomic(self) -> Iterator[Self]:
        """Undo the block's changes if it raises.

        Undoing the creation of a virtual table may fail the whole command.
        """
        # The inherited method names each savepoint differently, which defeats the statement cache.
        with self.conn:
            yield self
