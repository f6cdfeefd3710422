"""The library's own tables in the state file, and the checks that a file is such a state."""

import os
import secrets
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from raft.errors import InvalidConfigError, too_old_error
from raft.logs import get_logger
from raft.util.files import open_file
from raftsqlite.fsm.handles import Handle

_log = get_logger(__name__)

# The rows of `_raft_state`. Row 0 holds nothing: writing it resets `last_insert_rowid()`.
POSITION, MIGRATIONS = 1, 2
# A state of 0.2.0 lacks these. A missing row means 0, but recursive triggers are on by default.
RULES, RECURSIVE_TRIGGERS, MAX_STEPS, REHEARSAL = 3, 4, 5, 7  # a state of 0.3.0 also has 6
FINGERPRINTS = 100  # row 100 + n identifies migration n
APPLICATION_ID = 8  # that of an imported file, which an export gives back
# The last command that an entry has decided on, and the later ones that have already been aborted.
DECIDED, ABORTED = 9, 10
FOREIGN_KEYS = 11  # on by default
FOREIGN_KEYS_RULES = 2  # the first version of the rules that has that row
SEED = 12  # the secret of random numbers. Missing under earlier rules
OWN_TABLES = {
    "_raft_state": "CREATE TABLE _raft_state (id INTEGER PRIMARY KEY, value)",
    # One row for each transaction, under the index of its last stored result.
    "_raft_results": "CREATE TABLE _raft_results (idx INTEGER PRIMARY KEY, results BLOB)",
}
_APPLICATION_ID = int.from_bytes(b"Rft1")
AUTO_VACUUM = 1  # FULL: each commit moves the free pages to the end of the file, and cuts them off

TAG = f"raft_{secrets.token_hex(8)}"
"""A word in each of the library's statements on a connection that the application also uses.

SQLite authorizes a statement only when it is prepared. Without the tag, the application could run
a cached statement of the library by using the same text.
"""


def create_state(path: Path) -> None:
    """Durably create an empty state at `path`."""
    os.close(open_file(path, os.O_RDWR | os.O_CREAT))  # for mode 0600, which the WAL inherits
    with closing(Handle(path, writable=True)) as handle, handle.lock:
        handle.cursor.executescript(f"PRAGMA synchronous=FULL; PRAGMA auto_vacuum={AUTO_VACUUM}")
        add_own_tables(handle.cursor)


def add_own_tables(cursor: sqlite3.Cursor) -> None:
    """Mark a database as a state, and give it the library's tables."""
    cursor.executescript(
        f"BEGIN; PRAGMA application_id={_APPLICATION_ID}; {'; '.join(OWN_TABLES.values())}; COMMIT;"
        " PRAGMA journal_mode=WAL"
    )


def read_value(cursor: sqlite3.Cursor, row: int) -> Any:
    """Return a value of `_raft_state`, or None if it was never written."""
    found = cursor.execute(
        f"SELECT value FROM _raft_state WHERE id = ? -- {TAG}", (row,)
    ).fetchall()
    return found[0][0] if found else None


def write_value(cursor: sqlite3.Cursor, row: int, value: str | int) -> None:
    """Set a value of `_raft_state`."""
    cursor.execute(f"REPLACE INTO _raft_state VALUES (?, ?) -- {TAG}", (row, value))


def is_state(cursor: sqlite3.Cursor) -> bool:
    """Return True if the library's tables are intact, and give a position for any other tables."""
    if cursor.execute("PRAGMA application_id").fetchall() != [(_APPLICATION_ID,)]:
        return False
    own = "SELECT name, sql FROM sqlite_master WHERE lower(tbl_name) IN (?, ?)"
    if dict(cursor.execute(own, tuple(OWN_TABLES))) != OWN_TABLES:
        return False
    is_empty = cursor.execute("SELECT count(*) FROM sqlite_master").fetchone()[0] == len(OWN_TABLES)
    if not is_empty and not read_value(cursor, POSITION):
        return False
    return isinstance(read_value(cursor, MIGRATIONS), int | None)


def check_history(cursor: sqlite3.Cursor, fingerprints: Sequence[str], what: str) -> None:
    """Compare the migrations that the database has had with those of this program.

    Raise `TooOldError` if it has had more, and `InvalidConfigError` if one has moved in the list.
    """
    applied, supported = read_value(cursor, MIGRATIONS) or 0, len(fingerprints)
    if applied > supported:
        raise too_old_error(
            what,
            f"{applied} migrations, but SQLiteFSM was given {supported}. To roll back, see"
            " `raft help sqlite-reference`",
        )
    for number, given in enumerate(fingerprints[:applied], 1):
        stored = read_value(cursor, FINGERPRINTS + number) or given
        if stored != given and stored in fingerprints[number:]:
            raise InvalidConfigError(
                f"migration {number} of {what} is now migration"
                f" {fingerprints.index(stored, number) + 1} in the list, so it would run twice."
                " Restore the order, and add new migrations at the end"
            )
        if stored != given:
            _log.warning(
                "migration %d was edited or renamed after it had run, and will not run again."
                " Add new migrations at the end of the list",
                number,
            )


def is_damage(error: BaseException) -> bool:
    """Return True if `error` means that the file is corrupt or is not a database."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    # SQLite's message may quote a corrupt schema, which Python then fails to decode.
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or isinstance(
        error, UnicodeDecodeError
    )


def quote(name: str) -> str:
    """Return `name` as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'
