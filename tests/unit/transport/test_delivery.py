"""Test how incoming requests are dispatched, and how their exceptions are sent back."""

from dataclasses import replace

import pytest

from raft.errors import RaftShutdownError, RemoteError, RPCTimeoutError, WrongServerError
from raft.messages import RPC, AppendEntriesRequest, RequestVoteRequest, RPCHeader
from raft.runtime import THREADS
from raft.transport.delivery import (
    Delivery,
    check_authenticated_id,
    check_server,
    error_kind,
    remote_error,
)
from raft.types import Log

HEARTBEAT = AppendEntriesRequest(RPCHeader("a", "a:1"), 10)


@pytest.mark.parametrize(
    ("request_", "is_heartbeat"),
    [
        (HEARTBEAT, True),
        (replace(HEARTBEAT, term=0), False),
        (replace(HEARTBEAT, header=RPCHeader("a")), False),
        (replace(HEARTBEAT, prev_log_index=1), False),
        (replace(HEARTBEAT, prev_log_term=1), False),
        (replace(HEARTBEAT, entries=(Log(1, 1),)), False),
        (replace(HEARTBEAT, leader_commit=1), False),
        (RequestVoteRequest(RPCHeader("a", "a:1"), 10, 0, 0), False),
    ],
)
def test_a_heartbeat_has_a_leader_and_a_term_and_no_more(request_, is_heartbeat):
    """Covers TRA-12 of tests/scenarios.md."""
    delivery, beats = Delivery(THREADS), []
    delivery.heartbeat_handler = beats.append
    rpc = RPC(request_, lambda *_: None)

    delivery.deliver(rpc, 1.0)

    assert beats == ([rpc] if is_heartbeat else [])
    assert delivery.queue.qsize() == (0 if is_heartbeat else 1)


def test_direct_delivery_bypasses_the_queue():
    delivery, taken = Delivery(THREADS, 1), []
    delivery.put = taken.append
    rpcs = [RPC(HEARTBEAT, lambda *_: None) for _ in range(3)]

    for rpc in rpcs:
        delivery.deliver(rpc, 0.0)

    assert taken == rpcs
    assert delivery.queue.qsize() == 0


def test_a_full_queue_is_waited_for_no_longer_than_the_timeout():
    delivery = Delivery(THREADS, 1)
    delivery.deliver(RPC(HEARTBEAT, lambda *_: None), 0.0)

    with pytest.raises(RPCTimeoutError, match="queue is full"):
        delivery.deliver(RPC(HEARTBEAT, lambda *_: None), 0.01)


@pytest.mark.parametrize("error", [ValueError("x"), RaftShutdownError("x")])
def test_all_other_errors_are_the_other_sides(error):
    assert type(remote_error(error_kind(error), str(error))) is RemoteError


def test_of_a_text_that_fills_a_frame_only_the_beginning_is_kept():
    assert str(remote_error("other", "x" * 1000)) == "x" * 1000
    assert str(remote_error("other", "x" * 8_000_000)) == "x" * 1000 + "..."


def test_a_server_with_another_id_is_refused():
    with pytest.raises(WrongServerError, match="server b answers at peer:1, where c was"):
        check_server("c", "b", "peer:1")


def test_only_a_proved_id_counts_where_ids_are_proved():
    check_authenticated_id(None, "b", "peer:1")
    check_authenticated_id(frozenset("ab"), "b", "peer:1")
    for proven in (frozenset(), frozenset("a"), frozenset(["B"])):
        with pytest.raises(WrongServerError, match="does not name server b"):
            check_authenticated_id(proven, "b", "peer:1")


def test_a_certificate_of_many_names_is_not_listed_whole():
    proven = frozenset(f"n{number:02}" for number in range(50))

    with pytest.raises(WrongServerError) as caught:
        check_authenticated_id(proven, "b", "peer:1")

    assert "n04" in str(caught.value)
    assert "n05" not in str(caught.value)
