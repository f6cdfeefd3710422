"""One file with a snapshot, its metadata and its checksum: to keep elsewhere, and to restore from.

The file is a plain zip archive, not compressed, of `state.bin` and `meta.json`, as a directory of
`FileSnapshotStore` holds them: `unzip` and the original's tools read it.
"""

from __future__ import annotations

import errno
import fcntl
import io
import os
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, BinaryIO, cast

from raft.errors import NothingNewToSnapshotError, SnapshotCorruptError, SnapshotError
from raft.messages import SnapshotReader
from raft.node import Raft
from raft.runtime import THREADS
from raft.snapshots.crc64 import CheckedReader, crc64
from raft.snapshots.metadata import (
    MOST_METADATA,
    decode_metadata,
    encode_metadata,
    with_checksum,
)
from raft.types import SnapshotMeta
from raft.util.files import check_owner, open_file, sync, sync_directory

__all__ = ["open_backup", "restore_backup", "save_backup", "write_backup"]

_META, _STATE = "meta.json", "state.bin"
_UNFINISHED = f"*.{'[0-9a-f]' * 16}.tmp"
_LONGEST_PAUSE = 600.0  # seconds in which a backup writes nothing; earlier releases take no lock
_MOST_LINKS = 40  # as Linux has it
_NAME_AT = 30  # where an archive has the name of its first file
_BLOCK = 1 << 18  # bytes copied at a time
_BOUNDED = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)  # reading n bytes unfolds no more of these
_LONGEST_TABLE = 64 * 1024  # bytes; a backup has two files

Place = str | os.PathLike[str] | BinaryIO
"""Where a backup is: the name of a file, or a file that is open for bytes, and stays so."""


def save_backup(node: Raft, path: Place) -> SnapshotMeta:
    """Have a node take a snapshot, and write it to one file; return what it covers.

    Blocks until the file is durable. Any node may be asked; a follower's snapshot may lack what the
    leader has just committed. The file takes the place of another one only when it is complete.
    To an open file, which may be a pipe, the backup is only written and flushed.

    Raises:
        NothingNewToSnapshotError: the state machine has no state yet.
        SnapshotError: the snapshot could not be taken, or the file could not be written.
    """
    meta, reader = open_state(node)
    with closing(reader):
        return write_backup(meta, reader, path)


def open_state(node: Raft) -> tuple[SnapshotMeta, SnapshotReader]:
    """Have a node take a snapshot, and open it; raises as `save_backup`."""
    future = node.snapshot()
    try:
        future.result()
        meta, reader = future.open()
    except NothingNewToSnapshotError:
        meta, reader = node._open_newest_snapshot()  # which the state was restored from
    return replace(meta, cluster_id=node.cluster_id() or ""), reader


def write_backup(meta: SnapshotMeta, reader: SnapshotReader, path: Place) -> SnapshotMeta:
    """Write what `SnapshotFuture.open` or `SnapshotStore.open` returned to one file.

    Returns the metadata with the size and the checksum of what was written. A link of this user or
    of root stays, and the file that it leads to is written.

    Raises:
        SnapshotCorruptError: what was read does not match `meta.checksum`.
        SnapshotError: the file could not be written, or is there and is neither empty nor a backup.
            Then it is as it was.
    """
    if not isinstance(path, str | os.PathLike):
        with _explained("cannot write the backup"):
            return _write(meta, reader, cast(BinaryIO, _Onward(path)))
    failure = f"cannot write the backup {os.fspath(path)}"
    with _explained(failure):
        final = follow_own_links(Path(path))
        _check_name(Path(path), final)
        _remove_leftovers(final)
    chance = THREADS.random_bytes(8).hex()  # another backup may be written to the same path
    unfinished = final.with_name(f"{final.name}.{chance}.tmp")
    try:
        with _explained(failure):
            with open(open_file(unfinished, os.O_RDWR | os.O_CREAT | os.O_EXCL), "w+b") as file:
                _lock(file)
                written = _write(meta, reader, file)
                sync(file.fileno())
            os.replace(unfinished, final)
            _sync_name(final.parent)
    finally:
        with suppress(OSError):
            unfinished.unlink()
    return written


@contextmanager
def open_backup(path: Place) -> Iterator[tuple[SnapshotMeta, SnapshotReader]]:
    """Open a backup for `with`: its metadata, and a reader of its content, checked as a whole.

    It is read twice, so an open file must be able to seek.

    Raises:
        SnapshotCorruptError: the content is not what was written.
        SnapshotError: there is no such file, it cannot be read, or it is not a backup.
    """
    is_named = isinstance(path, str | bytes | os.PathLike)
    name = f"the backup {os.fsdecode(cast(str, path))}" if is_named else "the backup"
    with ExitStack() as stack:
        with _explained(f"cannot read {name}"):
            if isinstance(path, str | bytes | os.PathLike):
                file = stack.enter_context(_Archive(io.FileIO(open_file(os.path.realpath(path)))))
            elif path.seekable():
                file = _Archive(cast(io.RawIOBase, path))
                stack.callback(file.detach)
            else:
                raise SnapshotError("cannot read a backup from a pipe: copy it to a file first")
            archive = stack.enter_context(zipfile.ZipFile(file))
            file.is_open = True
            if (
                archive.getinfo(_STATE).compress_type != zipfile.ZIP_STORED
                or archive.getinfo(_META).compress_type not in _BOUNDED
            ):
                raise SnapshotCorruptError(  # a few bytes may unfold to terabytes
                    f"{name} is compressed: unpack it, and pack it with `zip -0`"
                )
            with archive.open(_META) as packed:  # a small archive may hold a very large one
                meta, crc = decode_metadata(packed.read(MOST_METADATA))
            if crc is None:
                raise SnapshotCorruptError(f"{name} is not complete")
            meta = with_checksum(meta, crc)
            with archive.open(_STATE) as content:
                checked = CheckedReader(content, meta)
                while checked.read(_BLOCK):
                    pass
            content = stack.enter_context(archive.open(_STATE))
        yield meta, content


