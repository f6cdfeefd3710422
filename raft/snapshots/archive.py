"""Reads and writes backup files. `raft.backup` describes the format, and is the public module."""

import errno
import io
import os
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, BinaryIO, cast

from raft.errors import (
    SnapshotCorruptError,
    SnapshotError,
)
from raft.messages import SnapshotReader
from raft.runtime import THREADS
from raft.snapshots.crc64 import CheckedReader, crc64
from raft.snapshots.metadata import (
    MAX_METADATA_BYTES,
    decode_metadata,
    encode_metadata,
    with_checksum,
)
from raft.types import SnapshotMeta
from raft.util import system
from raft.util.files import check_owner, open_file
from raft.util.system import sync, sync_directory

SQLITE_MAGIC = b"SQLite format 3\0"
"""The start of every SQLite database."""

_META_FILE, _STATE_FILE = "meta.json", "state.bin"
_TEMP_FILE_GLOB = f"*.{'[0-9a-f]' * 16}.tmp"
# Seconds without a write after which a temporary backup file counts as abandoned. The file lock
# alone is not enough, because some network file systems have no locks.
_ABANDONED_AFTER_SECONDS = 600.0
_MAX_SYMLINKS = 40  # maximum length of a symlink chain; the same limit as in Linux
_ZIP_NAME_OFFSET = 30  # byte offset of the first member's name in a zip archive
_BLOCK_BYTES = 1 << 18  # bytes copied at a time
# Compression methods for which reading n bytes decompresses no more than n bytes.
_SAFE_COMPRESSION_TYPES = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
_GZIP_MAGIC = b"\x1f\x8b"
# Maximum bytes of the zip central directory; a backup has two members. The limit must also admit
# the 65,557 bytes that `zipfile` reads to find the end of an archive.
_MAX_ZIP_DIRECTORY_BYTES = 80 * 1024

PathOrFile = str | os.PathLike[str] | BinaryIO
"""The location of a backup: a path, or an open binary file, which is left open."""

Progress = Callable[[int, int], None]
"""A callback that receives the number of bytes processed so far, and the total."""


class ProgressReader:
    """Wraps a snapshot reader, and reports to `progress` after each read."""

    def __init__(self, reader: SnapshotReader, total: int, progress: Progress | None) -> None:
        self._reader = reader
        self._total = total
        self._progress = progress
        self._count = 0

    def read(self, size: int = -1, /) -> bytes:
        """Read from the wrapped reader."""
        data = self._reader.read(size)
        self._count += len(data)
        if self._progress is not None:
            self._progress(self._count, self._total)
        return data

    def close(self) -> None:
        """Close the wrapped reader."""
        self._reader.close()


def write_backup(meta: SnapshotMeta, reader: SnapshotReader, path: PathOrFile) -> SnapshotMeta:
    """Write a snapshot, as returned by `SnapshotFuture.open` or `SnapshotStore.open`, to a backup.

    Return the metadata with the size and checksum of the written content. If `path` is a symlink
    owned by this user or by root, the link is kept and its target is written.

    Raises:
        SnapshotCorruptError: the content of `reader` does not match `meta.checksum`.
        SnapshotError: the file could not be written, or it already exists and is neither empty nor
            a backup. An existing file is left unchanged.
    """
    if not isinstance(path, str | os.PathLike):
        with _translate_errors("cannot write the backup"):
            return _write_archive(meta, reader, cast(BinaryIO, _UnseekableWriter(path)))
    failure = f"cannot write the backup {os.fspath(path)}"
    with _translate_errors(failure):
        final = resolve_trusted_symlinks(Path(path))
        _check_safe_to_overwrite(Path(path), final)
        _remove_abandoned_files(final)
    suffix = THREADS.random_bytes(8).hex()  # keeps concurrent backups to the same path apart
    temp_path = final.with_name(f"{final.name}.{suffix}.tmp")
    try:
        with _translate_errors(failure):
            with open(open_file(temp_path, os.O_RDWR | os.O_CREAT | os.O_EXCL), "w+b") as file:
                _try_lock(file)
                written = _write_archive(meta, reader, file)
                sync(file.fileno())
            os.replace(temp_path, final)
            sync_backup_directory(final.parent)
    finally:
        with suppress(OSError):
            temp_path.unlink()
    return written


