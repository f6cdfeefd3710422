"""Gets the state file of a `SQLiteFSM` from a node, a backup or a plain file, and `raft export`.

A snapshot of that machine has a version header, the tables of its wrappers, and then the file.
"""

import argparse
import io
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, cast

from raft.cli import arguments as types
from raft.cli import pipes
from raft.cli.admin import CommandResult, UsageError
from raft.cli.progress import StatusLine, show_progress
from raft.client import RaftClient
from raft.encoding.sql_control import IMPORT_ID
from raft.engine.versions.tracker import Versions, read_versions, version_header
from raft.errors import RaftError, SnapshotError
from raft.ipc.backup_client import open_remote_state
from raft.messages import SnapshotReader
from raft.sessions import SESSION_TABLE_MAGIC, SHARED_STATE_MAGIC, PrefixedStream, read_rows
from raft.snapshots.archive import SQLITE_MAGIC, ProgressReader, open_backup, sync_backup_directory
from raft.snapshots.crc64 import crc64
from raft.snapshots.metadata import with_checksum
from raft.state.export import export_state, write_export
from raft.state.machine import FIRST_LINE, FIRST_LINES
from raft.state.reader import MALFORMED
from raft.types import Configuration, SnapshotMeta, one_line
from raft.util import system
from raft.util.files import open_file
from raft.util.system import sync
from raftsqlite.dumps import START_BYTES, is_dump
from raftsqlite.plain_files import Settings, make_plain, make_state

_BLOCK_BYTES = 1 << 20
_STALE = "No majority has confirmed that, so the file may be stale: see `raft doctor`"


