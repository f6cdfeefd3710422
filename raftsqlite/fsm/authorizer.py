"""Decides which SQL a command may run. SQLite asks when it prepares a statement."""

from __future__ import annotations

import sqlite3

from raftsqlite.fsm.schema import OWN_TABLES

NO_TRANSACTIONS = (
    "a command cannot begin, commit or roll back a transaction, because it already runs in one."
    " Raise an exception to undo the command, or use `with db.atomic():` to undo a part of it"
)

_TEMPORARY = {
    sqlite3.SQLITE_CREATE_TEMP_INDEX,
    sqlite3.SQLITE_CREATE_TEMP_TABLE,
    sqlite3.SQLITE_CREATE_TEMP_TRIGGER,
    sqlite3.SQLITE_CREATE_TEMP_VIEW,
}
_WRITES = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}
_LOCAL_FUNCTIONS = frozenset(
    [
        "fts3_tokenizer",
        "fts5_source_id",
        "load_extension",
        "sqlite_compileoption_get",
        "sqlite_compileoption_used",
        "sqlite_offset",
        "sqlite_source_id",
        "sqlite_version",
        "total_changes",
    ]
)
_LOCAL_TABLES = frozenset({"dbstat", "sqlite_dbpage", "sqlite_stmt"})
# Pragmas whose argument names what to describe.
_SCHEMA_PRAGMAS = frozenset(
    [
        "foreign_key_check",
        "foreign_key_list",
        "index_info",
        "index_list",
        "index_xinfo",
        "table_info",
        "table_list",
        "table_xinfo",
    ]
)
# Pragmas that `Table.transform` sets. They last until the end of the command.
_COMMAND_PRAGMAS = frozenset({"defer_foreign_keys", "legacy_alter_table"})
# Pragmas that a command may read but not set.
_CONSTANT_PRAGMAS = frozenset({"encoding", "foreign_keys", "page_size", "recursive_triggers"})


def find_refusal(action: int, first: str, second: str | None, schema: str | None) -> str | None:
    """Return why a command may not perform `action`, or None if it may."""
    if action == sqlite3.SQLITE_TRANSACTION:
        return NO_TRANSACTIONS
    if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
        return "a command cannot use ATTACH or DETACH, because other databases are not replicated"
    if action in _TEMPORARY or (action == sqlite3.SQLITE_INSERT and schema == "temp"):
        return (
            "a command cannot create temporary tables, views or triggers, because a restart would"
            " lose them on one server. Use a WITH clause or an ordinary table"
        )
    if first.lower() in OWN_TABLES or second in OWN_TABLES:
        return f"the tables {' and '.join(OWN_TABLES)} belong to SQLiteFSM. Use your own tables"
    if action == sqlite3.SQLITE_PRAGMA:
        return _find_pragma_refusal(first.lower(), second, schema)
    if action == sqlite3.SQLITE_FUNCTION and second in _LOCAL_FUNCTIONS:
        return f"a command cannot call {second}(), because its result differs between servers"
    if action == sqlite3.SQLITE_READ and first.lower() in _LOCAL_TABLES:
        return f"a command cannot read {first}, because its rows differ between servers"
    return None


def _find_pragma_refusal(name: str, argument: str | None, schema: str | None) -> str | None:
    if name in _SCHEMA_PRAGMAS or name in _COMMAND_PRAGMAS:
        return None
    if argument is None and name in _CONSTANT_PRAGMAS:
        return None
    if name == "data_version" and schema is not None:  # FTS5 runs this internally
        return None
    return (
        f"a command cannot use PRAGMA {name}{' = ...' if argument else ''}, because the settings of"
        " a connection and the layout of the file differ between servers. Remove the statement"
    )


def changes_schema(action: int, first: str) -> bool:
    """Return True if `action` is part of a statement that may change the schema."""
    return action == sqlite3.SQLITE_ALTER_TABLE or (action in _WRITES and first == "sqlite_master")


def changes_connection(action: int, first: str, second: str | None) -> bool:
    """Return True if `action` may leave state on the connection that a restart would reset.

    That state is a setting, the planner's statistics, the count of deferred violations, or what a
    virtual table has cached.
    """
    if action == sqlite3.SQLITE_PRAGMA:
        return second is not None and first.lower() in _COMMAND_PRAGMAS
    if action in _WRITES:
        return first.startswith("sqlite_stat")
    return action in (
        sqlite3.SQLITE_ANALYZE,
        sqlite3.SQLITE_CREATE_VTABLE,
        sqlite3.SQLITE_DROP_VTABLE,
        sqlite3.SQLITE_ALTER_TABLE,
        sqlite3.SQLITE_DROP_TABLE,
    )
