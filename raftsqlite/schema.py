"""The file: how it is created, opened, recognised and brought up to date.

Any SQLite tool shows what is in it once the node is down:

    sqlite-utils rows raft.db log --limit 5
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
import sqlite3
import sysconfig
import tempfile
import zlib
from collections.abc import Callable
from urllib.parse import quote

from raft.errors import DiskFullError, StoreError, StoreVersionError
from raft.logs import get_logger
from raft.util.files import check_file, make_directories, open_file, sync, sync_directory
from raftsqlite import batches
from raftsqlite.high_water_mark import Position, begin_mark
from raftsqlite.locking import REBUILD, close_for_good, never_finalize
from raftsqlite.reserve import free_bytes

_log = get_logger(__name__)

APPLICATION_ID = 0x72616674  # "raft"; what tells our files from others

_HEADER_BYTES, _VERSION_AT, _APPLICATION_AT = 100, 60, 68  # of any SQLite file

_WAL_LIMIT = 16 << 20  # bytes; a WAL that once grew beyond is cut back when it starts over


def _create_tables(connection: sqlite3.Connection) -> None:
    # `idx` is the rowid: deleting and reading ranges are scans of one tree, without an index.
    connection.execute(
        "CREATE TABLE log (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, type INTEGER NOT NULL,"
        " data BLOB NOT NULL, extensions BLOB NOT NULL, appended_at INTEGER NOT NULL,"
        " checksum INTEGER NOT NULL)"
    )
    # `kind` is "bytes" or "uint64", which have keys of their own, or "store" for what is ours.
    # A number of 2**63 or more is stored as the negative number with the same 64 bits.
    connection.execute(
        "CREATE TABLE stable (kind TEXT, key BLOB, value BLOB NOT NULL, PRIMARY KEY (kind, key))"
    )


def _add_checksums(connection: sqlite3.Connection) -> None:
    """Version 2: each key has a checksum, as each entry had from the beginning."""
    connection.execute("ALTER TABLE stable ADD COLUMN checksum INTEGER NOT NULL DEFAULT 0")
    rows = connection.execute("SELECT kind, key, value FROM stable").fetchall()
    for kind, key, value in rows:
        if not _has_types_of_a_key(kind, key, value):
            raise _damaged_key(key, "the store")
        connection.execute(
            "UPDATE stable SET checksum = ? WHERE kind = ? AND key = ?",
            (key_checksum(kind, key, value), kind, key),
        )


# What leads from each version of the schema to the next, inside a transaction. Never change one
# that was released; add another.
MIGRATIONS: tuple[Callable[[sqlite3.Connection], None], ...] = (
    _create_tables,
    _add_checksums,
    batches.pack_log,
)


def open_database(path: str, *, unsafe_no_sync: bool) -> sqlite3.Connection:
    """Open the file, create it if need be, and make durable whatever is in it.

    The caller holds the lock file, and has no other connection to it.
    """
    _check_files(path)
    if not os.path.exists(path):
        _create_database(path)
    _check_access(path)
    _check_header(path)
    connection = _connect(path)
    never_finalize(connection)
    try:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        _check_ours(connection, path)
        _set_up(connection, "OFF" if unsafe_no_sync else "FULL")
        _migrate(connection, path)
        _checkpoint_all(connection, path)
    except BaseException:
        close_for_good(connection)
        raise
    sync_directory(os.path.dirname(path))  # the name of the WAL
    return connection


def open_read_only(path: str) -> sqlite3.Connection:
    """Open a file that is there, without writing to it or to its write-ahead log.

    The caller holds the lock file. Where a crash has left a write-ahead log SQLite makes an index
    of it beside, which the next owner removes. Where it may not, as on a file system mounted
    read-only, both files are copied to a temporary directory, and read there.
    """
    _check_files(path)
    _check_header(path)
    wal = path + "-wal"
    if not os.path.exists(wal) or not os.path.getsize(wal):
        return _checked(_connect(f"file:{quote(path)}?mode=ro&immutable=1"), path)
    if os.access(os.path.dirname(path), os.W_OK):
        return _checked(_connect(f"file:{quote(path)}?mode=ro"), path)
    with tempfile.TemporaryDirectory(prefix="raft-") as directory:
        copy = os.path.join(directory, "copy.db")
        shutil.copyfile(path, copy)
        shutil.copyfile(wal, copy + "-wal")
        # Open with all its files once it was read from; their names are not needed any more.
        return _checked(_connect(f"file:{quote(copy)}?mode=ro"), path)


def _checked(connection: sqlite3.Connection, path: str) -> sqlite3.Connection:
    """Return a connection for reading whose file has the version of this library."""
    never_finalize(connection)
    try:
        _check_ours(connection, path, oldest=len(MIGRATIONS))
    except BaseException:
        close_for_good(connection)
        raise
    return connection


def key_checksum(kind: str, key: bytes, value: bytes | int) -> int:
    """Return the CRC32 of a row of `stable`."""
    data = b"%d" % value if isinstance(value, int) else value
    return zlib.crc32(data, zlib.crc32(b"%s %d %s " % (kind.encode(), len(key), key)))


def check_key(kind: str, key: bytes, value: bytes | int, checksum: int, path: str) -> None:
    """Raise `StoreError` if a row of `stable` is not what was written."""
    is_typed = _has_types_of_a_key(kind, key, value)
    if not is_typed or checksum != key_checksum(kind, key, value):
        raise _damaged_key(key, path)


def _has_types_of_a_key(kind: object, key: object, value: object) -> bool:
    """Tell whether a row has the types of one: SQLite keeps any type in any column."""
    return tuple(map(type, (kind, key, value))) in ((str, bytes, bytes), (str, bytes, int))


def _damaged_key(key: object, where: str) -> StoreError:
    return StoreError(f"the key {key!r} in {where} is damaged: {REBUILD}")


def check_content(connection: sqlite3.Connection, path: str) -> None:
    """Raise `StoreError` if tables or keys are damaged; entries show it when they are read.

    Reads the whole file, at some hundred megabytes a second or what the disk can do.
    """
    _check_pages(connection, path)
    rows = connection.execute("SELECT kind, key, value, checksum FROM stable").fetchall()
    for kind, key, value, checksum in rows:
        check_key(kind, key, value, checksum, path)


def _check_pages(connection: sqlite3.Connection, path: str) -> None:
    (fault,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    if fault != "ok":
        what = fault.splitlines()[-1]  # below a heading
        raise StoreError(f"{path} is damaged ({what}): {REBUILD}")


SEQUENCE = ("store", b"sequence")
"""The key that counts the changes other than appends; see `raftsqlite.high_water_mark`."""


def position_of(connection: sqlite3.Connection) -> Position:
    """Return how far the store has come."""
    (sequence,) = connection.execute(
        "SELECT (SELECT value FROM stable WHERE kind = ? AND key = ?)", SEQUENCE
    ).fetchone()
    return Position(sequence or 0, batches.first_and_last(connection)[1])


# Without the GIL, Python frees late what another thread has made, and SQLite keeps a closed file
# locked until its last statement is freed. So no statement outlives its use there.
_CACHED_STATEMENTS = 0 if sysconfig.get_config_var("Py_GIL_DISABLED") else 256


class OwnConnection(sqlite3.Connection):
    """A connection that is one, whatever instruments `sqlite3.connect`.

    What OpenTelemetry puts in its place cannot be the target of a backup, nor be kept from being
    finalized in a forked child.
    """


def _connect(path: str) -> sqlite3.Connection:
    connection = OwnConnection(
        path,
        uri=path.startswith("file:"),  # ours are absolute, so no path of a user's begins so
        timeout=0,  # nobody is worth waiting for
        isolation_level=None,  # transactions begin and end where we say so
        check_same_thread=False,  # the store's lock sees to that
        cached_statements=_CACHED_STATEMENTS,
    )
    # A made-up schema may be gigabytes long; `_check_ours` takes the limit away.
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _LONGEST_SCHEMA)
    # Nothing that a file brings along runs while it is looked at.
    connection.execute("PRAGMA trusted_schema = OFF")
    # One bit makes a text of bytes. Whoever reads them sees that; it must not be an error here.
    connection.text_factory = lambda text: text.decode(errors="replace")
    return connection


def _set_up(connection: sqlite3.Connection, synchronous: str) -> None:
    (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
    if mode != "wal":
        raise StoreError(f"the file system does not allow a write-ahead log, only {mode}")
    connection.execute(f"PRAGMA synchronous = {synchronous}")
    connection.execute("PRAGMA fullfsync = ON")  # macOS, whose fsync does not reach the disk
    connection.execute("PRAGMA wal_autocheckpoint = 0")  # never inside a commit: see maintain()
    connection.execute(f"PRAGMA journal_size_limit = {_WAL_LIMIT}")
    connection.execute("PRAGMA secure_delete = OFF")  # else freed pages are overwritten
    # Else a large transaction is written to the system's temporary directory, too, and fails there.
    connection.execute("PRAGMA temp_store = MEMORY")


def _check_ours(connection: sqlite3.Connection, path: str, oldest: int = 0) -> None:
    """Raise `StoreError` unless the file is a store of this library's making.

    Pages that lead to each other in a made-up file hold rows without end: so the steps are counted.
    """
    calls = itertools.count()
    connection.set_progress_handler(lambda: next(calls) >= _MOST_STEPS // _STEPS, _STEPS)
    try:
        _check_version(connection, path, oldest)
        _check_schema(connection, path)
    except sqlite3.OperationalError as exc:
        if exc.sqlite_errorcode != sqlite3.SQLITE_INTERRUPT:
            raise
        raise StoreError(f"the schema of {path} never ends, so nothing of it was used") from exc
    finally:
        connection.set_progress_handler(None, 0)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _LONGEST_VALUE)


_MOST_STEPS = 10_000_000  # of SQLite's machine, where an honest file takes some hundred
_STEPS = 10_000  # from one look to the next
_LONGEST_SCHEMA = 1 << 20  # bytes of each text in it
_LONGEST_VALUE = 2**31 - 1  # SQLite takes what it was built with, if that is less


def _check_version(connection: sqlite3.Connection, path: str, oldest: int) -> None:
    (application,) = connection.execute("PRAGMA application_id").fetchone()
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if application != APPLICATION_ID:
        raise StoreError(f"{path} is an SQLite database, but not a store of this library")
    _refuse_newer(version, path)
    if version < oldest:
        raise StoreError(
            f"{path} has version {version}, this library reads {oldest}: open it once without"
            " read_only, which brings it up to date"
        )


def _check_schema(connection: sqlite3.Connection, path: str) -> None:
    """Raise `StoreError` unless the file has our tables, and no trigger or view.

    Before anything in it is read: a view by the name of a table may run for ever, and a trigger
    changes what is written. Tables that other programs have added do no harm.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    expected = connect_in_memory()
    try:
        for step in MIGRATIONS[:version]:
            step(expected)
        wanted = _schema_of(expected)
    finally:
        expected.close()
    found = _schema_of(connection)
    ours = {table for _, _, table, _ in wanted}
    added = [each for each in found - wanted if not _is_harmless(each, ours)]
    if wanted - found or added:
        names = sorted({name for _, name, _, _ in (wanted - found) | {*added}})
        raise StoreError(
            f"{path} has another schema than this library makes, at {', '.join(names)}: it may come"
            f" from somebody else. Nothing of it was used; {REBUILD}"
        )


