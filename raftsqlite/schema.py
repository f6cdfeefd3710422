"""Creating, opening, validating and migrating the database file of a `SQLiteStore`.

Any SQLite tool can read the file while the node is stopped:

    sqlite-utils rows raft.db log --limit 5
"""

import itertools
import os
import re
import shutil
import sqlite3
import sysconfig
import tempfile
from urllib.parse import quote

from raft.errors import StoreError, StoreVersionError
from raft.logs import get_logger
from raft.util.files import check_file, make_directories, open_file
from raft.util.system import sync, sync_directory
from raftsqlite import batches
from raftsqlite.high_water_mark import StorePosition, create_mark_file
from raftsqlite.keys import check_key
from raftsqlite.locking import REBUILD_ADVICE, close_and_release, prevent_finalization
from raftsqlite.migrations import MIGRATIONS, check_free_space

_log = get_logger(__name__)

APPLICATION_ID = 0x72616674  # ASCII "raft"; identifies a database as a store of this library

# Size of the SQLite file header, and the offsets of user_version and application_id in it.
_HEADER_BYTES, _USER_VERSION_OFFSET, _APPLICATION_ID_OFFSET = 100, 60, 68

_WAL_LIMIT = 16 << 20  # bytes; SQLite truncates a larger WAL to this size when it resets the WAL


def open_database(path: str, *, unsafe_no_sync: bool) -> sqlite3.Connection:
    """Open the database, creating or migrating it if needed, and make its contents durable.

    The caller must hold the lock file, and must have no other connection to the database.
    """
    _check_files(path)
    if not os.path.exists(path):
        _create_database(path)
    _check_access(path)
    _check_header(path)
    connection = _connect(path)
    prevent_finalization(connection)
    try:
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        _validate_store(connection, path)
        _configure(connection, "OFF" if unsafe_no_sync else "FULL")
        _migrate(connection, path)
        _checkpoint_all(connection, path)
        sync_directory(os.path.dirname(path))  # make the WAL's directory entry durable
    except BaseException:
        close_and_release(connection)
        raise
    return connection


def open_read_only(path: str) -> sqlite3.Connection:
    """Open an existing database without writing to it or to its write-ahead log.

    The caller must hold the lock file. If a crash left a write-ahead log, SQLite creates an index
    file next to it, which the next writer removes. If the directory is not writable, as on a
    read-only mount, both files are copied to a temporary directory and read from there.
    """
    _check_files(path)
    _check_header(path)
    wal = path + "-wal"
    if not os.path.exists(wal) or not os.path.getsize(wal):
        return _validate_read_only(_connect(f"file:{quote(path)}?mode=ro&immutable=1"), path)
    if os.access(os.path.dirname(path), os.W_OK):
        return _validate_read_only(_connect(f"file:{quote(path)}?mode=ro"), path)
    with tempfile.TemporaryDirectory(prefix="raft-") as directory:
        copy = os.path.join(directory, "copy.db")
        shutil.copyfile(path, copy)
        shutil.copyfile(wal, copy + "-wal")
        # After the first read SQLite has all its files open, so the directory can be deleted.
        return _validate_read_only(_connect(f"file:{quote(copy)}?mode=ro"), path)


def _validate_read_only(connection: sqlite3.Connection, path: str) -> sqlite3.Connection:
    """Verify that a read-only connection is to a store with the current schema, and return it."""
    prevent_finalization(connection)
    try:
        _validate_store(connection, path, min_version=len(MIGRATIONS))
    except BaseException:
        close_and_release(connection)
        raise
    return connection


def check_content(connection: sqlite3.Connection, path: str) -> None:
    """Raise `StoreError` if a database page or a stable-store key is corrupt.

    Log entries are not verified here; their checksums are checked when they are read. This reads
    the whole file, at a few hundred megabytes per second if the disk allows.
    """
    _check_pages(connection, path)
    rows = connection.execute("SELECT kind, key, value, checksum FROM stable").fetchall()
    for kind, key, value, checksum in rows:
        check_key(kind, key, value, checksum, path)


