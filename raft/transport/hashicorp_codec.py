"""Encoding of RPCs in the format of hashicorp/raft: msgpack maps keyed by Go field names.

The output is byte-for-byte identical to that of version 1.8.0. Input is untrusted, and missing
fields decode to their zero values.
"""

import struct
from collections.abc import Callable, Mapping
from typing import Any

from msgpack import Packer, Timestamp, unpackb
from msgpack.exceptions import UnpackException

from raft.codec import decode_configuration, decode_peers, encode_configuration, encode_peers
from raft.errors import ProtocolError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    RPCHeader,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from raft.types import EMPTY_CONFIGURATION, Log, LogType, check_name

Fields = Mapping[bytes, Any]

_NANOS_PER_SECOND = 1_000_000_000
_GO_EPOCH_OFFSET = 62_135_596_800  # seconds from Go's zero time (year 1) to the Unix epoch
# Go's binary time format: version, seconds since year 1, nanoseconds, zone offset in minutes.
_GO_TIME = struct.Struct(">BqIh")
_GO_UTC_OFFSET = -1  # the zone offset that denotes UTC in Go's binary time format
_MAX_INT64 = 2**63 - 1  # largest index, term or timestamp accepted
_LOG_TYPES = {kind.value: kind for kind in LogType}


class _SignedInt(int):
    """Marks an integer whose Go field is signed, so that it is encoded as a signed msgpack int."""


def _pack(fields: Mapping[str, Any]) -> bytes:
    """Encode a map with sorted keys, using msgpack's legacy raw type for strings and bytes."""
    packer = Packer(use_bin_type=False, autoreset=False)
    packer.pack_map_header(len(fields))
    parts = [packer.bytes()]
    for name in sorted(fields):
        packer.reset()
        packer.pack(name)
        value = fields[name]
        if isinstance(value, _SignedInt):
            parts += [packer.bytes(), _pack_signed(value)]
        else:
            packer.pack(value)
            parts.append(packer.bytes())
    return b"".join(parts)


def _pack_signed(value: int) -> bytes:
    """Encode a non-negative integer in the shortest signed msgpack format."""
    if value < 1 << 7:
        return bytes([value])
    if value < 1 << 15:
        return struct.pack(">Bh", 0xD1, value)
    if value < 1 << 31:
        return struct.pack(">Bi", 0xD2, value)
    return struct.pack(">Bq", 0xD3, value)


# ---- encoding ----


def _header_fields(header: RPCHeader) -> dict[str, Any]:
    return {
        "ProtocolVersion": header.protocol_version,
        "ID": header.id or None,
        "Addr": header.address or None,
    }


def _entry_fields(log: Log) -> dict[str, Any]:
    """Convert a log entry to a map with Go's field names, in sorted order."""
    return {
        "AppendedAt": _encode_time(log.appended_at),
        "Data": log.data or None,
        "Extensions": log.extensions or None,
        "Index": log.index,
        "Term": log.term,
        "Type": log.type.value,
    }


def _encode_time(nanoseconds: int) -> bytes:
    """Encode Unix nanoseconds in Go's binary time format. 0 (unset) becomes Go's zero time."""
    if not nanoseconds:
        return _GO_TIME.pack(1, 0, 0, _GO_UTC_OFFSET)
    seconds, rest = divmod(nanoseconds, _NANOS_PER_SECOND)
    return _GO_TIME.pack(1, seconds + _GO_EPOCH_OFFSET, rest, _GO_UTC_OFFSET)


def encode_request(request: Request) -> bytes:
    """Encode a request: one byte for the RPC type, followed by a map of its fields."""
    fields = _header_fields(request.header)
    if isinstance(request, AppendEntriesRequest):
        entries = (
            None if request.is_heartbeat() else [_entry_fields(log) for log in request.entries]
        )
        # A Go follower commits its log up to LeaderCommitIndex, even if those entries came from
        # another leader. Cap the index at the last entry that this request verifies.
        matching = request.prev_log_index + len(request.entries)
        fields |= {
            "Term": request.term,
            "Leader": request.header.address or None,
            "PrevLogEntry": request.prev_log_index,
            "PrevLogTerm": request.prev_log_term,
            "Entries": entries,
            "LeaderCommitIndex": min(request.leader_commit, matching),
        }
        return b"\x00" + _pack(fields)
    if isinstance(request, RequestVoteRequest | RequestPreVoteRequest):
        fields |= {
            "Term": request.term,
            "LastLogIndex": request.last_log_index,
            "LastLogTerm": request.last_log_term,
        }
        if isinstance(request, RequestPreVoteRequest):
            return b"\x04" + _pack(fields)
        fields["Candidate"] = request.header.address or None
        fields["LeadershipTransfer"] = request.leadership_transfer
        return b"\x01" + _pack(fields)
    if isinstance(request, InstallSnapshotRequest):
        fields |= {
            "SnapshotVersion": _SignedInt(request.snapshot_version),
            "Term": request.term,
            "Leader": request.header.address or None,
            "LastLogIndex": request.last_log_index,
            "LastLogTerm": request.last_log_term,
            "Peers": encode_peers(request.configuration),
            "Configuration": encode_configuration(request.configuration),
            "ConfigurationIndex": request.configuration_index,
            "Size": _SignedInt(request.size),
        }
        return b"\x02" + _pack(fields)
    if isinstance(request, TimeoutNowRequest):
        return b"\x03" + _pack(fields)
    raise ProtocolError(f"the hashicorp/raft protocol does not support {type(request).__name__}")