def _is_harmless(each: tuple[str, str, str, str], ours: set[str]) -> bool:
    """Tell whether a definition is a plain table of another program, or an index of one."""
    kind, _, table, sql = each
    return kind in ("table", "index") and table not in ours and not sql.startswith("createvirtual")


def _schema_of(connection: sqlite3.Connection) -> set[tuple[str, str, str, str]]:
    """Return what a file defines: kind, name, its table, and SQL without quotes and spaces."""
    query = "SELECT type, name, tbl_name, sql FROM sqlite_master LIMIT 1000"
    return {
        (str(kind), str(name), str(table), _QUOTES.sub("", str(sql)).lower())
        for kind, name, table, sql in connection.execute(query)
    }


_QUOTES = re.compile(r"[\s\[\]\"`;]")


def connect_in_memory() -> sqlite3.Connection:
    """Return a connection to a database of nobody else's."""
    return OwnConnection(":memory:", isolation_level=None)


def _check_access(path: str) -> None:
    """Refuse what is not ours to write, of which SQLite says that the disk has failed."""
    for name in (path, path + "-wal"):
        if os.path.exists(name) and not os.access(name, os.R_OK | os.W_OK):
            raise StoreError(
                f"this process may not read and write {name}: give the directory to the user that"
                " the node runs as, or see why its file system is mounted read-only"
            )