def _check_pages(connection: sqlite3.Connection, path: str) -> None:
    (fault,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    if fault != "ok":
        what = fault.splitlines()[-1]  # skip the heading line of SQLite's report
        raise StoreError(f"{path} is damaged ({what}): {REBUILD_ADVICE}")


SEQUENCE_KEY = ("store", b"sequence")
"""The kind and key of the row that stores `StorePosition.sequence` for the high-water mark."""


def read_position(connection: sqlite3.Connection) -> StorePosition:
    """Return the store's current position: its sequence number and last log index."""
    (sequence,) = connection.execute(
        "SELECT (SELECT value FROM stable WHERE kind = ? AND key = ?)", SEQUENCE_KEY
    ).fetchone()
    return StorePosition(sequence or 0, batches.index_range(connection)[1])


# Free-threaded Python delays freeing objects that another thread created, and SQLite keeps a closed
# file locked until its last statement is freed. So disable the statement cache on those builds.
_CACHED_STATEMENTS = 0 if sysconfig.get_config_var("Py_GIL_DISABLED") else 256


class UninstrumentedConnection(sqlite3.Connection):
    """A real SQLite connection, created without `sqlite3.connect` to avoid instrumentation.

    The proxy that OpenTelemetry returns from `sqlite3.connect` cannot be the target of a backup,
    and cannot be protected from finalization in a forked child.
    """


def _connect(path: str) -> sqlite3.Connection:
    connection = UninstrumentedConnection(
        path,
        uri=path.startswith("file:"),  # file paths are absolute, so only a URI has this prefix
        timeout=0,  # fail at once if another process has the database locked
        isolation_level=None,  # the store begins and commits transactions explicitly
        check_same_thread=False,  # the store's lock serializes access
        cached_statements=_CACHED_STATEMENTS,
    )
    # A crafted schema can be gigabytes long. `_validate_store` lifts this limit after validation.
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _MAX_SCHEMA_BYTES)
    # The file is not validated yet, so do not let its schema call unsafe SQL functions.
    connection.execute("PRAGMA trusted_schema = OFF")
    # One flipped bit can turn a BLOB into invalid TEXT. Decode leniently, so that the code that
    # reads the row reports the corruption instead of the sqlite3 module.
    connection.text_factory = lambda text: text.decode(errors="replace")
    return connection


def _configure(connection: sqlite3.Connection, synchronous: str) -> None:
    (mode,) = connection.execute("PRAGMA journal_mode = WAL").fetchone()
    if mode != "wal":
        raise StoreError(
            f"the file system does not support a write-ahead log (journal mode {mode})"
        )
    connection.execute(f"PRAGMA synchronous = {synchronous}")
    connection.execute("PRAGMA fullfsync = ON")  # on macOS, a plain fsync does not reach the disk
    # Keep checkpoints out of commits. `SQLiteStore.maintain` runs them instead.
    connection.execute("PRAGMA wal_autocheckpoint = 0")
    connection.execute(f"PRAGMA journal_size_limit = {_WAL_LIMIT}")
    connection.execute("PRAGMA secure_delete = OFF")  # do not spend time zeroing freed pages
    # Otherwise a large transaction also writes to the system's temporary directory, where it can
    # fail.
    connection.execute("PRAGMA temp_store = MEMORY")


def _validate_store(connection: sqlite3.Connection, path: str, min_version: int = 0) -> None:
    """Raise `StoreError` unless the database is a store that this library created.

    `min_version` is the lowest acceptable schema version. In a crafted file, a cycle of pages can
    yield rows forever, so the number of SQLite instructions is limited.
    """
    calls = itertools.count()
    connection.set_progress_handler(
        lambda: next(calls) >= _MAX_VM_STEPS // _PROGRESS_INTERVAL_STEPS, _PROGRESS_INTERVAL_STEPS
    )
    try:
        _check_version(connection, path, min_version)
        _check_schema(connection, path)
    except sqlite3.OperationalError as exc:
        if exc.sqlite_errorcode != sqlite3.SQLITE_INTERRUPT:
            raise
        raise StoreError(
            f"cannot open {path}: reading its schema exceeded the step limit for SQLite queries,"
            " so the file may be corrupt"
        ) from exc
    finally:
        connection.set_progress_handler(None, 0)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _MAX_VALUE_BYTES)


