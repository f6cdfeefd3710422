"""Finds what sqlite-utils changes in a table's definition when it rebuilds the table.

It knows only four column types and the common clauses. So a rebuilt `boolean` column holds floats,
a column without a type holds text, and a generated column is gone.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from sqlite_utils.db import Table

from raftsqlite.fsm.schema import quote

# SQLite's rules for the affinity of a declared type, in their order.
_AFFINITIES = {
    "INTEGER": "INT",
    "TEXT": "CHAR|CLOB|TEXT",
    "BLOB": "BLOB|^$",
    "REAL": "REAL|FLOA|DOUB",
    "NUMERIC": "",
}
_CLAUSES = "WITHOUT ROWID", "INITIALLY DEFERRED", "ON CONFLICT"


class Definition(NamedTuple):
    """The parts of a table's definition that a rebuild may lose."""

    columns: dict[str, str]  # the affinity or "generated", by name in lower case
    clauses: list[str]


def read_definition(table: Table) -> Definition:
    """Return the current definition of a table."""
    rows = table.db.execute(f"PRAGMA table_xinfo({quote(table.name)})").fetchall()
    columns = {row[1].lower(): "generated" if row[6] else _affinity(row[2]) for row in rows}
    sql = " ".join(table.schema.upper().split())
    return Definition(columns, [clause for clause in _CLAUSES if clause in sql])


def _affinity(declared: str) -> str:
    return next(name for name, words in _AFFINITIES.items() if re.search(words, declared.upper()))


def find_losses(
    before: Definition, after: Definition, renamed: Mapping[str, str], changed: Iterable[str]
) -> list[str]:
    """Describe the differences, except in the columns that were meant to be `changed`."""
    new_names = {old.lower(): new.lower() for old, new in renamed.items() if new}
    intended = set(map(str.lower, changed))
    losses = [f"remove {clause}" for clause in before.clauses if clause not in after.clauses]
    for name, old in before.columns.items():
        new = after.columns.get(new_names.get(name, name))
        if name not in intended and new != old:
            losses.append(
                f"convert the values of {name} to {new}" if new else f"remove the column {name}"
            )
    return losses