def encode_response(response: Response) -> bytes:
    """Encode a successful response: an empty error string, followed by a map of its fields."""
    fields = _header_fields(response.header)
    if isinstance(response, AppendEntriesResponse):
        fields |= {
            "Term": response.term,
            "LastLog": response.last_log,
            "Success": response.success,
            "NoRetryBackoff": response.no_retry_backoff,
        }
    elif isinstance(response, RequestVoteResponse):
        fields |= {"Term": response.term, "Peers": None, "Granted": response.granted}
    elif isinstance(response, RequestPreVoteResponse):
        fields |= {"Term": response.term, "Granted": response.granted}
    elif isinstance(response, InstallSnapshotResponse):
        fields |= {"Term": response.term, "Success": response.success}
    elif not isinstance(response, TimeoutNowResponse):
        raise ProtocolError(
            f"the hashicorp/raft protocol does not support {type(response).__name__}"
        )
    return b"\xa0" + _pack(fields)


def encode_error(text: str) -> bytes:
    """Encode an error response: the error string, followed by nil instead of a response."""
    return bytes(Packer(use_bin_type=False).pack(text)) + b"\xc0"


# ---- decoding ----


def _read_uint(fields: Fields, name: bytes) -> int:
    value = fields.get(name) or 0
    if not isinstance(value, int) or not 0 <= value <= _MAX_INT64:
        raise ProtocolError(
            f"{name.decode()} is not an integer in the valid range: {str(value)[:40]}"
        )
    return int(value)


def _read_bytes(fields: Fields, name: bytes) -> bytes:
    value = fields.get(name) or b""
    if not isinstance(value, bytes):
        raise ProtocolError(f"{name.decode()} must be bytes, not {type(value).__name__}")
    return value


def _read_name(fields: Fields, *names: bytes) -> str:
    """Return the first non-empty field among `names`, or "" if there is none.

    The later names are fallbacks for older versions of hashicorp/raft.
    """
    for name in names:
        if data := _read_bytes(fields, name):
            try:
                text = data.decode()
                check_name(name.decode(), text)
            except ValueError as error:  # `UnicodeDecodeError` is one
                raise ProtocolError(f"{name.decode()} is not a valid name: {error}") from None
            return text
    return ""


def _read_header(fields: Fields, legacy: bytes = b"Addr") -> RPCHeader:
    return RPCHeader(
        _read_name(fields, b"ID"),
        _read_name(fields, b"Addr", legacy),
        _read_uint(fields, b"ProtocolVersion"),
    )


def decode_time(value: Any) -> int:
    """Decode any of Go's time encodings to nanoseconds since the Unix epoch.

    Return 0 for Go's zero time, and for times that do not fit in 64 bits.
    """
    nanoseconds = _nanoseconds(value)
    return nanoseconds if abs(nanoseconds) <= _MAX_INT64 else 0


def _nanoseconds(value: Any) -> int:
    if value is None:
        return 0
    if isinstance(value, Timestamp):
        return int(value.to_unix_nano())
    if isinstance(value, bytes):
        if len(value) in (15, 16):
            _, seconds, rest, _ = _GO_TIME.unpack(value[: _GO_TIME.size])
            return (seconds - _GO_EPOCH_OFFSET) * _NANOS_PER_SECOND + rest if seconds else 0
        if len(value) in (4, 8, 12):
            return int(Timestamp.from_bytes(value).to_unix_nano())
    raise ProtocolError("the entry's AppendedAt field is not a valid timestamp")


def unpack_entry(data: bytes) -> Log:
    """Decode a log entry as stored by raft-boltdb. Raise `ProtocolError` if it is malformed."""
    try:
        return _read_entry(unpackb(data, raw=True))
    except (UnpackException, ValueError) as error:
        raise ProtocolError(f"an entry is damaged: {error}") from error