# Limit on SQLite VM instructions while a schema is validated. A valid file needs a few hundred.
_MAX_VM_STEPS = 10_000_000
_PROGRESS_INTERVAL_STEPS = 10_000  # SQLite VM instructions between calls to the progress handler
_MAX_SCHEMA_BYTES = 1 << 20  # maximum bytes per string or blob until the schema is validated
_MAX_VALUE_BYTES = 2**31 - 1  # bytes; SQLite lowers this to its compile-time limit


def _check_version(connection: sqlite3.Connection, path: str, min_version: int) -> None:
    (application,) = connection.execute("PRAGMA application_id").fetchone()
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if application != APPLICATION_ID:
        raise StoreError(f"{path} is an SQLite database, but not a store created by this library")
    _reject_newer_version(version, path)
    if version < min_version:
        raise StoreError(
            f"{path} has schema version {version}, expected {min_version}: open it once without"
            " read_only to migrate it"
        )


def _check_schema(connection: sqlite3.Connection, path: str) -> None:
    """Raise `StoreError` unless the database has the expected schema and no extra trigger or view.

    Call this before reading any table: a view with the name of a table could run forever, and a
    trigger could alter writes. Ordinary tables that other applications have added are allowed.
    """
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    expected = connect_in_memory()
    try:
        for step in MIGRATIONS[:version]:
            step(expected)
        wanted = _read_schema(expected)
    finally:
        expected.close()
    actual = _read_schema(connection)
    store_tables = {table for _, _, table, _ in wanted}
    added = [each for each in actual - wanted if not _is_unrelated_table(each, store_tables)]
    if wanted - actual or added:
        names = sorted({name for _, name, _, _ in (wanted - actual) | {*added}})
        raise StoreError(
            f"{path} has an unexpected schema (differences: {', '.join(names)}), so another program"
            f" may have modified it. Its data was not used; {REBUILD_ADVICE}"
        )


def _is_unrelated_table(definition: tuple[str, str, str, str], store_tables: set[str]) -> bool:
    """Return True if a schema object is another application's ordinary table or index."""
    kind, _, table, sql = definition
    return (
        kind in ("table", "index")
        and table not in store_tables
        and not sql.startswith("createvirtual")
    )


def _read_schema(connection: sqlite3.Connection) -> set[tuple[str, str, str, str]]:
    """Return (type, name, table, SQL) for each schema object, with the SQL normalized."""
    query = "SELECT type, name, tbl_name, sql FROM sqlite_master LIMIT 1000"
    return {
        (str(kind), str(name), str(table), _QUOTES_AND_SPACES.sub("", str(sql)).lower())
        for kind, name, table, sql in connection.execute(query)
    }


_QUOTES_AND_SPACES = re.compile(r"[\s\[\]\"`;]")


def connect_in_memory() -> sqlite3.Connection:
    """Return a connection to a new, private in-memory database."""
    return UninstrumentedConnection(":memory:", isolation_level=None)


def _check_access(path: str) -> None:
    """Raise `StoreError` if this process cannot read and write the database files.

    SQLite would report missing permissions as a disk failure.
    """
    for name in (path, path + "-wal"):
        if os.path.exists(name) and not os.access(name, os.R_OK | os.W_OK):
            raise StoreError(
                f"this process lacks permission to read and write {name}: make the node's user the"
                " owner of the directory, or check whether the file system is mounted read-only"
            )


