"""Checks of the state at the end of a command, for what the authorizer cannot see."""

import re
import sqlite3
from collections import Counter
from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from raftsqlite.fsm.connection import MAX_ROWID, Connection, mark_as_command_error
from raftsqlite.fsm.datetimes import DATE_FUNCTIONS
from raftsqlite.fsm.schema import OWN_TABLES, TAG, quote

_STRINGS_AND_COMMENTS = re.compile(r"""("[^"]*")|'[^']*'|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_DATE_CALL = re.compile(rf"\b({'|'.join(DATE_FUNCTIONS)})[\"`\]]?\s*\(")
_GENERATED_COLUMN = re.compile(r"\bas\s*(?=\()")
_TRIGGER_EVENT = re.compile(r"\s(insert|delete|update)\s+(?:of\s(.*?)\s)?on\s", re.DOTALL)

BrokenKeys = Counter[tuple[type[sqlite3.Error], str]]  # by the class and the text of their error


class SchemaFacts(NamedTuple):
    """The properties of the schema that affect how commands are applied."""

    may_defer: bool  # True if a foreign key may be DEFERRABLE INITIALLY DEFERRED
    has_autoincrement: bool
    # The date functions in indexes and generated columns, each with its table in lower case.
    stored_functions: frozenset[tuple[str, str]]
    has_virtual_tables: bool
    # For each table, those without AUTOINCREMENT that hold its rows. A virtual table has several.
    plain_tables: dict[str, list[str]]
    views: frozenset[str]
    # The tables in which an INSERT adds one row with a rowid or changes nothing, each with its
    # INTEGER PRIMARY KEY or None. They have no trigger, ON CONFLICT clause or WITHOUT ROWID.
    plain_inserts: dict[str, str | None]

    @classmethod
    def read(cls, cursor: sqlite3.Cursor) -> SchemaFacts:
        """Derive the facts from the present schema."""
        rows = cursor.execute(
            "SELECT type = 'table', tbl_name, sql FROM sqlite_master"
            f" WHERE type IN ('table', 'index') AND rootpage > 0 AND sql IS NOT NULL -- {TAG}"
        ).fetchall()
        tables, stored = {}, []
        for is_table, name, text in rows:
            sql = _STRINGS_AND_COMMENTS.sub(r" \1", text).lower()
            if is_table:
                tables[name] = sql
                parts = [_first_group(sql[at.end() :]) for at in _GENERATED_COLUMN.finditer(sql)]
            else:
                parts = [sql.partition("(")[2]]
            stored += [(function, name.lower()) for function in _DATE_CALL.findall(" ".join(parts))]
        query = f"SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage = 0 -- {TAG}"
        virtual = [name for (name,) in cursor.execute(query).fetchall()]
        plain = [n for n in tables if "autoincrement" not in tables[n] and n not in OWN_TABLES]
        query = f"SELECT name FROM sqlite_master WHERE type = 'view' -- {TAG}"
        views = frozenset(name for (name,) in cursor.execute(query).fetchall())
        return cls(
            any("deferred" in text.lower() for _, _, text in rows),
            "sqlite_sequence" in tables,
            frozenset(stored),
            bool(virtual),
            {name: [name] for name in plain}
            | {name: [n for n in plain if n.startswith(f"{name}_")] for name in virtual},
            views,
            _find_plain_inserts(cursor, tables),
        )


def _find_plain_inserts(cursor: sqlite3.Cursor, tables: dict[str, str]) -> dict[str, str | None]:
    query = f"SELECT tbl_name FROM sqlite_master WHERE type = 'trigger' -- {TAG}"
    excluded = {name.lower() for (name,) in cursor.execute(query).fetchall()}.union(OWN_TABLES)
    return {
        name: _find_rowid_column(cursor, name)
        for name, sql in tables.items()
        if name.lower() not in excluded and "without" not in sql and "conflict" not in sql
    }


def _find_rowid_column(cursor: sqlite3.Cursor, table: str) -> str | None:
    """Return the column that is an alias of the rowid: a primary key that needs no index."""
    columns = cursor.execute(f"PRAGMA table_info({quote(table)}) -- {TAG}").fetchall()
    indexes = cursor.execute(f"PRAGMA index_list({quote(table)}) -- {TAG}").fetchall()
    keys = [name for _, name, *_, is_key in columns if is_key]
    return keys[0] if keys and all(origin != "pk" for _, _, _, origin, _ in indexes) else None


def _first_group(sql: str) -> str:
    """Return the start of `sql`, up to the parenthesis that closes the one it begins with."""
    depths = accumulate((each == "(") - (each == ")") for each in sql)
    return sql[: next((place for place, depth in enumerate(depths) if not depth), len(sql))]


def find_refired_triggers(cursor: sqlite3.Cursor) -> tuple[list[str], list[str]]:
    """Return the triggers whose UPDATE fires them again, and all that recursion may affect."""
    query = f"SELECT name, tbl_name, sql FROM sqlite_master WHERE type = 'trigger' -- {TAG}"
    texts = {
        (name, table): re.sub(r'["`\[\]]', " ", _STRINGS_AND_COMMENTS.sub(r" \1 ", sql)).lower()
        for name, table, sql in cursor.execute(query).fetchall()
    }
    looping, affected, all_texts = [], [], ";".join(texts.values())
    for (name, table), sql in texts.items():
        verb, columns = next(iter(_TRIGGER_EVENT.findall(sql)), ("", ""))
        write = rf"\b(into|update(\s+or\s+\w+)?)\s+{re.escape(table.lower())}\b"
        write += r"\s+set\b" if verb == "update" else r"(?!\s+set\b)"
        if names := "|".join(re.escape(each.strip()) for each in columns.split(",")):
            write += rf"([^;]*,)?\s*({names}|\([^()]*\b({names})\b[^()]*\))\s*="
        if verb == "update" and re.search(write, sql):
            looping.append(name)
        if verb == "delete" or re.search(write, all_texts):  # REPLACE fires it only with recursion
            affected.append(name)
    return looping, affected


def find_stored_now(facts: SchemaFacts, connection: Connection) -> sqlite3.Error | None:
    """Return an error if the current time may have entered an index, which would corrupt it.

    A function is not told whether the statement or an index has called it.
    """
    for name, statement in sorted(connection.trace.asked_for_now):
        writes = connection.writes.get(statement)
        written = {table.lower() for table in writes.tables} if writes else set()
        for function, table in sorted(facts.stored_functions):
            if function == name and (not connection.rules or written & {table, "sqlite_master"}):
                return sqlite3.NotSupportedError(
                    f"{name}() cannot be called with 'now' here, because an index or a generated"
                    f" column of {table} uses that function. Pass CURRENT_TIMESTAMP instead"
                )
    return None


def find_max_rowid(
    cursor: sqlite3.Cursor, facts: SchemaFacts, tables: Iterable[str]
) -> sqlite3.Error | None:
    """Return an error if one of `tables` has the highest rowid, after which rowids are random."""
    for name in sorted({n for table in tables for n in facts.plain_tables.get(table, ())}):
        query = f"SELECT 1 FROM {quote(name)} WHERE _rowid_ = {MAX_ROWID} -- {TAG}"
        if has_rowid(cursor, name) and cursor.execute(query).fetchall():
            return sqlite3.IntegrityError(
                f"the table {name} cannot have the rowid {MAX_ROWID}, because each server would"
                " then choose later rowids at random. Use a lower id"
            )
    return None


def has_rowid(cursor: sqlite3.Cursor, table: str) -> bool:
    """Return False for a table that was created WITHOUT ROWID."""
    try:
        cursor.execute(f"SELECT _rowid_ FROM {quote(table)} LIMIT 0 -- {TAG}")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise
        return False
    return True


def count_broken_keys(cursor: sqlite3.Cursor) -> BrokenKeys:
    """Count the violations of foreign keys. Reads all tables that have one."""
    query = (
        "SELECT DISTINCT m.name FROM sqlite_master AS m, pragma_foreign_key_list(m.name)"
        f" WHERE m.type = 'table' -- {TAG}"
    )
    found = BrokenKeys()
    for (table,) in cursor.execute(query).fetchall():
        query = f"SELECT parent, count(*) FROM pragma_foreign_key_check(?) GROUP BY 1 -- {TAG}"
        try:
            for parent, count in cursor.execute(query, (table,)).fetchall():
                text = f"a row of {table} refers to a missing row of {parent}"
                found[sqlite3.IntegrityError, f"FOREIGN KEY constraint failed: {text}"] = count
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            found[type(error), str(error)] = 1  # "foreign key mismatch": the parent has no such key
    return found


def find_broken_foreign_key(cursor: sqlite3.Cursor, before: BrokenKeys) -> sqlite3.Error | None:
    """Return an error if more foreign keys are violated than `before`, as in an imported file."""
    after = count_broken_keys(cursor)
    if after.total() <= before.total():  # only the totals are comparable after a table was renamed
        return None
    kind, text = next(iter(after - before))
    error = kind(text)
    mark_as_command_error(error)
    return error