@contextmanager
def open_backup(
    path: PathOrFile, *, verify: bool = True, progress: Progress | None = None
) -> Iterator[tuple[SnapshotMeta, SnapshotReader]]:
    """Open and verify a backup, as a context manager that yields its metadata and a reader.

    The content is read once to verify it and again by the caller, so an open file must be seekable.
    `progress` follows the first pass. `verify=False` skips that pass, for a file that was just
    verified. `Raft.restore` checks the content again in any case.

    Raises:
        SnapshotCorruptError: the content does not match its size or checksum.
        SnapshotError: the file does not exist, cannot be read, or is not a backup.
    """
    is_named = isinstance(path, str | bytes | os.PathLike)
    name = f"the backup {os.fsdecode(cast(str, path))}" if is_named else "the backup"
    with ExitStack() as stack:
        with _translate_errors(f"cannot read {name}"):
            if isinstance(path, str | bytes | os.PathLike):
                file = stack.enter_context(
                    _ArchiveReader(io.FileIO(open_file(os.path.realpath(path))))
                )
            elif path.seekable():
                file = _ArchiveReader(cast(io.RawIOBase, path))
                stack.callback(file.detach)
            else:
                raise SnapshotError("cannot read a backup from a pipe: copy it to a file first")
            if file.peek(len(SQLITE_MAGIC)).startswith(SQLITE_MAGIC):
                raise SnapshotError(
                    f"{name} is a SQLite database, and not a backup. To import it into a SQLiteFSM,"
                    " run `raft restore` with the file's name"
                )
            if file.peek(len(_GZIP_MAGIC)).startswith(_GZIP_MAGIC):
                raise SnapshotCorruptError(
                    f"{name} is compressed, so unpack it: `gunzip -c FILE | raft restore -`"
                )
            archive = stack.enter_context(zipfile.ZipFile(file))
            file.directory_loaded = True
            meta = _read_metadata(archive, name)
            if verify:
                with archive.open(_STATE_FILE) as content:
                    checked = ProgressReader(CheckedReader(content, meta), meta.size, progress)
                    while checked.read(_BLOCK_BYTES):
                        pass
            content = stack.enter_context(archive.open(_STATE_FILE))
        try:
            yield meta, content
        except zipfile.BadZipFile as error:  # the caller's read found damage
            raise SnapshotCorruptError(f"{name} is damaged: {error}") from error


def _read_metadata(archive: zipfile.ZipFile, name: str) -> SnapshotMeta:
    """Return the metadata of the backup `name`, with its checksum."""
    if (
        archive.getinfo(_STATE_FILE).compress_type != zipfile.ZIP_STORED
        or archive.getinfo(_META_FILE).compress_type not in _SAFE_COMPRESSION_TYPES
    ):
        raise SnapshotCorruptError(  # a few compressed bytes could expand to terabytes
            f"{name} is compressed, but a backup must be uncompressed: unpack it, and"
            " repack it with `zip -0`"
        )
    with archive.open(_META_FILE) as packed:  # limit the read: compressed metadata could be huge
        meta, crc = decode_metadata(packed.read(MAX_METADATA_BYTES))
    if crc is None:
        raise SnapshotCorruptError(f"{name} is not complete: its metadata has no checksum")
    return with_checksum(meta, crc)


def symlink_chain(path: Path) -> Iterator[Path]:
    """Yield `path`, and then each successive target while the path is a symlink."""
    for _ in range(_MAX_SYMLINKS):
        yield path
        if not path.is_symlink():
            return
        path = path.parent / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), os.fspath(path))


def resolve_trusted_symlinks(path: Path) -> Path:
    """Follow the symlinks at `path` and return the final target.

    Raises `OSError` for a symlink owned by another user, because it could point anywhere.
    """
    *links, final = symlink_chain(path)
    for link in links:
        check_owner(link)
    return final