def _read_entry(fields: Any) -> Log:
    """Build a log entry from a decoded map and compute its checksum, which Go does not send."""
    if not isinstance(fields, dict):
        raise ProtocolError("an entry is not a map")
    kind = _LOG_TYPES.get(_read_uint(fields, b"Type"))
    if kind is None:
        raise ProtocolError(f"an entry has the type {fields[b'Type']}, which is not known")
    return Log(
        _read_uint(fields, b"Index"),
        _read_uint(fields, b"Term"),
        kind,
        _read_bytes(fields, b"Data"),
        _read_bytes(fields, b"Extensions"),
        decode_time(fields.get(b"AppendedAt")),
    ).sealed()


def _read_append_entries(fields: Fields) -> AppendEntriesRequest:
    entries = fields.get(b"Entries") or []
    if not isinstance(entries, list):
        raise ProtocolError("Entries is not a list")
    return AppendEntriesRequest(
        _read_header(fields, b"Leader"),
        _read_uint(fields, b"Term"),
        _read_uint(fields, b"PrevLogEntry"),
        _read_uint(fields, b"PrevLogTerm"),
        tuple(_read_entry(entry) for entry in entries),
        _read_uint(fields, b"LeaderCommitIndex"),
    )


def _read_request_vote(fields: Fields) -> RequestVoteRequest:
    return RequestVoteRequest(
        _read_header(fields, b"Candidate"),
        _read_uint(fields, b"Term"),
        _read_uint(fields, b"LastLogIndex"),
        _read_uint(fields, b"LastLogTerm"),
        bool(fields.get(b"LeadershipTransfer")),
    )


def _read_request_pre_vote(fields: Fields) -> RequestPreVoteRequest:
    return RequestPreVoteRequest(
        _read_header(fields),
        _read_uint(fields, b"Term"),
        _read_uint(fields, b"LastLogIndex"),
        _read_uint(fields, b"LastLogTerm"),
    )


def _read_install_snapshot(fields: Fields) -> InstallSnapshotRequest:
    version = _read_uint(fields, b"SnapshotVersion")
    decode, name = (decode_configuration, b"Configuration") if version else (decode_peers, b"Peers")
    members = _read_bytes(fields, name)
    configuration = decode(members) if members else EMPTY_CONFIGURATION
    return InstallSnapshotRequest(
        _read_header(fields, b"Leader"),
        _read_uint(fields, b"Term"),
        _read_uint(fields, b"LastLogIndex"),
        _read_uint(fields, b"LastLogTerm"),
        configuration,
        _read_uint(fields, b"ConfigurationIndex"),
        _read_uint(fields, b"Size"),
        version,
    )


_REQUEST_DECODERS: dict[int, Callable[[Fields], Request]] = {
    0: _read_append_entries,
    1: _read_request_vote,
    2: _read_install_snapshot,
    3: lambda fields: TimeoutNowRequest(_read_header(fields)),
    4: _read_request_pre_vote,
}

_RESPONSE_DECODERS: dict[type[Any], Callable[[Fields], Response]] = {
    AppendEntriesResponse: lambda fields: AppendEntriesResponse(
        _read_header(fields),
        _read_uint(fields, b"Term"),
        _read_uint(fields, b"LastLog"),
        bool(fields.get(b"Success")),
        bool(fields.get(b"NoRetryBackoff")),
    ),
    RequestVoteResponse: lambda fields: RequestVoteResponse(
        _read_header(fields), _read_uint(fields, b"Term"), bool(fields.get(b"Granted"))
    ),
    RequestPreVoteResponse: lambda fields: RequestPreVoteResponse(
        _read_header(fields), _read_uint(fields, b"Term"), bool(fields.get(b"Granted"))
    ),
    InstallSnapshotResponse: lambda fields: InstallSnapshotResponse(
        _read_header(fields), _read_uint(fields, b"Term"), bool(fields.get(b"Success"))
    ),
    TimeoutNowResponse: lambda fields: TimeoutNowResponse(_read_header(fields)),
}


def _check_map(value: Any) -> Fields:
    if not isinstance(value, dict | None):
        raise ProtocolError(f"a message must be a map, not {type(value).__name__}")
    return value or {}


def decode_request(code: int, value: Any) -> Request:
    """Build a request from its RPC type and decoded map. Raise `ProtocolError` if invalid."""
    if code not in _REQUEST_DECODERS:
        raise ProtocolError(f"request type {code} is not known")
    return _REQUEST_DECODERS[code](_check_map(value))


def decode_response[R: Response](kind: type[R], value: Any) -> R:
    """Build a response of type `kind` from its decoded map. Raise `ProtocolError` if invalid."""
    response = _RESPONSE_DECODERS[kind](_check_map(value))
    assert isinstance(response, kind)
    return response
