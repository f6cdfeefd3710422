"""Encoding and decoding of a snapshot's `meta.json`, in a format compatible with hashicorp/raft.

The file may have been written by hand or by another version, so decoding validates every field and
reports every problem as a `SnapshotError`.
"""

import base64
import json
from dataclasses import replace
from typing import Any

from raft.codec import MAX_UINT64, decode_peers, encode_peers
from raft.errors import ProtocolError, SnapshotError, SnapshotVersionError
from raft.snapshots.crc64 import crc64
from raft.types import (
    SNAPSHOT_VERSION,
    Configuration,
    Server,
    ServerSuffrage,
    SnapshotMeta,
)

# Size limit of `meta.json`, in bytes. Thousands of servers need only a few hundred kilobytes.
MAX_METADATA_BYTES = 4 << 20
_LEGACY_VERSION = 0  # snapshot version with a peer list instead of a configuration; never written

_SEAL_KEY = "Seal"
_SEAL_PREFIX = b',"%s":"' % _SEAL_KEY.encode()
_SEAL_TEMPLATE = _SEAL_PREFIX + b'%s"'
_JSON_END = b"}\n"

# Characters that Go's JSON encoder escapes although JSON does not require it.
_ESCAPES = {ord(char): f"\\u{ord(char):04x}" for char in "<>&\u2028\u2029"}


def with_checksum(meta: SnapshotMeta, crc: int, size: int | None = None) -> SnapshotMeta:
    """Return a copy of `meta` with the checksum `crc` and, if given, the new `size`."""
    return replace(meta, checksum=f"{crc:016x}", size=meta.size if size is None else size)


def encode_metadata(meta: SnapshotMeta, crc: int | None) -> bytes:
    """Return the content of `meta.json`; `crc` is None while the snapshot is being written."""
    fields: dict[str, Any] = {
        "Version": meta.version,
        "ID": meta.id,
        "Index": meta.index,
        "Term": meta.term,
        "Peers": _encode_base64(encode_peers(meta.configuration)),
        "Configuration": {
            "Servers": [
                {"Suffrage": server.suffrage.value, "ID": server.id, "Address": server.address}
                for server in meta.configuration.servers
            ]
            or None
        },
        "ConfigurationIndex": meta.configuration_index,
        "Size": meta.size,
        "CRC": None if crc is None else _encode_base64(crc.to_bytes(8, "big")),
    }
    if meta.unsettled:
        fields["Unsettled"] = True  # an extension that hashicorp/raft ignores
    if meta.cluster_id:
        fields["Cluster"] = meta.cluster_id  # an extension that hashicorp/raft ignores
    text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
    return text.translate(_ESCAPES).encode() + b"\n"


def add_metadata_checksum(data: bytes) -> bytes:
    """Add a "Seal" key to encoded metadata, holding a checksum of the metadata itself.

    The "CRC" key of hashicorp/raft covers only the snapshot's content. hashicorp/raft ignores the
    additional key.
    """
    body = data.removesuffix(_JSON_END)
    return (
        body + _SEAL_TEMPLATE % _encode_base64(crc64(body).to_bytes(8, "big")).encode() + _JSON_END
    )


def _verify_metadata_checksum(data: bytes) -> None:
    """Raise `ValueError` if metadata does not match its "Seal" checksum.

    Metadata without that key, as other programs write it, is accepted.
    """
    body, mark, _ = data.rpartition(_SEAL_PREFIX)
    if mark and data != add_metadata_checksum(body + _JSON_END):
        raise ValueError(
            "meta.json does not match its checksum. If you edited it on purpose, remove the"
            f" key {_SEAL_KEY}; otherwise the snapshot is damaged"
        )


def decode_metadata(data: bytes) -> tuple[SnapshotMeta, int | None]:
    """Decode `meta.json`. Return the metadata and the CRC, which is None if it is unfinished."""
    try:
        _verify_metadata_checksum(data)
        # Like hashicorp/raft, read the first JSON value, ignore the rest, and ignore the case of
        # keys.
        value, _ = json.JSONDecoder().raw_decode(data.decode().lstrip())
        fields = {key.lower(): field for key, field in value.items()}
        return _read_meta(fields), _read_crc(fields.get("crc"))
    except (ValueError, TypeError, AttributeError, RecursionError, ProtocolError) as exc:
        raise SnapshotError(f"unreadable metadata: {exc}") from exc


def _read_meta(fields: dict[str, Any]) -> SnapshotMeta:
    version = _read_number(fields, "Version")
    if version > SNAPSHOT_VERSION:  # check first: the other fields of a newer version are unknown
        raise SnapshotVersionError(
            f"snapshot {fields.get('id')} has version {version}, but this library only supports"
            f" versions up to {SNAPSHOT_VERSION}: upgrade the library; nothing was changed"
        )
    index = _read_number(fields, "Index")
    if version == _LEGACY_VERSION:
        configuration = decode_peers(base64.b64decode(fields.get("peers") or "wA=="))
        configuration_index = index
    else:
        configuration = _read_configuration(fields.get("configuration") or {})
        configuration_index = _read_number(fields, "ConfigurationIndex")
    return SnapshotMeta(
        _read_text(fields, "ID"),
        index,
        _read_number(fields, "Term"),
        configuration,
        configuration_index,
        _read_number(fields, "Size"),
        version,
        fields.get("unsettled") is True,
        cluster_id=_read_text(fields, "Cluster"),
    )


def _read_configuration(value: dict[str, Any]) -> Configuration:
    fields = {key.lower(): field for key, field in value.items()}
    servers = []
    for item in fields.get("servers") or []:
        server = {key.lower(): field for key, field in item.items()}
        suffrage = ServerSuffrage(_read_number(server, "Suffrage"))
        servers.append(Server(_read_text(server, "ID"), _read_text(server, "Address"), suffrage))
    return Configuration(servers)


def _read_number(fields: dict[str, Any], name: str) -> int:
    number = fields.get(name.lower(), 0)
    if type(number) is not int or not 0 <= number <= MAX_UINT64:
        raise ValueError(f"{name} is not an unsigned 64-bit number")
    return number


def _read_text(fields: dict[str, Any], name: str) -> str:
    text = fields.get(name.lower(), "")
    if type(text) is not str:
        raise ValueError(f"{name} is not a string")
    return text


def _read_crc(value: object) -> int | None:
    if value is None:
        return None
    if not isinstance(value, str):
        raise TypeError("CRC is not a string")
    crc = base64.b64decode(value)
    if len(crc) != 8:
        raise ValueError("CRC must be 8 bytes long")
    return int.from_bytes(crc, "big")


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
