"""Decides which SQL a command may run. SQLite asks when it prepares a statement.

A server that replays an old log must refuse what was refused then. So never change what a released
version of the rules allows: add a version (`raft/encoding/sql_control.py`).
"""

import re
import sqlite3

from raft.encoding.sql_control import RULES_VERSION
from raftsqlite.fsm.schema import OWN_TABLES

NO_TRANSACTIONS = (
    "a command cannot begin, commit or roll back a transaction, because it already runs in one."
    " Put all its statements into one command. To undo a part, use a savepoint or `db.atomic()`"
)
# Part of an error under rules 0. A stored log must replay with the same text.
_UNTIL_UPGRADED = "until every voter runs a release after 0.2.0"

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
_FALSE = re.compile(r"(?!(?:on|yes|true)$|0*[1-9])", re.IGNORECASE)


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Settings that last until the end of the command. The writer stores `recursive_triggers`.
COMMAND_PRAGMAS = _names(
    "defer_foreign_keys ignore_check_constraints legacy_alter_table recursive_triggers"
)
# Pragmas that tune or tidy the file. The node does that itself, and they change no result.
_TUNING_PRAGMAS = _names(
    "analysis_limit auto_vacuum automatic_index busy_timeout cache_size cache_spill cell_size_check"
    " checkpoint_fullfsync encoding fullfsync journal_mode journal_size_limit locking_mode"
    " mmap_size page_size synchronous temp_store threads wal_autocheckpoint"
)
_TIDYING_PRAGMAS = _names("incremental_vacuum optimize shrink_memory wal_checkpoint")
# For each version of the rules: the pragmas that may have an argument, and further ones without.
_PRAGMAS = [
    _names(
        "defer_foreign_keys foreign_key_check foreign_key_list index_info index_list index_xinfo"
        " legacy_alter_table table_info table_list table_xinfo"
    )
]
_PRAGMAS += [
    _PRAGMAS[0]
    | COMMAND_PRAGMAS
    | _TIDYING_PRAGMAS
    | _names("foreign_keys integrity_check quick_check user_version")
]
_READABLE_PRAGMAS = [
    _names("encoding foreign_keys page_size recursive_triggers"),
    _names("application_id encoding journal_mode page_size"),
]


def find_refusal(
    rules: int, action: int, first: str, second: str | None, schema: str | None
) -> str | None:
    """Return why a command may not perform `action` under these rules, or None if it may."""
    if action == sqlite3.SQLITE_TRANSACTION:
        return NO_TRANSACTIONS
    if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
        return "a command cannot use ATTACH or DETACH, because other databases are not replicated"
    if first.lower() in OWN_TABLES or second in OWN_TABLES:
        return f"the tables {' and '.join(OWN_TABLES)} belong to SQLiteFSM. Use your own tables"
    if not rules and creates_temporary_object(action, schema):
        return f"a command cannot create temporary tables, views or triggers {_UNTIL_UPGRADED}"
    if action == sqlite3.SQLITE_PRAGMA and not _is_allowed(rules, first.lower(), second, schema):
        problem = f"a command cannot use PRAGMA {first.lower()}{' = ...' if second else ''}"
        if _is_allowed(RULES_VERSION, first.lower(), second, schema):
            return f"{problem} {_UNTIL_UPGRADED}"
        if first.lower() == "writable_schema":
            return f"{problem}. Load a dump with the sqlite3 shell, and `raft restore` that file"
        return f"{problem}, because it concerns one server's file, connection or build. Remove it"
    if action == sqlite3.SQLITE_FUNCTION and second in _LOCAL_FUNCTIONS:
        return f"a command cannot call {second}(), because its result differs between servers"
    if action == sqlite3.SQLITE_READ and first.lower() in _LOCAL_TABLES:
        return f"a command cannot read {first}, because its rows differ between servers"
    return None


def _is_allowed(rules: int, pragma: str, argument: str | None, schema: str | None) -> bool:
    rules = min(rules, len(_PRAGMAS) - 1)
    if pragma in _PRAGMAS[rules] or (rules and is_ignored(pragma, argument)):
        return True
    if pragma == "data_version":
        return schema is not None  # FTS5 runs it in this form
    return argument is None and pragma in _READABLE_PRAGMAS[rules]


def is_ignored(pragma: str, argument: str | None) -> bool:
    """Return True if an allowed pragma must have no effect."""
    return pragma in _TIDYING_PRAGMAS or (argument is not None and pragma in _TUNING_PRAGMAS)


def is_off(argument: str | None) -> bool:
    """Return True if SQLite takes the argument of a pragma for false."""
    return argument is not None and _FALSE.match(argument) is not None


def creates_temporary_object(action: int, schema: str | None) -> bool:
    """Return True if `action` may put something into the schema `temp`."""
    return action in _TEMPORARY or (action == sqlite3.SQLITE_INSERT and schema == "temp")


def changes_schema(action: int, first: str) -> bool:
    """Return True if `action` is part of a statement that may change the schema."""
    return action == sqlite3.SQLITE_ALTER_TABLE or (action in _WRITES and first == "sqlite_master")


def changes_connection(action: int, first: str) -> bool:
    """Return True if `action` may leave state on the connection that a restart would reset.

    That state is the planner's statistics, the count of deferred violations, or what a virtual
    table has cached.
    """
    if action in _WRITES:
        return first.startswith("sqlite_stat")
    return action in (
        sqlite3.SQLITE_ANALYZE,
        sqlite3.SQLITE_CREATE_VTABLE,
        sqlite3.SQLITE_DROP_VTABLE,
        sqlite3.SQLITE_ALTER_TABLE,
        sqlite3.SQLITE_DROP_TABLE,
    )
