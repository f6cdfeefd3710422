"""An example of a custom store: the log, term and vote in LMDB, like Go's raft-mdb.

Requires `pip install lmdb`. Unlike `SQLiteStore`, this store does not detect data that the disk has
lost or corrupted.
"""

import struct
from collections.abc import Sequence
from pathlib import Path

import lmdb

from raft import KeyNotFoundError, Log, LogNotFoundError, LogType
from raft.types import check_entries, check_type

_INDEX = struct.Struct(">Q")  # big-endian, so that keys sort in numeric order
_ENTRY_HEADER = struct.Struct(">QBqII")  # term, type, time, checksum, size of the data
_MAP_SIZE = 1 << 36  # maximum file size; LMDB reserves address space, not disk space


def _key(index: int) -> bytes:
    return _INDEX.pack(min(max(index, 0), 2**64 - 1))


class LMDBStore:
    """A `LogStore` and `StableStore` that allows one writer and many concurrent readers."""

    def __init__(self, folder: Path) -> None:
        self._lmdb = lmdb.open(str(folder), map_size=_MAP_SIZE, max_dbs=2)
        self._logs, self._keys = self._lmdb.open_db(b"logs"), self._lmdb.open_db(b"conf")

    def close(self) -> None:
        """Close the database."""
        self._lmdb.close()

    # ---- the log ----

    def first_index(self) -> int:
        """Return the index of the first entry, or 0 if the log is empty."""
        with self._lmdb.begin(self._logs) as reading, reading.cursor() as cursor:
            return int(_INDEX.unpack(cursor.key())[0]) if cursor.first() else 0

    def last_index(self) -> int:
        """Return the index of the last entry, or 0 if the log is empty."""
        with self._lmdb.begin(self._logs) as reading, reading.cursor() as cursor:
            return int(_INDEX.unpack(cursor.key())[0]) if cursor.last() else 0

    def get_log(self, index: int) -> Log:
        """Return the entry at `index`, or raise `LogNotFoundError`."""
        with self._lmdb.begin(self._logs) as reading:
            value = reading.get(_key(index))
        if value is None:
            raise LogNotFoundError(f"entry {index} is not in the store")
        term, kind, time, checksum, size = _ENTRY_HEADER.unpack_from(value)
        rest = value[_ENTRY_HEADER.size :]
        return Log(index, term, LogType(kind), rest[:size], rest[size:], time, checksum)

    def store_log(self, log: Log) -> None:
        """Store one entry."""
        self.store_logs([log])

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store the entries in one atomic transaction."""
        check_entries(logs)
        with self._lmdb.begin(self._logs, write=True) as writing:
            for log in logs:
                head = _ENTRY_HEADER.pack(
                    log.term, log.type.value, log.appended_at, log.checksum, len(log.data)
                )
                writing.put(_INDEX.pack(log.index), head + log.data + log.extensions)

    def delete_range(self, first: int, last: int) -> None:
        """Atomically delete the entries from `first` through `last`."""
        with self._lmdb.begin(self._logs, write=True) as writing, writing.cursor() as cursor:
            cursor.set_range(_key(first))
            while (key := cursor.key()) and key <= _key(last):
                cursor.delete()

    # ---- term, vote and other keys ----

    def set(self, key: bytes, value: bytes) -> None:
        """Store a byte string under `key`."""
        self._set(b"bytes", key, value)

    def get(self, key: bytes) -> bytes:
        """Return the byte string stored under `key`, or raise `KeyNotFoundError`."""
        return self._get(b"bytes", key)

    def set_uint64(self, key: bytes, value: int) -> None:
        """Store an unsigned 64-bit integer under `key`."""
        check_type("value", value, int)
        if not 0 <= value < 2**64:
            raise ValueError(f"{value} does not fit into 64 bits")
        self._set(b"uint64", key, _INDEX.pack(value))

    def get_uint64(self, key: bytes) -> int:
        """Return the integer stored under `key`, or raise `KeyNotFoundError`."""
        return int(_INDEX.unpack(self._get(b"uint64", key))[0])

    def _set(self, kind: bytes, key: bytes, value: bytes) -> None:
        check_type("key", key, bytes)
        check_type("value", value, bytes)
        with self._lmdb.begin(self._keys, write=True) as writing:
            writing.put(kind + key, value)

    def _get(self, kind: bytes, key: bytes) -> bytes:
        with self._lmdb.begin(self._keys) as reading:
            value = reading.get(kind + key)
        if value is None:
            raise KeyNotFoundError(f"no value for the key {key!r}")
        return bytes(value)
