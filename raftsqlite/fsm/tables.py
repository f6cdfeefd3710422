"""The `sqlite_utils` table that `db[name]` returns."""

import re
import sqlite3
from collections.abc import Callable, Iterable
from functools import lru_cache, wraps
from inspect import signature
from typing import Any

from sqlite_utils.db import Table, TransactionError, jsonify_if_needed

from raftsqlite.fsm.checks import SchemaFacts
from raftsqlite.fsm.datetimes import PLAIN_TYPES
from raftsqlite.fsm.definitions import Definition, find_losses, read_definition
from raftsqlite.fsm.records import adapt_field, adapt_record
from raftsqlite.fsm.schema import quote

_MAX_COLUMNS = 999  # sqlite-utils refuses more
_ONLY_STR = frozenset({str})


class StateTable(Table):
    """Stores values alike on all servers, and keeps its triggers when it is rebuilt."""

    # None if `db.table` was given options, which the shortcut of `insert` would ignore.
    known_schema: Callable[[], SchemaFacts | None] | None = None

    def insert(self, record: Any, *arguments: Any, **options: Any) -> Table:
        """Insert one row. In the usual case, this skips the queries that inspect the schema."""
        if arguments or not self._is_plain_insert(record, options):
            return super().insert(record, *arguments, **options)
        columns, row = tuple(sorted(record)), adapt_record(record)
        values = [row[name] for name in columns]
        if not PLAIN_TYPES.issuperset(map(type, values)):
            values = list(map(jsonify_if_needed, values))
        self.last_rowid = self.last_pk = None
        cursor = self.db.execute(_insert_statement(self.name, columns), values)
        self.last_rowid = self.last_pk = cursor.lastrowid
        return self

    def _is_plain_insert(self, record: object, options: dict[str, Any]) -> bool:
        """Return True if one INSERT does all that sqlite-utils would do."""
        facts = self.known_schema() if self.known_schema else None
        if facts is None or type(record) is not dict or self.name not in facts.plain_inserts:
            return False
        has_columns = 0 < len(record) <= _MAX_COLUMNS and _ONLY_STR.issuperset(map(type, record))
        return has_columns and (not options or options == {"pk": facts.plain_inserts[self.name]})

    def insert_all(self, records: Iterable[Any], *arguments: Any, **options: Any) -> Table:
        # `insert`, `upsert` and `upsert_all` also call this method.
        return super().insert_all(map(adapt_record, records), *arguments, **options)

    def update(self, pk_values: Any, updates: Any = None, *arguments: Any, **options: Any) -> Table:
        return super().update(pk_values, adapt_record(updates), *arguments, **options)

    def convert(self, columns: Any, fn: Any, *arguments: Any, **options: Any) -> Table:
        call = signature(super().convert).bind(columns, fn, *arguments, **options)
        if call.arguments.get("multi"):  # `fn` returns records, which are passed to `update`
            return super().convert(columns, fn, *arguments, **options)

        @wraps(fn)
        def adapted(value: object) -> object:
            return adapt_field(fn(value))

        return super().convert(columns, adapted, *arguments, **options)

    def transform(self, **options: Any) -> Table:
        """Rebuild the table, and create its triggers again, which sqlite-utils would lose."""
        triggers = self.db.execute(
            "SELECT name, sql FROM sqlite_master"
            " WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE ORDER BY rowid",
            [self.name],
        ).fetchall()
        options["drop"] = list(options.get("drop") or ())
        views = self.db.execute("SELECT name, sql FROM sqlite_master WHERE type = 'view'")
        users = [(f"trigger {name}", sql) for name, sql in triggers]
        users += [(f"view {name}", sql) for name, sql in views if _mentions(sql, self.name)]
        for user, sql in users:
            _check_columns(user, sql, [*options["drop"], *(options.get("rename") or ())])
        try:
            with self.db.atomic():
                for name, _ in triggers:
                    self.db.execute(f"DROP TRIGGER {quote(name)}")
                before = read_definition(self)
                super().transform(**options)
                self._check_definition(before, options)
                for _, sql in triggers:
                    self.db.execute(sql)
        except TransactionError:  # the ON DELETE actions of other tables would run
            self.db.execute("PRAGMA foreign_keys = OFF")  # makes the command start again
            raise
        return self

    def _check_definition(self, before: Definition, options: dict[str, Any]) -> None:
        """Raise if `transform` has changed something that its caller did not name."""
        changed = [*options["drop"], *(options.get("types") or ())]
        renamed = options.get("rename") or {}
        if losses := find_losses(before, read_definition(self), renamed, changed):
            raise sqlite3.NotSupportedError(
                f"transform() of {self.name} would also {', and '.join(losses)}. Name a"
                " converted column's type in types=. Otherwise use ALTER TABLE, or rebuild the"
                " table in SQL"
            )


@lru_cache(maxsize=256)
def _insert_statement(table: str, columns: tuple[str, ...]) -> str:
    names, places = ", ".join(map(quote, columns)), ", ".join("?" * len(columns))
    return f"INSERT INTO {quote(table)} ({names}) VALUES ({places})"


def _mentions(sql: str, name: str) -> bool:
    return re.search(rf"(?<!\w){re.escape(name)}(?!\w)", sql, re.IGNORECASE) is not None


def _check_columns(user: str, sql: str, lost_columns: list[str]) -> None:
    """Raise if a trigger or view may use a lost column. SQLite would notice later, or never."""
    for column in lost_columns:
        if _mentions(sql, column):
            raise sqlite3.NotSupportedError(
                f"transform() cannot drop or rename the column {column}, because the {user}"
                f" mentions it. Drop the {user} first, and create it again afterwards, or use ALTER"
                " TABLE. For full-text search, use disable_fts() and enable_fts()"
            )