def restore_backup(node: Raft, path: Place, timeout: float | None = None) -> SnapshotMeta:
    """Replace the state of the whole cluster by a backup, on the leader; see `Raft.restore`.

    Returns what the backup covers. Raises what `open_backup` and `Raft.restore` do.
    """
    with open_backup(path) as (meta, reader):
        node.restore(meta, reader, timeout)
        return meta


def names_of(path: Path) -> Iterator[Path]:
    """Yield a name, and as long as that is a link, the name that it leads to."""
    for _ in range(_MOST_LINKS):
        yield path
        if not path.is_symlink():
            return
        path = path.parent / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), os.fspath(path))


def follow_own_links(path: Path) -> Path:
    """Return where a name leads. `OSError` at another user's link, which could lead anywhere."""
    *links, final = names_of(path)
    for link in links:
        check_owner(link)
    return final


def _check_name(path: Path, final: Path) -> None:
    """Raise `SnapshotError` if something would be lost that is not a backup."""
    if not path.exists():
        return
    names: list[str] = []
    with suppress(zipfile.BadZipFile, OSError):
        if final.is_file():
            if not final.stat().st_size:  # as `mktemp` makes it
                return
            with zipfile.ZipFile(final) as archive:
                names = archive.namelist()
    if not {_META, _STATE} <= set(names):
        raise SnapshotError(f"{path} is there, and is not a backup: choose another name")


def _remove_leftovers(final: Path) -> None:
    """Remove what killed backups have left in the folder: as a rule each has another name."""
    for left in final.parent.glob(_UNFINISHED):
        with suppress(OSError), open(open_file(left, is_ours=True), "rb") as file:
            age = THREADS.wall_time_ns() / 1e9 - os.fstat(file.fileno()).st_mtime
            start = file.read(_NAME_AT + len(_STATE))  # other programs have such names, too
            is_backup = start.startswith(b"PK") and start[_NAME_AT:] == _STATE.encode()
            has_this_name = left.name.rsplit(".", 2)[0] == final.name
            if (is_backup or has_this_name) and age > _LONGEST_PAUSE and _lock(file):
                left.unlink()


def _lock(file: IO[bytes]) -> bool:
    """Lock an unfinished backup until it is closed; False if its writer still has it."""
    try:
        fcntl.flock(file, (fcntl.LOCK_EX if file.writable() else fcntl.LOCK_SH) | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)  # some network drives have no locks
    return True


def _sync_name(folder: Path) -> None:
    """Make the name of a backup durable, where the file system can."""
    try:
        sync_directory(folder)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some network drives cannot
            raise


def _write(meta: SnapshotMeta, reader: SnapshotReader, file: IO[bytes]) -> SnapshotMeta:
    source = CheckedReader(reader, meta) if meta.checksum else reader
    crc = size = 0
    with zipfile.ZipFile(file, "w", zipfile.ZIP_STORED) as archive:
        with archive.open(_STATE, "w", force_zip64=True) as content:
            file.flush()  # by this beginning a leftover is known
            while block := source.read(_BLOCK):
                content.write(block)
                crc = crc64(block, crc)
                size += len(block)
        written = with_checksum(meta, crc, size)
        archive.writestr(_META, encode_metadata(written, crc))  # last: without it nothing is whole
    file.flush()
    return written


class _Onward:
    """A file that `zipfile` cannot seek in: one opened by `>>` or by `gzip` only pretends to."""

    def __init__(self, file: BinaryIO) -> None:
        self.write, self.flush = file.write, file.flush


class _Archive(io.BufferedReader):
    """An archive's file. A table of contents that is much longer than a backup's is not read."""

    is_open = False

    def read(self, size: int | None = -1, /) -> bytes:
        if not self.is_open and size is not None and size > _LONGEST_TABLE:
            raise zipfile.BadZipFile("it has too many files")
        return super().read(size)


@contextmanager
def _explained(what: str) -> Iterator[None]:
    """Turn what the file system and the archive say into a `SnapshotError`."""
    try:
        yield
    except (
        zipfile.BadZipFile,
        zlib.error,
        KeyError,
        EOFError,
        RuntimeError,  # an archive with a password; NotImplementedError is one, too
    ) as exc:
        raise SnapshotCorruptError(f"{what}: it is not a whole backup: {exc}") from exc
    except OSError as exc:
        raise SnapshotError(f"{what}: {exc}") from exc