def _check_header(path: str) -> None:
    """Raise `StoreVersionError` if the file header shows a newer schema version.

    This runs before SQLite opens the file, because even closing a connection may write to it.
    """
    with open(open_file(path), "rb") as file:
        header = file.read(_HEADER_BYTES)
    if (
        int.from_bytes(header[_APPLICATION_ID_OFFSET : _APPLICATION_ID_OFFSET + 4], "big")
        == APPLICATION_ID
    ):
        _reject_newer_version(
            int.from_bytes(header[_USER_VERSION_OFFSET : _USER_VERSION_OFFSET + 4], "big"), path
        )


def _reject_newer_version(version: int, path: str) -> None:
    if version > len(MIGRATIONS):
        raise StoreVersionError(
            f"{path} has version {version}, but this library only supports versions up to"
            f" {len(MIGRATIONS)}: upgrade the library; nothing was changed"
        )


def _migrate(connection: sqlite3.Connection, path: str) -> None:
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if 0 < version < len(MIGRATIONS):
        # Detect corruption before the migration reads or changes data.
        _check_pages(connection, path)
        _checkpoint_all(connection, path)  # recover a leftover WAL under the schema that wrote it
        check_free_space(connection, version, path)
    for step in range(version, len(MIGRATIONS)):
        if version:  # do not log the initial setup of a new file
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


def _checkpoint_all(connection: sqlite3.Connection, path: str) -> None:
    """Durably checkpoint the whole WAL into the database file.

    The previous process may have exited after a failed fsync. The page cache can then show WAL
    pages that never reached the disk. Writing them to the database file either makes them durable
    or raises an error.
    """
    busy, _, _ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    if busy:
        raise StoreError(f"the write-ahead log of {path} cannot be checkpointed: it is in use")


def _create_database(path: str) -> None:
    """Create an empty store under a temporary name, and rename it to `path` once it is durable."""
    wal = path + "-wal"
    if os.path.exists(wal) and os.path.getsize(wal):
        raise StoreError(
            f"{path} is missing, but its write-ahead log {wal} is there: put the file back, or"
            " remove both if this node is to be rebuilt from its peers"
        )
    make_directories(os.path.dirname(path))
    temp_path = path + ".new"
    # A crash may have left these files. They are safe to delete while the lock file is held.
    remove_database_files(temp_path)
    create_empty_file(temp_path)
    connection = _connect(temp_path)
    try:
        # Must be set before the first table is created.
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
        connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        _migrate(connection, temp_path)
        connection.execute("PRAGMA journal_mode = WAL")
    finally:
        connection.close()
    create_mark_file(path)
    sync_directory(os.path.dirname(path))
    rename_durably(temp_path, path)


def rename_durably(temp_path: str, path: str) -> None:
    """Sync the file `temp_path`, rename it to `path`, and sync the directory."""
    descriptor = open_file(temp_path, os.O_RDWR)  # Windows syncs only a writable file
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)
    os.replace(temp_path, path)
    sync_directory(os.path.dirname(path))


def remove_if_exists(path: str) -> None:
    """Remove a file if it exists."""
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass


_SUFFIXES = ("", "-journal", "-wal", "-shm")
_JOURNAL_SUFFIX = _SUFFIXES[1]


def remove_database_files(path: str) -> None:
    """Remove a database file and its -journal, -wal and -shm files."""
    for suffix in _SUFFIXES:
        remove_if_exists(path + suffix)


def create_empty_file(path: str) -> None:
    """Create an empty file with mode 0600. SQLite gives its auxiliary files the same mode."""
    os.close(open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))


def _check_files(path: str) -> None:
    """Reject files that another user or program may have planted, before SQLite opens them.

    A store uses a write-ahead log and never a rollback journal. If a journal existed, SQLite would
    replay it, and would delete a file that the journal names.
    """
    for name in (path, path + "-wal", path + "-shm"):
        check_file(name)
    if os.path.lexists(path + _JOURNAL_SUFFIX):
        raise StoreError(
            f"{path + _JOURNAL_SUFFIX} exists, but a store never has a rollback journal, so another"
            " program created it. The store was not opened. Check the file's origin, and remove it"
        )