def _check_safe_to_overwrite(path: Path, final: Path) -> None:
    """Raise `SnapshotError` if writing to `path` would overwrite anything but a backup."""
    if not path.exists():
        return
    names: list[str] = []
    with suppress(zipfile.BadZipFile, OSError):
        if final.is_file():
            if not final.stat().st_size:  # an empty file, as `mktemp` creates, may be overwritten
                return
            with zipfile.ZipFile(final) as archive:
                names = archive.namelist()
    if not {_META_FILE, _STATE_FILE} <= set(names):
        raise SnapshotError(f"{path} exists and is not a backup: choose another name")


def _remove_abandoned_files(final: Path) -> None:
    """Remove temporary files that killed backups left in the directory of `final`.

    This includes those for other target names, because each backup usually has a different name.
    """
    for candidate in final.parent.glob(_TEMP_FILE_GLOB):
        with suppress(OSError), open(open_file(candidate, require_owner=True), "rb") as file:
            age = THREADS.wall_time_ns() / 1e9 - os.fstat(file.fileno()).st_mtime
            # Check the zip header, because other programs use similar temporary names.
            start = file.read(_ZIP_NAME_OFFSET + len(_STATE_FILE))
            is_backup = start.startswith(b"PK") and start[_ZIP_NAME_OFFSET:] == _STATE_FILE.encode()
            has_this_name = candidate.name.rsplit(".", 2)[0] == final.name
            if (is_backup or has_this_name) and age > _ABANDONED_AFTER_SECONDS and _try_lock(file):
                candidate.unlink()


def _try_lock(file: IO[bytes]) -> bool:
    """Lock an unfinished backup until `file` is closed. Return False if it is already locked."""
    try:
        system.lock_file(file.fileno(), shared=not file.writable())
    except OSError as error:
        return not isinstance(error, BlockingIOError)  # some network file systems have no locks
    return True


def sync_backup_directory(folder: Path) -> None:
    """Sync the directory that contains a backup, if the file system supports that."""
    try:
        sync_directory(folder)
    except OSError as error:
        # Network file systems may not support it.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise


def _write_archive(meta: SnapshotMeta, reader: SnapshotReader, file: IO[bytes]) -> SnapshotMeta:
    source = CheckedReader(reader, meta) if meta.checksum else reader
    crc, size = int(meta.checksum or "0", 16), 0  # `CheckedReader` confirms a known checksum
    with zipfile.ZipFile(file, "w", zipfile.ZIP_STORED) as archive:
        with archive.open(_STATE_FILE, "w", force_zip64=True) as content:
            # `_remove_abandoned_files` recognizes an abandoned file by this zip header.
            file.flush()
            while block := source.read(_BLOCK_BYTES):
                content.write(block)
                if not meta.checksum:
                    crc = crc64(block, crc)
                size += len(block)
        written = with_checksum(meta, crc, size)
        # Write the metadata last, so that a truncated archive is never a valid backup.
        archive.writestr(_META_FILE, encode_metadata(written, crc))
    file.flush()
    return written


class _UnseekableWriter:
    """Wraps a file and hides its `seek` method, so that `zipfile` writes sequentially.

    A file opened with `>>` or by `gzip` claims to be seekable, but cannot be overwritten in place.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.write, self.flush = file.write, file.flush


class _ArchiveReader(io.BufferedReader):
    """A reader for a backup file that rejects a zip archive with an oversized central directory."""

    directory_loaded = False

    def read(self, size: int | None = -1, /) -> bytes:
        if not self.directory_loaded and size is not None and size > _MAX_ZIP_DIRECTORY_BYTES:
            raise zipfile.BadZipFile("it has too many files")
        return super().read(size)


@contextmanager
def _translate_errors(error_prefix: str) -> Iterator[None]:
    """Translate file system and zip errors in the block into `SnapshotError`."""
    try:
        yield
    except (
        zipfile.BadZipFile,
        zlib.error,
        KeyError,
        EOFError,
        RuntimeError,  # an encrypted archive; also covers NotImplementedError
    ) as exc:
        raise SnapshotCorruptError(f"{error_prefix}: it is not a valid backup: {exc}") from exc
    except OSError as exc:
        raise SnapshotError(f"{error_prefix}: {exc}") from exc
