"""`raft import`: convert the data directory of a stopped hashicorp/raft (Go) server.

The log is read from raft-boltdb or raft-wal files. Snapshots have the same format in both libraries
and are copied. The Go server must be stopped: its file locks are not checked.
"""

import json
import os
import shutil
import struct
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from raft.consensus.configurations import configuration_of
from raft.consensus.state import LEGACY_TERM_KEY, LEGACY_VOTE_TERM_KEY, HardState
from raft.engine.lifecycle.startup import usable_snapshots
from raft.errors import ProtocolError, StoreError
from raft.snapshots import FileSnapshotStore
from raft.stores import InmemStore
from raft.transport.hashicorp_codec import decode_time, unpack_entry
from raft.types import Log, LogType
from raft.util.files import check_not_sparse, make_directories, open_file
from raft.util.system import sync_directory, sync_tree
from raftsqlite import SQLiteStore

_WRITE_BATCH_SIZE = 1000  # log entries per write to the new store


class GoServerState(NamedTuple):
    """The state read from a Go server: its log, its current term and the term of its last vote."""

    logs: list[Log]
    term: int
    vote_term: int


# ---- bbolt: the file format of raft-boltdb and of raft-wal's metadata ----

_MAGIC = 0xED0CDAED
_PAGE = struct.Struct("<QHHI")  # page id, flags, element count, overflow page count
# Meta page fields by index: 0 magic, 2 page size, 4 root page, 8 transaction id, 9 checksum.
_META = struct.Struct("<IIIIQQQQQQ")
_BRANCH = struct.Struct("<IIQ")  # key offset, key size, child page id
_LEAF = struct.Struct("<IIII")  # flags, key offset, key size, value size
_BUCKET = struct.Struct("<QQ")  # root page id (0 for an inline bucket), sequence number
_IS_BRANCH, _IS_BUCKET = 1, 1


def read_bolt(data: bytes) -> dict[bytes, dict[bytes, bytes]]:
    """Parse a bbolt file into {bucket name: {key: value}}, preserving key order."""
    metas = []
    # The second meta page starts one page into the file, so try each common page size.
    for offset in (0, 4096, 8192, 16384, 65536):
        if len(data) >= offset + _PAGE.size + _META.size:
            fields = _META.unpack_from(data, offset + _PAGE.size)
            if fields[0] == _MAGIC and fields[-1] == _fnv1a_64(data[offset + 16 : offset + 72]):
                metas.append(fields)
    if not metas:
        raise StoreError("the file is not a bbolt file, or its header is damaged")
    newest = max(metas, key=lambda fields: fields[8])
    tree = _BoltTree(data, page_size=newest[2])
    return {
        name: {key: item for _, key, item in tree.walk_bucket(value)}
        for kind, name, value in tree.walk_page(newest[4])
        if kind & _IS_BUCKET
    }


