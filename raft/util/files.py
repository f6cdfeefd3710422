"""Files that only their owner may read, whose names are durable, and that are what they seem.

What a node keeps on disk is read by nobody else: files are made 0600 and directories 0700, whatever
the umask. A name that is about to be opened may have been put there by somebody else: links are not
followed, and anything but a regular file is refused before it is read, for a FIFO would block.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat

from raft.errors import StoreError
from raft.logs import get_logger

_log = get_logger(__name__)

_FILE_MODE = 0o600
_DIRECTORY_MODE = 0o700
_OTHERS_MAY_WRITE = stat.S_IWOTH
_OTHERS_MAY_READ = stat.S_IRGRP | stat.S_IROTH

_MOST_HOLES = 128 << 20  # bytes; the zeros of a real log may be holes, but there are fewer

_FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)  # macOS has it

_Path = str | os.PathLike[str]


def open_file(path: _Path, flags: int = os.O_RDONLY, *, is_ours: bool = False) -> int:
    """Open a regular file and return its descriptor; one that is made is the owner's alone.

    Never blocks. A file that is to be written to must belong to this user, or to root; with
    `is_ours` one that is read, too.

    Raises:
        OSError: it cannot be opened, is a link (ELOOP), is not a regular file (EINVAL), or belongs
            to somebody else (EPERM).
    """
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK, _FILE_MODE)
    try:
        is_ours |= flags & (os.O_WRONLY | os.O_RDWR) != 0
        _check(path, os.fstat(descriptor), is_ours=is_ours)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def read_file(path: _Path, most: int) -> bytes:
    """Return the content of a regular file; `OSError` (EFBIG) for one of more than `most` bytes."""
    with open(open_file(path), "rb") as file:
        data = file.read(most + 1)
    if len(data) > most:
        raise OSError(errno.EFBIG, f"larger than {most} bytes", os.fspath(path))
    return data


def check_holes(path: _Path, descriptor: int) -> None:
    """Raise `StoreError` for a large file that is mostly holes; call it before any reading.

    Such a file takes no room on the disk, and could ask for any amount of memory and time. Some
    holes are normal: ZFS stores zeros so, and so do `rsync -S` and `tar -S`.
    """
    size, filled, end = os.fstat(descriptor).st_size, 0, 0
    if size <= _MOST_HOLES:
        return
    try:
        while end < size:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
            filled += end - start
    except OSError as error:
        if error.errno != errno.ENXIO:  # that one says: the rest is a hole
            raise
    os.lseek(descriptor, 0, os.SEEK_SET)
    if size - filled > max(_MOST_HOLES, filled):
        raise StoreError(
            f"{os.fspath(path)} is mostly holes, {size - filled:,} of {size:,} bytes, so it was not"
            " read. If you trust it, fill them: cp --sparse=never, to a disk without compression"
        )


def check_link(path: _Path) -> None:
    """Raise `OSError` if a name is a link: one in a copied directory may lead to other data."""
    if os.path.islink(path):
        raise OSError(
            errno.ELOOP,
            f"it is a link to {os.readlink(path)}: name that place itself, or remove the link",
            os.fspath(path),
        )


def check_file(path: _Path) -> None:
    """Raise `OSError` if what a name leads to, if anything, is not a regular file of this user's.

    It is not opened. Others may have made it first, to read or replace what comes there.
    """
    try:
        found = os.lstat(path)
    except FileNotFoundError:
        return
    _check(path, found, is_ours=True)


def check_owner(path: _Path) -> None:
    """Raise `OSError` if a directory belongs to somebody else, and so what is in it."""
    _check_owner(path, os.lstat(path))


def check_directory(path: _Path) -> None:
    """Raise `OSError` if other users put files here, too: SQLite acts on what lies beside ours.

    This is about places like /tmp. Volumes of containers are often such that everybody may write
    there, and are only warned of.
    """
    found = os.stat(path)
    _check_owner(path, found)
    if found.st_mode & stat.S_ISVTX and found.st_mode & _OTHERS_MAY_WRITE:
        raise OSError(
            errno.EPERM,
            "all users share this directory: use one of your own, as ~/raft/n1",
            os.fspath(path),
        )


def _check(path: _Path, found: os.stat_result, *, is_ours: bool) -> None:
    if not stat.S_ISREG(found.st_mode):
        raise OSError(errno.EINVAL, "not a regular file", os.fspath(path))
    if is_ours:
        _check_owner(path, found)


def _check_owner(path: _Path, found: os.stat_result) -> None:
    if not _is_ours(found):
        raise OSError(
            errno.EPERM,
            f"it belongs to user {found.st_uid}, not to this process's user {os.geteuid()}: run"
            " this as its owner",
            os.fspath(path),
        )


def make_directories(path: _Path) -> None:
    """Make a directory and its parents, the owner's alone and each name durable."""
    if os.path.isdir(path):
        return
    parent = os.path.dirname(os.path.abspath(path))
    make_directories(parent)
    try:
        os.mkdir(path, _DIRECTORY_MODE)
    except FileExistsError:
        return
    sync_directory(parent)


def sync(descriptor: int) -> None:
    """Have a file reach its disk; on macOS `fsync` only hands it to the disk's own memory."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError:
            pass  # a file system that knows only the other
        else:
            return
    os.fsync(descriptor)


def sync_directory(path: _Path) -> None:
    """Make the names in a directory durable, as far as its file system can do that."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(descriptor)
    except OSError as exc:
        if exc.errno not in (errno.EINVAL, errno.ENOTSUP):  # network drives say so
            raise
    finally:
        os.close(descriptor)


def warn_of_others(directory: _Path, *files: _Path) -> None:
    """Log what others may do here: read these files, or put others in their place."""
    for path in (directory, *files):
        try:
            found = os.stat(path)
        except OSError:
            continue  # who opens it will say so
        if stat.S_ISDIR(found.st_mode):
            if not _is_ours(found):
                _log.warning(
                    "others may replace what is here: the directory belongs to user %d. Give it to"
                    " this process's user %d path=%s",
                    found.st_uid,
                    os.geteuid(),
                    path,
                )
            elif found.st_mode & _OTHERS_MAY_WRITE:
                _log.warning(
                    "others may replace what is here: anybody may write to the directory. Use one"
                    " of its own, as ~/raft/n1, or chmod o-w path=%s",
                    path,
                )
        elif found.st_mode & _OTHERS_MAY_READ:
            _log.warning("others may read the commands here: chmod 600 path=%s", path)


def warn_of_readers(path: _Path, what: str) -> None:
    """Log if others have access to a file with a key or a secret: they could pass for a server.

    Root may give this process a file through its group, as Kubernetes does.
    """
    found = os.stat(path)
    is_given = found.st_uid == 0 != os.geteuid()
    if found.st_mode & (stat.S_IRWXO if is_given else stat.S_IRWXG | stat.S_IRWXO):
        _log.warning("others may read the %s: chmod 600 path=%s", what, os.fspath(path))


def _is_ours(found: os.stat_result) -> bool:
    """Tell whether nobody but this user and root may change what is there."""
    return found.st_uid in (os.geteuid(), 0)