def _check_header(path: str) -> None:
    """Refuse a newer version before SQLite has opened the file, for closing it may write to it."""
    with open(open_file(path), "rb") as file:
        header = file.read(_HEADER_BYTES)
    if int.from_bytes(header[_APPLICATION_AT : _APPLICATION_AT + 4], "big") == APPLICATION_ID:
        _refuse_newer(int.from_bytes(header[_VERSION_AT : _VERSION_AT + 4], "big"), path)


def _refuse_newer(version: int, path: str) -> None:
    if version > len(MIGRATIONS):
        raise StoreVersionError(
            f"{path} has version {version}, this library knows up to {len(MIGRATIONS)}: upgrade"
            " the library; nothing was changed"
        )


def _migrate(connection: sqlite3.Connection, path: str) -> None:
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if 0 < version < len(MIGRATIONS):
        _check_pages(connection, path)  # before anything is read or changed
        _checkpoint_all(connection, path)  # what a crash has left, as the older version would
        if batches.pack_log in MIGRATIONS[version:]:
            _check_room(batches.room_to_pack(connection), path)
    for step in range(version, len(MIGRATIONS)):
        if version:  # a new file is not worth a word
            _log.info("migrating store path=%s version=%d", path, step + 1)
        connection.execute("BEGIN IMMEDIATE")
        try:
            MIGRATIONS[step](connection)
            connection.execute(f"PRAGMA user_version = {step + 1}")
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            raise


