"""Test the fields that servers up to 0.8.0 lack, above all `line` in forwarded messages."""

import copy
import math
import pickle
import struct
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raft.codec import decode_message, encode_message
from raft.encoding.line import LineRequest, LineResponse, Progress
from raft.errors import ProtocolError
from raft.messages import ForwardRequest, ForwardResponse, RelayRequest, RelayResponse, RPCHeader
from tests.released.nodes import unpack_sources
from tests.unit.transport.wire_vectors import MAY_WAIT, MESSAGES, TICKETS

_HEADER_A = "84666e6f64652d616d31302e302e302e313a37303031037038373936613562346333643265316630"
_HEADER_B = "83666e6f64652d626a5b3a3a315d3a3730303203"
_COMMANDS = "818250010101010101010101010101010101014773657420782031"
_MAY_WAIT = (
    "5834 4004000000000000 000000000000006b 4020000000000000 3fc0000000000000 00000001"
    " 0080000000000000 3ff8000000000000"
)
_TICKETS = (
    "5838 0080000000000004 0000000000000001 000000000000006c 0000000000000002 0000000000000000"
    " 0000000000000003 ffffffffffffffff"
)
# These move to `tests/vectors/wire` with the next release.
VECTORS = {
    "heartbeat answer, of a server that replays its log": (
        64,
        f"8e {_HEADER_B} 0c 186b f5 f4 00 00 40 00 f4 40 00 191194 186a",
    ),
    "forward, which may wait": (5, f"84 {_HEADER_A} {_COMMANDS} 00 {_MAY_WAIT}"),
    "forward answer, with a ticket and receipts": (69, f"86 {_HEADER_B} 0c 00 60 80 {_TICKETS}"),
    "relay, which may wait": (9, f"88 {_HEADER_A} {_COMMANDS} 0c 50{'04' * 16} 038080 {_MAY_WAIT}"),
    "relay answer, with a ticket and receipts": (
        73,
        f"87 {_HEADER_B} 0c 00 60 80 8182 50{'05' * 16} 423001 {_TICKETS}",
    ),
}

HEADER, COMMANDS = RPCHeader("a", "a:1"), ((b"id", b"x"),)
# Each field has a distinct value, so that a shifted field shows.
WITHOUT_LINE = [
    ForwardRequest(HEADER, COMMANDS, 12),
    ForwardResponse(HEADER, 12, 108, "no", (0,)),
    RelayRequest(HEADER, COMMANDS, 12, b"channel", 3, ((b"q", b"get"),), (b"c",)),
    RelayResponse(HEADER, 12, 108, "no", (0,), ((b"q", b"0"),)),
]
WITH_LINE = [replace(each, line=b"line") for each in WITHOUT_LINE]

# Reads each message from its pickle and from the wire, and writes it in both forms again.
ECHO = """
import pickle, sys
from raft.codec import decode_message, encode_message
echoes = []
for pickled, sent in pickle.load(sys.stdin.buffer):
    message = pickle.loads(pickled)
    assert message == decode_message(*sent) and not hasattr(message, "line"), message
    echoes.append((pickle.dumps(message), encode_message(message)))
pickle.dump(echoes, sys.stdout.buffer)
"""


@pytest.mark.parametrize("name", VECTORS)
def test_the_new_fields_are_the_last_on_the_wire(name):
    code, payload = VECTORS[name][0], bytes.fromhex(VECTORS[name][1])

    assert encode_message(MESSAGES[name]) == (code, payload)
    assert decode_message(code, payload) == MESSAGES[name]


@pytest.mark.parametrize("message", WITH_LINE, ids=lambda each: type(each).__name__)
def test_a_pickle_and_a_copy_keep_the_line(message):
    assert pickle.loads(pickle.dumps(message)) == copy.copy(message) == message


@pytest.mark.slow
def test_release_0_8_0_reads_the_new_messages_and_writes_readable_ones(tmp_path):
    archive = Path(__file__).parents[2] / "released" / "0.8.0" / "sources.tar.xz"
    sent = pickle.dumps([(pickle.dumps(each), encode_message(each)) for each in WITH_LINE])

    output = subprocess.check_output(
        [sys.executable, "-c", ECHO], input=sent, cwd=unpack_sources(archive, tmp_path)
    )

    echoes = pickle.loads(output)
    assert [pickle.loads(pickled) for pickled, _ in echoes] == WITHOUT_LINE
    assert [decode_message(*encoded) for _, encoded in echoes] == WITHOUT_LINE


def test_a_request_survives_its_encoding():
    request = LineRequest(0.0, Progress(2**63, 8.5, 0.1), (1, 2**56), (0.0, 2.5, math.inf))

    assert LineRequest.decode(request.encode(), 3) == request


def test_further_bytes_of_a_later_version_are_ignored_in_a_request():
    assert LineRequest.decode(MAY_WAIT + b"more", 1) == LineRequest.decode(MAY_WAIT, 1)


def test_a_request_cut_anywhere_is_refused():
    for end in range(len(MAY_WAIT)):
        with pytest.raises(ProtocolError, match="too short"):
            LineRequest.decode(MAY_WAIT[:end], 1)


def test_a_request_that_claims_more_tickets_than_it_has_is_refused():
    with pytest.raises(ProtocolError, match="too short"):
        LineRequest.decode(struct.pack(">dQddI", 0.0, 0, 0.0, 0.0, 2**32 - 1), 0)


@pytest.mark.parametrize("number", [math.nan, -1.0, math.inf, 1e300])
def test_a_request_with_an_invalid_number_is_refused(number):
    requests = [
        LineRequest(number, Progress(), (), (1.0,)),
        LineRequest(0.0, Progress(size=number), (), (1.0,)),
        LineRequest(0.0, Progress(cost=number), (), (1.0,)),
    ]
    if not number > 0.0:  # a timeout has no upper limit
        requests.append(LineRequest(0.0, Progress(), (), (number,)))

    for request in requests:
        with pytest.raises(ProtocolError, match="invalid number"):
            LineRequest.decode(request.encode(), 1)


def test_a_response_without_the_field_has_no_ticket_and_no_receipt():
    assert LineResponse.decode(b"") == (0, ())


@pytest.mark.parametrize("length", [1, 7, 9, 23, len(TICKETS) - 1])
def test_a_response_that_ends_within_a_number_is_refused(length):
    with pytest.raises(ProtocolError, match="invalid length"):
        LineResponse.decode(TICKETS[:length])
