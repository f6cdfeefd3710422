"""The checksums of the `stable` table, which stores each key of the stable store in one row."""

import zlib

from raft.errors import StoreError
from raftsqlite.locking import REBUILD_ADVICE


def key_checksum(kind: str, key: bytes, value: bytes | int) -> int:
    """Return the CRC32 of a row of the `stable` table."""
    data = b"%d" % value if isinstance(value, int) else value
    return zlib.crc32(data, zlib.crc32(b"%s %d %s " % (kind.encode(), len(key), key)))


def check_key(kind: str, key: bytes, value: bytes | int, checksum: int, path: str) -> None:
    """Raise `StoreError` if a row of the `stable` table has wrong types or a wrong checksum."""
    is_typed = has_valid_key_types(kind, key, value)
    if not is_typed or checksum != key_checksum(kind, key, value):
        raise corrupt_key_error(key, path)


def has_valid_key_types(kind: object, key: object, value: object) -> bool:
    """Return True if the columns of a `stable` row have the expected types.

    SQLite allows any type in any column, so the schema does not guarantee this.
    """
    return tuple(map(type, (kind, key, value))) in ((str, bytes, bytes), (str, bytes, int))


def corrupt_key_error(key: object, where: str) -> StoreError:
    """Return the error for a damaged row. `where` names the store."""
    return StoreError(f"the key {key!r} in {where} is damaged: {REBUILD_ADVICE}")