def _fnv1a_64(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash of `data`."""
    total = 0xCBF29CE484222325
    for byte in data:
        total = (total ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return total


class _BoltTree:
    """A reader for the B+tree of a bbolt file.

    Time and memory are linear in the file size, even if corrupt pages form a cycle.
    """

    def __init__(self, data: bytes, page_size: int) -> None:
        self._data = data
        self._page_size = page_size
        # The remaining read budget in bytes. A valid file has each byte read once, or twice if the
        # byte is part of an inline bucket.
        self._read_budget = 2 * len(data)

    def walk_bucket(self, value: bytes) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (flags, key, value) for each item in the bucket whose header is `value`."""
        root, _ = _BUCKET.unpack_from(value)
        return self.walk_page(root) if root else self._walk(value, _BUCKET.size)

    def walk_page(self, page: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (flags, key, value) for each leaf element in the subtree rooted at `page`."""
        return self._walk(self._data, page * self._page_size)

    def _walk(self, data: bytes, root: int) -> Iterator[tuple[int, bytes, bytes]]:
        places = [root]
        while places:
            place = places.pop()
            _, kind, count, _ = _PAGE.unpack_from(data, place)
            self._consume_budget(_PAGE.size + 16 * count)
            elements = range(place + _PAGE.size, place + _PAGE.size + 16 * count, 16)
            if kind & _IS_BRANCH:
                pages = [_BRANCH.unpack_from(data, element)[2] for element in elements]
                places += [page * self._page_size for page in reversed(pages)]
                continue
            for element in elements:
                flags, offset, key_size, value_size = _LEAF.unpack_from(data, element)
                begin, middle = element + offset, element + offset + key_size
                self._consume_budget(key_size + value_size)
                yield flags, data[begin:middle], data[middle : middle + value_size]

    def _consume_budget(self, size: int) -> None:
        self._read_budget -= size
        if self._read_budget < 0:
            raise ValueError("the bbolt file's pages overlap or extend past the end of the file")


def _read_terms(keys: Mapping[bytes, bytes], order: Any) -> tuple[int, int]:
    term, vote = (
        int.from_bytes(keys.get(key, b""), order) for key in (LEGACY_TERM_KEY, LEGACY_VOTE_TERM_KEY)
    )
    return term, vote


# ---- raft-wal ----

_SEGMENT_HEADER_SIZE = 32  # size in bytes of the segment header, which precedes the first frame
_FRAME = struct.Struct("<B3xI")  # frame type, payload length
_ENTRY, _INDEX, _COMMIT = 1, 2, 3


def _read_wal_entries(folder: Path, metadata: bytes) -> list[Log]:
    logs: list[Log] = []
    seen: set[Path] = set()
    for segment in json.loads(metadata)["Segments"]:
        path = folder / f"{segment['BaseIndex']:020d}-{segment['ID']:016x}.wal"
        if path in seen:
            raise ValueError(f"the segment {path.name} is listed twice")
        seen.add(path)
        last = segment["MaxIndex"] or float("inf")
        logs += [log for log in _read_segment(path) if segment["MinIndex"] <= log.index <= last]
    return logs


def _read_segment(path: Path) -> list[Log]:
    """Return the entries of all completely written batches in a raft-wal segment.

    A power failure can leave the last batch torn. That batch is dropped, as raft-wal does.
    """
    data = _read(path)
    entries: list[bytes] = []
    # One tuple per batch: (cumulative entry count, start offset, end offset, CRC).
    batches = [(0, 0, 0, 0)]
    offset = _SEGMENT_HEADER_SIZE
    while offset + _FRAME.size <= len(data):
        kind, length = _FRAME.unpack_from(data, offset)
        if kind == _COMMIT:  # a commit frame stores a CRC in its length field
            begin = batches[-1][2] + _FRAME.size if len(batches) > 1 else 0
            batches.append((len(entries), begin, offset, length))
            offset += _FRAME.size
            continue
        offset += _FRAME.size
        if kind not in (_ENTRY, _INDEX):
            break  # the rest of the segment is unused, preallocated space
        if kind == _ENTRY:
            entries.append(data[offset : offset + length])
        offset += -(-length // 8) * 8
    complete, begin, end, crc = batches[-1]
    if _crc32c(data[begin:end]) != crc:
        complete = batches[-2][0]
    return [_decode_wal_entry(entry) for entry in entries[:complete]]


def _crc32c(data: bytes) -> int:
    """Return the CRC-32C (Castagnoli) checksum of `data`."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc = crc >> 8 ^ _CRC_TABLE[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def _crc_of_byte(value: int) -> int:
    for _ in range(8):
        value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value


_CRC_TABLE = [_crc_of_byte(byte) for byte in range(256)]


def _decode_wal_entry(data: bytes) -> Log:
    place = 0

    def number() -> int:
        nonlocal place
        value = 0
        for shift in range(0, 64, 7):
            byte = data[place]
            place += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ValueError("an encoded integer is longer than 64 bits")

    def piece() -> bytes:
        nonlocal place
        size = number()
        place += size
        return data[place - size : place]

    index, term, kind = number(), number(), number()
    content, extensions = piece(), piece()
    time = decode_time(data[place:])
    return Log(index, term, LogType(kind), content, extensions, time).sealed()


# ---- import ----


def read_go_server(source: Path) -> GoServerState:
    """Read the log and the terms from a Go server's data directory, or raise `StoreError`.

    Applications choose their own file names and may store the log apart from the term and vote, so
    every bbolt file is read. A migration to raft-wal leaves the old log behind, so the most
    up-to-date log is used.
    """
    found = []
    for path in sorted(p for folder in (source, source / "wal") for p in folder.glob("*")):
        if path.is_file() and (path.name == "raft.db" or _is_bolt(path)):
            try:
                found.append(_read_file(path))
            except (
                ProtocolError,
                ValueError,
                KeyError,
                IndexError,
                TypeError,
                OverflowError,
                RecursionError,
                struct.error,
            ) as error:
                raise StoreError(f"{path} cannot be read, it may be damaged: {error}") from error
    if not found:
        raise StoreError(
            f"{source} contains no bbolt or raft-wal files: specify the Go server's data directory"
        )
    term, vote_term = max((each.term, each.vote_term) for each in found)
    newest = max((each.logs for each in found), key=_last_term_and_index)
    return GoServerState(newest, term, vote_term)


def _last_term_and_index(logs: list[Log]) -> tuple[int, int]:
    return (logs[-1].term, logs[-1].index) if logs else (0, 0)


def _is_bolt(path: Path) -> bool:
    with open(open_file(path), "rb") as file:
        head = file.read(_PAGE.size + 4)
    return head[_PAGE.size :] == _MAGIC.to_bytes(4, "little")


def _read_file(path: Path) -> GoServerState:
    buckets = read_bolt(_read(path))
    if b"wal-meta" in buckets:
        logs = _read_wal_entries(path.parent, buckets[b"wal-meta"][b"m"])
        return GoServerState(logs, *_read_terms(buckets[b"stable"], "little"))
    logs = [unpack_entry(value) for value in buckets.get(b"logs", {}).values()]
    return GoServerState(logs, *_read_terms(buckets.get(b"conf", {}), "big"))


def _read(path: Path) -> bytes:
    with open(open_file(path), "rb") as file:
        check_not_sparse(path, file.fileno())
        return file.read()


def import_go_server(source: Path, folder: Path) -> None:
    """Import the log, term and snapshots of a stopped Go server into a new data directory.

    Raises `StoreError` if `folder` is not empty or the log is unusable.
    """
    is_new = not folder.exists()
    if not is_new and any(each.name != "lost+found" for each in folder.iterdir()):
        raise StoreError(f"{folder} is not empty: specify a new or empty directory")
    found = read_go_server(source)
    for log in found.logs:
        configuration_of(log)  # raises for configuration entries of old protocol versions
    make_directories(folder)
    unfinished = Path(tempfile.mkdtemp(prefix="unfinished.", dir=folder))
    try:
        _write_data_directory(unfinished, source, found)
        sync_tree(unfinished)
        # Move raft.db last, so that an interrupted import does not look like a valid data
        # directory.
        for part in sorted(unfinished.iterdir(), key=lambda part: part.name == "raft.db"):
            part.rename(folder / part.name)
        unfinished.rmdir()
        sync_directory(folder)
    except BaseException:
        shutil.rmtree(folder if is_new else unfinished, ignore_errors=True)
        raise


def _write_data_directory(folder: Path, source: Path, found: GoServerState) -> None:
    _copy_snapshots(source / "snapshots", folder / "snapshots")
    snapshots = FileSnapshotStore(folder)
    with SQLiteStore(folder / "raft.db") as store:
        covered = max((meta.index for meta in usable_snapshots(snapshots.list(), store)), default=0)
        logs = _entries_after_last_gap(found.logs, covered)
        if found.term and not logs and not covered:
            raise StoreError(
                f"{source} has term {found.term}, but neither entries nor snapshots, so the"
                " log must be stored elsewhere. Copy all of the Go server's files into one"
                " directory"
            )
        for begin in range(0, len(logs), _WRITE_BATCH_SIZE):
            store.store_logs(logs[begin : begin + _WRITE_BATCH_SIZE])
        old = InmemStore()
        old.set_uint64(LEGACY_TERM_KEY, found.term)
        old.set_uint64(LEGACY_VOTE_TERM_KEY, found.vote_term)
        HardState.load(old).save(store)


def _entries_after_last_gap(logs: list[Log], covered: int) -> list[Log]:
    """Return the entries after the last gap in the log.

    Raises `StoreError` unless the snapshots, which end at index `covered`, cover all earlier
    entries.
    """
    first = 0
    for place in range(1, len(logs)):
        if logs[place].index != logs[place - 1].index + 1:
            first = place
    if logs and logs[first].index > covered + 1:
        raise StoreError(
            f"entries are missing: the log begins at entry {logs[first].index}, but the"
            f" snapshots end at {covered}. Copy the Go server's snapshots as well as its log"
        )
    return logs[first:]


def _copy_snapshots(source: Path, target: Path) -> None:
    if not source.exists():
        return
    make_directories(target)
    for snapshot in source.iterdir():
        if not snapshot.name.endswith(".tmp") and snapshot.is_dir() and not snapshot.is_symlink():
            make_directories(target / snapshot.name)
            for name in ("meta.json", "state.bin"):
                new = os.O_WRONLY | os.O_CREAT | os.O_EXCL
                with (
                    open(open_file(snapshot / name), "rb") as old,
                    open(open_file(target / snapshot.name / name, new), "wb") as copy,
                ):
                    check_not_sparse(snapshot / name, old.fileno())
                    shutil.copyfileobj(old, copy)
