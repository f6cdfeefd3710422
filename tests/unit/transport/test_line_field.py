"""Test the field `line` of forwarded messages."""

import math
import struct

import pytest

from raft.encoding.line import TOO_LATE, TRY_AGAIN, ApplyProgress, LineRequest, LineResponse
from raft.errors import ProtocolError

MAY_WAIT = LineRequest(2.5, ApplyProgress(107, 8.0, 0.125), (2**55,), (1.5,)).encode()
TICKETS = LineResponse(2**55 + 4, ((1, 108), (2, TRY_AGAIN), (3, TOO_LATE))).encode()


def test_a_request_survives_its_encoding():
    request = LineRequest(0.0, ApplyProgress(2**63, 8.5, 0.1), (1, 2**56), (0.0, 2.5, math.inf))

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
        LineRequest(number, ApplyProgress(), (), (1.0,)),
        LineRequest(0.0, ApplyProgress(size=number), (), (1.0,)),
        LineRequest(0.0, ApplyProgress(cost=number), (), (1.0,)),
    ]
    if not number > 0.0:  # a timeout has no upper limit
        requests.append(LineRequest(0.0, ApplyProgress(), (), (number,)))

    for request in requests:
        with pytest.raises(ProtocolError, match="invalid number"):
            LineRequest.decode(request.encode(), 1)


def test_a_response_without_the_field_has_no_ticket_and_no_receipt():
    assert LineResponse.decode(b"") == (0, ())


@pytest.mark.parametrize("length", [1, 7, 9, 23, len(TICKETS) - 1])
def test_a_response_that_ends_within_a_number_is_refused(length):
    with pytest.raises(ProtocolError, match="invalid length"):
        LineResponse.decode(TICKETS[:length])
