"""File system helpers for private permissions and safe opening.

A node's data is private: files are created with mode 0600 and directories with mode 0700, even
under a permissive umask. Another user may have planted a file at a path that the node opens, so
symlinks are not followed, and anything but a regular file is rejected before it is read (a FIFO
would block).
"""

import errno
import os
import shlex
import shutil
import stat
from contextlib import suppress
from typing import BinaryIO

from raft.errors import StoreError
from raft.logs import get_logger
from raft.util import system
from raft.util.system import sync, sync_directory

_log = get_logger(__name__)

_BLOCK_BYTES = 64 * 1024
_DIRECTORY_MODE = 0o700
_OTHERS_MAY_WRITE = stat.S_IWOTH
_OTHERS_MAY_READ = stat.S_IRGRP | stat.S_IROTH

# Bytes of holes that are always accepted in a sparse file. The preallocated zeros of a real log may
# be stored as holes, but stay below this limit.
_MAX_HOLE_BYTES = 128 << 20

_Path = str | os.PathLike[str]


def open_file(path: _Path, flags: int = os.O_RDONLY, *, require_owner: bool = False) -> int:
    """Open a regular file and return its descriptor. A new file gets mode 0600.

    Never blocks. A file opened for writing must be owned by the current user or by root.
    `require_owner` applies the same check to a file opened for reading.

    Raises:
        OSError: the file cannot be opened, is a symlink (ELOOP), is not a regular file (EINVAL), or
            is owned by another user (EPERM).
    """
    descriptor = system.open_private(path, flags)
    try:
        require_owner |= flags & (os.O_WRONLY | os.O_RDWR) != 0
        _check_regular_file(path, os.fstat(descriptor), require_owner=require_owner)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def read_file(path: _Path, max_bytes: int) -> bytes:
    """Read a whole regular file. Raise `OSError` (EFBIG) if it exceeds the size limit."""
    with open(open_file(path), "rb") as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise OSError(errno.EFBIG, f"larger than {max_bytes} bytes", os.fspath(path))
    return data


def check_not_sparse(path: _Path, descriptor: int) -> None:
    """Raise `StoreError` for a large sparse file that is mostly holes. Call this before reading.

    Such a file uses no disk space, but reading it could take unbounded memory and time. Some holes
    are normal, because ZFS, `rsync -S` and `tar -S` store zeros as holes.
    """
    size = os.fstat(descriptor).st_size
    if size <= _MAX_HOLE_BYTES:
        return
    filled = system.allocated_bytes(descriptor, size)
    if size - filled > max(_MAX_HOLE_BYTES, filled):
        raise StoreError(
            f"refusing to read a sparse file: {os.fspath(path)} is mostly holes ({size - filled:,}"
            f" of {size:,} bytes are unallocated). If you trust it, copy it with `cp"
            " --sparse=never` to a file system without compression"
        )


def check_not_symlink(path: _Path) -> None:
    """Raise `OSError` if `path` is a symlink, which could point to unrelated data after a copy."""
    if os.path.islink(path):
        raise OSError(
            errno.ELOOP,
            f"it is a link to {os.readlink(path)}: use the target path, or remove the link",
            os.fspath(path),
        )


def check_file(path: _Path) -> None:
    """Raise `OSError` if `path` exists and is not a regular file owned by this user or root.

    The file is not opened. Another user could have created it in advance, in order to read or
    replace the data written to it.
    """
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return
    _check_regular_file(path, status, require_owner=True)


def check_owner(path: _Path) -> None:
    """Raise `OSError` unless `path` is owned by this user or root. Symlinks are not followed."""
    _check_owner(path, os.lstat(path))


def check_directory(path: _Path) -> None:
    """Raise `OSError` if a directory belongs to another user, or is shared like /tmp.

    SQLite acts on files next to the database, so other users must not create files there. A
    world-writable directory without the sticky bit is accepted, because container volumes often
    have that mode; `warn_if_insecure` logs a warning for it.
    """
    status = os.stat(path)
    _check_owner(path, status)
    if status.st_mode & stat.S_ISVTX and status.st_mode & _OTHERS_MAY_WRITE:
        raise OSError(
            errno.EPERM,
            "all users share this directory: use a private one, such as ~/raft/n1",
            os.fspath(path),
        )


