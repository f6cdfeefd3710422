"""Stream backups through `-`, `/dev/stdout`, process substitution and named pipes."""

import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from raft.errors import RaftError
from raft.snapshots.archive import SQLITE_MAGIC, resolve_trusted_symlinks, symlink_chain
from raft.util import system
from raft.util.files import check_owner
from raft.util.system import sync
from raftsqlite.dumps import START_BYTES, is_dump

_STDIN_FD, _STDOUT_FD = 0, 1
_ZIP_MAGIC = b"PK"  # magic bytes at the start of a backup, which is a ZIP archive


def is_stdout(name: str) -> bool:
    """Return True if `name` refers to stdout, in which case nothing else may be printed there."""
    descriptor = _resolve_descriptor(name, _STDOUT_FD)
    return descriptor is not None and os.path.sameopenfile(descriptor, _STDOUT_FD)


def is_input_stream(name: str) -> bool:
    """Return True if `name` refers to an inherited file descriptor or a named pipe."""
    return _resolve_descriptor(name, _STDIN_FD) is not None or Path(name).is_fifo()


@contextmanager
def open_destination(name: str) -> Iterator[str | BinaryIO]:
    """Open a backup destination: yield a file object for a stream, or `name` for a normal path."""
    descriptor, path = _resolve_descriptor(name, _STDOUT_FD), Path(name)
    if descriptor is not None:
        descriptor = os.dup(descriptor)
    elif path.is_fifo() or path.is_char_device():
        path = resolve_trusted_symlinks(path)
        if path.is_fifo():
            check_owner(path)  # the pipe's owner could read the backup
        descriptor = os.open(path, os.O_WRONLY | system.PIPE_FLAGS)
    else:
        yield name
        return
    # Closed manually, because close() can fail after a write error.
    file = open(descriptor, "wb")  # noqa: SIM115
    try:
        if file.isatty():
            raise RaftError(
                "cannot write a backup to a terminal: specify a file name, or add `| gzip > FILE`"
            )
        yield file
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            sync(descriptor)
    except BaseException:
        with suppress(OSError):
            file.close()
        raise
    file.close()


@contextmanager
def open_source(name: str, *, allows_dump: bool = False) -> Iterator[str | BinaryIO]:
    """Open a backup source: yield a seekable file for a stream, or `name` for a normal path."""
    if not is_input_stream(name):
        yield name
        return
    descriptor = _resolve_descriptor(name, _STDIN_FD)
    with ExitStack() as opened:
        file = opened.enter_context(open(name if descriptor is None else os.dup(descriptor), "rb"))
        if file.isatty():
            raise RaftError(
                "cannot read a backup from a terminal: specify a file name, or pipe the"
                " backup to this command"
            )
        start = file.read(START_BYTES)
        if start.startswith(SQLITE_MAGIC):  # a stream would lack the write-ahead log
            raise RaftError("a SQLite database cannot be read from a pipe: specify its file name")
        if not (start.startswith(_ZIP_MAGIC) or (allows_dump and is_dump(start))):
            raise RaftError(
                "the input is not a backup. If it is compressed, unpack it: `zcat FILE | ...`"
                if start
                else "the input is empty: check the command before the pipe"
            )
        if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            yield file
        else:
            yield _spool_to_temp_file(start, file, opened)


def _spool_to_temp_file(start: bytes, rest: BinaryIO, opened: ExitStack) -> BinaryIO:
    """Spool a stream to an anonymous temporary file, so that it can be verified before use."""
    try:
        with tempfile.TemporaryFile() as kept:
            kept.write(start)
            shutil.copyfileobj(rest, kept)
            kept.flush()
            return opened.enter_context(open(os.dup(kept.fileno()), "rb"))
    except OSError as error:
        raise RaftError(
            f"cannot buffer the backup in {tempfile.gettempdir()} for verification: {error}. Set"
            " TMPDIR to a directory with enough free space"
        ) from error


def _resolve_descriptor(name: str, standard: int) -> int | None:
    """Return the file descriptor that `-` or a path like /dev/stdout refers to, or None.

    `-` means the descriptor `standard`. Raises `RaftError` if the descriptor was not inherited.
    """
    folder = os.path.realpath("/dev/fd")
    numbers = (
        int(each.name)
        for each in symlink_chain(Path(name))
        if each.name.isdecimal() and os.path.realpath(each.parent) == folder
    )
    descriptor = standard if name == "-" else next(numbers, None)
    if descriptor is None:
        return None
    with suppress(OSError, OverflowError):
        # A non-inheritable descriptor was opened by this process, like the socket to the node.
        if os.get_inheritable(descriptor):
            return descriptor
    raise RaftError(f"{name} is not open: redirect it in the shell, or specify a file name")