def add_settings_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that give a plain database its `Settings`."""
    text = "how many of the application's migrations the SQLite database already has"
    parser.add_argument("--migrations", metavar="N", type=types.whole_number(0, 999_999), help=text)
    text = "enforce the foreign keys of the SQLite database, which is the default"
    parser.add_argument("--foreign-keys", action=argparse.BooleanOptionalAction, help=text)
    triggers = parser.add_mutually_exclusive_group()
    text = "let its triggers fire recursively, as those of a full-text index need"
    triggers.add_argument("--recursive-triggers", action="store_true", help=text)
    text = "do not let them, which is the default"
    triggers.add_argument("--no-recursive-triggers", action="store_true", help=text)


def read_settings(options: argparse.Namespace, *, is_plain: bool) -> Settings:
    """Return the chosen settings. Raise `UsageError` if there are any, but no plain database."""
    is_recursive = False if options.no_recursive_triggers else options.recursive_triggers or None
    if not is_plain and {options.migrations, is_recursive, options.foreign_keys} != {None}:
        raise UsageError("only a SQLite file takes --migrations, or a flag for keys or triggers")
    return Settings(options.migrations or 0, is_recursive, options.foreign_keys)


def export(client: RaftClient | None, options: argparse.Namespace) -> CommandResult:
    """Write a SQLiteFSM to a SQLite file, or a dataclass to JSON, from a node or a backup."""
    if pipes.is_stdout(options.file):
        raise UsageError("an export cannot be written to standard output: specify a file name")
    target = Path(options.file).absolute()
    _check_unused(target)
    with _folder_beside(target) as folder, show_progress(options) as line:
        path = Path(folder, "database")
        with open_state(client, options.backup, line) as (meta, snapshot, is_current):
            state = _skip_wrappers(snapshot)
            start = state.read(len(FIRST_LINE))
            if is_dataclass := start in FIRST_LINES:
                _write_json(state, path)
            else:
                _write_database(_unread(start, state), path)
        line.text = "finishing the file"
        settings = None if is_dataclass else make_plain(path)
        _publish(path, target)
    index, content = meta.index, "state" if is_dataclass else "database"
    text = f"{options.file} has the {content} up to entry {index}"
    if not is_current:
        text += f". {_STALE}"
    if settings is None:
        report = {"index": index, "may_be_stale": not is_current}
        return CommandResult(text, report, has_warning=not is_current)
    migrations, is_recursive, has_keys = settings
    flags = f" --migrations {migrations}" * (migrations > 0)
    for name, is_on in ("recursive-triggers", is_recursive), ("foreign-keys", has_keys):
        flags += {True: f" --{name}", False: f" --no-{name}", None: ""}[is_on]
    if flags:
        text += f"\nto import it, run `raft restore` with{flags}"
    data = {"index": index, "migrations": migrations, "may_be_stale": not is_current}
    data |= {"recursive_triggers": bool(is_recursive), "foreign_keys": has_keys is not False}
    return CommandResult(text, data, has_warning=not is_current)


def _check_unused(target: Path) -> None:
    # SQLite would apply the journal of an earlier database to the new one.
    for name in (f"{target}{ending}" for ending in ("", "-wal", "-journal")):
        if os.path.lexists(name):
            raise RaftError(f"{name} exists: remove it, or choose another name")


def _folder_beside(target: Path) -> tempfile.TemporaryDirectory[str]:
    try:
        return tempfile.TemporaryDirectory(".tmp", "raft-export-", target.parent)
    except OSError as error:
        raise RaftError(
            f"cannot write to {target.parent}: {error.strerror}. Choose another folder"
        ) from None


def _publish(path: Path, target: Path) -> None:
    """Give a complete file its name, unless another file has taken that name in the meantime."""
    _check_unused(target)
    try:
        os.link(path, target)
    except OSError:  # the name has just been taken, or the file system has no hard links
        _check_unused(target)
        path.rename(target)
    sync_backup_directory(target.parent)


@contextmanager
def open_state(
    client: RaftClient | None, backup: str, line: StatusLine
) -> Iterator[tuple[SnapshotMeta, SnapshotReader, bool]]:
    """Open a new snapshot of a node, or without a client a backup.

    The last value is False if the node may lack acknowledged writes.
    """
    with ExitStack() as opened:
        if client is None:
            checking = line.track(
                "opening the backup", "checking the backup", "checking the backup"
            )
            source = opened.enter_context(pipes.open_source(backup))
            meta, reader = opened.enter_context(open_backup(source, progress=checking))
            is_current = True
        else:
            line.text = "taking a snapshot"
            meta, reader, is_current = opened.enter_context(open_remote_state(client._request_once))
        progress = line.track("copying the state", "copying the state", "syncing the state")
        yield meta, ProgressReader(reader, meta.size, progress), is_current


def copy_database(snapshot: SnapshotReader, path: Path) -> None:
    """Write the state of a `SQLiteFSM` to the new file `path`."""
    _write_database(_skip_wrappers(snapshot), path)


def copy_plain_state(
    source: str | BinaryIO, path: Path, line: StatusLine, settings: Settings
) -> list[str]:
    """Write a plain database to the new file `path` as a state, and return any warnings."""
    progress = line.track("checking the database", "copying the database", "syncing the copy")
    file = Path(source) if isinstance(source, str) else source
    return list(map(one_line, make_state(file, path.absolute(), settings, progress)))


def is_database(source: str | BinaryIO) -> bool:
    """Return True if `source` is a regular file that begins like a SQLite database or a dump."""
    if not isinstance(source, str):
        return is_dump(system.pread(source.fileno(), START_BYTES, 0))
    with suppress(OSError):
        if not pipes.is_input_stream(source) and Path(source).is_file():
            with Path(source).open("rb") as file:
                return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC or is_database(file)
    return False


@contextmanager
def open_as_snapshot(
    source: str | BinaryIO, settings: Settings, line: StatusLine
) -> Iterator[tuple[SnapshotMeta, SnapshotReader, list[str]]]:
    """Convert a plain database in a temporary folder. Yield it as a snapshot, and any warnings."""
    header = version_header(Versions(own=settings.migrations, rules=settings.rules()))
    with tempfile.TemporaryDirectory(prefix="raft-import-") as folder:
        warnings = copy_plain_state(source, path := Path(folder, "state.db"), line, settings)
        with open(open_file(path), "rb") as file:
            path.unlink()  # so that a command that is killed leaves no copy
            crc = crc64(header)
            while block := file.read(_BLOCK_BYTES):
                crc = crc64(block, crc)
            meta = SnapshotMeta(IMPORT_ID, 1, 1, Configuration(), 0)
            meta = with_checksum(meta, crc, len(header) + file.tell())
            file.seek(0)
            yield meta, _unread(header, file), warnings


def _skip_wrappers(reader: SnapshotReader) -> io.BufferedReader:
    stream = _unread(b"", reader)
    read_versions(stream)
    for magic in (SESSION_TABLE_MAGIC, SHARED_STATE_MAGIC):
        if (start := stream.read(len(magic))) == magic:
            list(read_rows(stream, lambda _: ()))  # skips the table without decoding it
        else:
            stream = _unread(start, stream)
    return stream


def _write_json(lines: io.BufferedReader, path: Path) -> None:
    lines.readline()  # the defaults and types
    try:
        fields = export_state(lines)
    except (ValueError, *MALFORMED) as error:
        raise SnapshotError(f"the snapshot cannot be read: {error!r}") from error
    descriptor = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    with open(descriptor, "w", encoding="utf-8", errors="backslashreplace") as file:
        write_export(fields, file)
        sync(file.fileno())


def _write_database(stream: io.BufferedReader, path: Path) -> None:
    if stream.read(len(SQLITE_MAGIC)) != SQLITE_MAGIC:
        raise SnapshotError(
            "the state has no SQLite database, because its state machine is not a SQLiteFSM. Use"
            " `raft backup` and `raft restore` for such a state"
        )
    with open(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
        file.write(SQLITE_MAGIC)
        shutil.copyfileobj(stream, file, _BLOCK_BYTES)
        file.flush()
        sync(file.fileno())


def _unread(start: bytes, rest: SnapshotReader) -> io.BufferedReader:
    return io.BufferedReader(PrefixedStream(start, cast(BinaryIO, rest)), _BLOCK_BYTES)