def _check_room(needed: int, path: str) -> None:
    """Raise `DiskFullError` if a migration would fill the disk: half of it may be durable then."""
    free = free_bytes(path)
    if free < needed:
        raise DiskFullError(
            f"{path} is to be rewritten for this version of the library, which takes"
            f" {(needed >> 20) + 1} MB for a while, and {free >> 20} MB are free. Nothing was"
            " changed: make room and start again, or go on with the version that you had"
        )


def _checkpoint_all(connection: sqlite3.Connection, path: str) -> None:
    """Copy the whole WAL into the file, durably.

    The last owner may have died of a failed fsync, after which the kernel shows pages in the WAL
    that are not on disk. Written once more, elsewhere, they are, or there is an error.
    """
    busy, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    if busy:
        raise StoreError(f"the write-ahead log of {path} cannot be checkpointed: it is in use")


def _create_database(path: str) -> None:
    """Make an empty store under a temporary name, and rename it when it is durable."""
    wal = path + "-wal"
    if os.path.exists(wal) and os.path.getsize(wal):
        raise StoreError(
            f"{path} is missing, but its write-ahead log {wal} is there: put the file back, or"
            " remove both if this node is to be rebuilt from its peers"
        )
    make_directories(os.path.dirname(path))
    unfinished = path + ".new"
    remove_all(unfinished)  # of a crash; the lock is ours, so they are
    make_blank(unfinished)
    connection = _connect(unfinished)
    try:
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # only before the first table
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        _migrate(connection, unfinished)
        connection.execute("PRAGMA journal_mode = WAL")
    finally:
        connection.close()
    begin_mark(path)
    sync_directory(os.path.dirname(path))
    publish(unfinished, path)


def publish(unfinished: str, path: str) -> None:
    """Give a finished file its name, durably."""
    descriptor = os.open(unfinished, os.O_RDONLY)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)
    os.rename(unfinished, path)
    sync_directory(os.path.dirname(path))


def remove(path: str) -> None:
    """Remove a file if it is there."""
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass


_SUFFIXES = ("", "-journal", "-wal", "-shm")
_JOURNAL = _SUFFIXES[1]


def remove_all(path: str) -> None:
    """Remove a database with all that SQLite may have beside it."""
    for suffix in _SUFFIXES:
        remove(path + suffix)


def make_blank(path: str) -> None:
    """Make an empty file of its owner's alone; what SQLite puts beside it is so, too."""
    os.close(open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))


def _check_files(path: str) -> None:
    """Refuse what others may have put here, before SQLite opens any of it.

    Ours has a write-ahead log and never a rollback journal: SQLite would carry out what is in one,
    and remove a file that it names.
    """
    for name in (path, path + "-wal", path + "-shm"):
        check_file(name)
    if os.path.lexists(path + _JOURNAL):
        raise StoreError(
            f"{path + _JOURNAL} is there, and a store never has a rollback journal: another program"
            " made it. Nothing was opened. See where it comes from, and remove it"
        )