def _check_regular_file(path: _Path, status: os.stat_result, *, require_owner: bool) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise OSError(errno.EINVAL, "not a regular file", os.fspath(path))
    if require_owner:
        _check_owner(path, status)


def _check_owner(path: _Path, status: os.stat_result) -> None:
    if not _has_trusted_owner(status):
        advice = ""
        if stat.S_ISDIR(status.st_mode):
            command = f"chown -R {system.user_id()} {shlex.quote(os.path.abspath(path))}"
            advice = f". If the service's user has changed, run `{command}` as root"
        raise OSError(
            errno.EPERM,
            f"it belongs to user {status.st_uid}, not to this process's user {system.user_id()}:"
            f" run this as its owner{advice}",
            os.fspath(path),
        )


def make_directories(path: _Path) -> None:
    """Durably create a directory and any missing parents, with mode 0700."""
    if os.path.isdir(path):
        return
    parent = os.path.dirname(os.path.abspath(path))
    make_directories(parent)
    try:
        os.mkdir(path, _DIRECTORY_MODE)
    except FileExistsError:
        return
    sync_directory(parent)


def copy_file(source: _Path, target: _Path) -> None:
    """Copy a file to a new one, and sync that. The caller must sync the directory."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    with open(open_file(source), "rb") as old, open(open_file(target, flags), "wb") as new:
        shutil.copyfileobj(old, new)
        new.flush()
        sync(new.fileno())


def warn_if_insecure(directory: _Path, *files: _Path) -> None:
    """Log a warning if other users can read `files`, or can replace files in `directory`."""
    for path in (directory, *files) if system.HAS_FILE_MODES else ():
        try:
            status = os.stat(path)
        except OSError:
            continue  # the code that opens the path reports the error
        if stat.S_ISDIR(status.st_mode):
            if not _has_trusted_owner(status):
                _log.warning(
                    "directory belongs to user %d, who can replace its files (change its owner to"
                    " user %d, who runs this process) path=%s",
                    status.st_uid,
                    system.user_id(),
                    path,
                )
            elif status.st_mode & _OTHERS_MAY_WRITE:
                _log.warning(
                    "directory is world-writable, so other users can replace its files (fix with"
                    " chmod o-w, or use a private directory such as ~/raft/n1) path=%s",
                    path,
                )
        elif status.st_mode & _OTHERS_MAY_READ:
            _log.warning("data file is readable by other users (fix with chmod 600) path=%s", path)


def warn_if_secret_exposed(path: _Path, what: str) -> None:
    """Log a warning if other users can access a key or secret, and so impersonate a server.

    Group access to a file owned by root is allowed, because Kubernetes mounts secrets that way.
    """
    status = os.stat(path)
    is_mounted_by_root = status.st_uid == 0 != system.user_id()
    exposing = stat.S_IRWXO if is_mounted_by_root else stat.S_IRWXG | stat.S_IRWXO
    if system.HAS_FILE_MODES and status.st_mode & exposing:
        _log.warning(
            "the %s is readable by other users (fix with chmod 600) path=%s", what, os.fspath(path)
        )


def _has_trusted_owner(status: os.stat_result) -> bool:
    """Return True if the file is owned by the current user or by root."""
    return status.st_uid in (system.user_id(), 0)


def read_limited(file: BinaryIO, limit: int) -> bytes | None:
    """Read a buffered file or pipe to its end. Return None as soon as it exceeds `limit` bytes."""
    with suppress(OSError):  # it may have no descriptor
        if os.fstat(file.fileno()).st_size - file.tell() > limit:
            return None
    data = bytearray()
    while len(data) <= limit:
        block = file.read(_BLOCK_BYTES)  # `read(limit)` would allocate that much for any input
        data += block
        if len(block) < _BLOCK_BYTES:  # a terminal reports its end only once
            break
    return bytes(data) if len(data) <= limit else None
