"""Test the hashicorp/raft codec against bytes recorded from Go (tests/vectors/hashicorp)."""

import hashlib
import json
from pathlib import Path
from typing import Any

import pytest
from msgpack import Unpacker

from raft.errors import ProtocolError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteResponse,
    RequestVoteResponse,
    RPCHeader,
    TimeoutNowResponse,
)
from raft.transport.hashicorp_codec import (
    _encode_time,
    decode_request,
    decode_response,
    decode_time,
    encode_request,
    encode_response,
)
from raft.types import Log

VECTORS = Path(__file__).parents[2] / "vectors" / "hashicorp"
RESPONSES = {
    "AppendEntries": AppendEntriesResponse,
    "RequestVote": RequestVoteResponse,
    "RequestPreVote": RequestPreVoteResponse,
    "InstallSnapshot": InstallSnapshotResponse,
    "TimeoutNow": TimeoutNowResponse,
}


FIELDS = {
    "Term": "term",
    "PrevLogEntry": "prev_log_index",
    "PrevLogTerm": "prev_log_term",
    "LastLogIndex": "last_log_index",
    "LastLogTerm": "last_log_term",
    "LastLog": "last_log",
    "Success": "success",
    "Granted": "granted",
}


def is_as_recorded(message: object, recorded: dict[str, Any] | None) -> bool:
    """Tell whether each field that the original has named holds what it put there."""
    names = FIELDS.keys() & (recorded or {}).keys()
    return all(getattr(message, FIELDS[name]) == (recorded or {})[name] for name in names)


def cases(*names: str) -> list[Any]:
    files = [json.loads((VECTORS / f"{name}.json").read_text()) for name in names]
    found = [case for file in files for case in file.get("cases") or file["frames"]]
    return [pytest.param(case, id=f"{case.get('name') or case['kind']}") for case in found]


RECORDED = cases(
    "append_entries",
    "request_vote",
    "request_pre_vote",
    "install_snapshot",
    "timeout_now",
    "cluster_session",
)
REFUSED = {
    "nil_entry_pointer": "an entry is not a map",
    "all_log_types": "type 200, which is not known",
    "int_widths": "Term is not an integer in the valid range",  # SQLite has 63 bits
}
# No server sends these: they have no term, empty names, or another snapshot version.
UNREAL = {"all_zero", "empty_not_nil_bytes", "version0_peers_only", "error_with_response"}


def unpack(data: bytes) -> list[Any]:
    unpacker = Unpacker(raw=True)
    unpacker.feed(data)
    return list(unpacker)


def as_ours(fields: dict[bytes, Any]) -> dict[bytes, Any]:
    """Return a message as this library writes it: times without a zone, and no data as nil."""
    if not fields.get(b"Entries"):
        return fields
    entries = [
        entry
        | {
            b"AppendedAt": _encode_time(decode_time(entry[b"AppendedAt"])),
            b"Data": entry[b"Data"] or None,
        }
        for entry in fields[b"Entries"]
    ]
    return fields | {b"Entries": entries}


@pytest.mark.parametrize("size", [65535, 65536])
def test_large_data_is_written_as_it_was(size: int) -> None:
    (case,) = (each.values[0] for each in RECORDED if each.id == f"data_{size}")
    entry = Log(42, 5, data=b"\xab" * size)
    request = AppendEntriesRequest(
        RPCHeader("node-a", "node-a:7000"),
        5,
        41,
        5,
        (entry,),
        case["request"]["LeaderCommitIndex"],
    )

    frame = encode_request(request)

    assert hashlib.sha256(frame).hexdigest() == case["request_frame_sha256"]


@pytest.mark.parametrize("case", [c for c in RECORDED if "request_frame_hex" in c.values[0]])
def test_a_request_is_read_and_written_again_as_it_was(case: dict[str, Any]) -> None:
    name = case.get("name", "")
    frame = bytes.fromhex(case["request_frame_hex"])
    (fields,) = unpack(frame[1:])
    if name in REFUSED:
        with pytest.raises(ProtocolError, match=REFUSED[name]):
            decode_request(frame[0], fields)
        return

    request = decode_request(frame[0], fields)
    again = encode_request(request)

    assert is_as_recorded(request, case.get("request"))
    if name not in UNREAL:
        assert unpack(again[1:]) == [as_ours(fields)]
        assert again == frame or as_ours(fields) != fields


@pytest.mark.parametrize(("count", "told"), [(0, 10), (2, 12), (5, 14)])
def test_a_follower_hears_of_commits_only_up_to_where_its_log_matches(
    count: int, told: int
) -> None:
    """A Go follower commits all that it has up to there, and that may be of a deposed leader."""
    logs = tuple(Log(11 + position, 5) for position in range(count))
    request = AppendEntriesRequest(RPCHeader("n1", "n1:1"), 5, 10, 5, logs, leader_commit=14)

    (fields,) = unpack(encode_request(request)[1:])

    assert fields[b"LeaderCommitIndex"] == told


@pytest.mark.parametrize("case", RECORDED)
def test_an_answer_is_read_and_written_again_as_it_was(case: dict[str, Any]) -> None:
    frame = bytes.fromhex(case["response_hex"])
    error, fields = unpack(frame)
    rpc = case.get("rpc") or case["kind"].partition("-")[0].replace("Heartbeat", "AppendEntries")

    response = decode_response(RESPONSES[rpc], fields)

    assert is_as_recorded(response, case.get("response"))
    if not error and case.get("name") not in UNREAL | {"with_header", "protocol1_peers"}:
        assert encode_response(response) == frame


@pytest.mark.parametrize("case", cases("append_entries")[5:15])
def test_every_form_of_a_time_is_understood(case: dict[str, Any]) -> None:
    (fields,) = unpack(bytes.fromhex(case["request_frame_hex"])[1:])

    request = decode_request(0, fields)

    (expected,) = case["request"]["Entries"]
    assert isinstance(request, AppendEntriesRequest)
    time = expected["AppendedAt"]
    assert request.entries[0].appended_at == (0 if time["zero"] else int(time["unix_ns"]))
    assert request.entries[0].is_intact()


@pytest.mark.parametrize("case", cases("legacy_codecs"))
def test_legacy_encodings_are_decoded(case: dict[str, Any]) -> None:
    (fields,) = unpack(bytes.fromhex(case["hex"]))
    if case["name"].startswith("log"):
        request = decode_request(0, {b"Entries": [fields]})
        assert isinstance(request, AppendEntriesRequest)
        assert request.entries[0].data == b"hello"
    elif case["name"] == "install size 300":
        snapshot = decode_request(2, fields)
        assert isinstance(snapshot, InstallSnapshotRequest)
        assert snapshot.size == 300


@pytest.mark.parametrize(
    ("code", "fields"),
    [
        (5, {}),
        (0, [1]),
        (0, {b"Term": -1}),
        (0, {b"Term": 1.5}),
        (0, {b"Entries": b"all"}),
        (0, {b"Entries": [{b"AppendedAt": b"yesterday"}]}),
        (1, {b"ID": b"n\x00"}),
        (1, {b"ID": b"\xff"}),
        (1, {b"ID": 7}),
        (2, {b"SnapshotVersion": 1, b"Configuration": b"?"}),
    ],
)
def test_a_malformed_request_is_rejected(code: int, fields: Any) -> None:
    with pytest.raises(ProtocolError):
        decode_request(code, fields)
