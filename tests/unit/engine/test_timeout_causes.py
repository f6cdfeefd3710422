"""Test which cause a node names when a call times out before it was appended."""

import pytest

from raft.errors import EnqueueTimeoutError, ResultTimeoutError
from raft.futures import ApplyFuture
from raft.messages import ForwardResponse
from raft.runtime import Deadline
from raft.testing.script import header
from tests.unit.engine.forwarding import TERM, Way

TIMEOUT = 0.05  # seconds; a deferred call is not looked at again in this time


@pytest.fixture
def way():
    """Return a follower that sheds calls, and expects each one to be late."""
    way = Way()
    way.forwarder._is_too_far_behind = lambda _seconds, _commands_ahead: True
    way.forwarder._workload.record_timeout()
    return way


def submit(way):
    return way.forwarder.submit(b"x", ApplyFuture(), deadline=Deadline(way.runtime, TIMEOUT))


def time_out(way, call):
    """Return the error of a call whose caller gives up, and what the node has shed."""
    way.forwarder.time_out(call)
    return call.future.exception(0), way.forwarder._workload.recently_shed()


@pytest.mark.parametrize("is_deferred", [False, True], ids=["not looked at", "deferred"])
@pytest.mark.parametrize(
    ("leader", "silence", "cause", "expected"),
    [
        ("n2", 0.0, "the state machine is too busy", ["commands"]),
        ("n2", 0.8, "in time: n2 was not heard for 0.8 s", []),
        ("", 0.0, "in time: no leader is known", []),
    ],
    ids=["leader", "silent leader", "no leader"],
)
def test_only_a_node_that_hears_a_leader_blames_an_overload(
    way, is_deferred, leader, silence, cause, expected
):
    call = submit(way)
    if is_deferred:
        way.runtime.run()
    way.state.leader_id, way.state.last_contact = leader, way.runtime.monotonic() - silence

    error, shed = time_out(way, call)

    assert isinstance(error, EnqueueTimeoutError)
    assert cause in str(error)
    assert shed == expected


def test_a_deferred_call_that_was_sent_later_does_not_count_as_shed(way):
    call = way.forwarder.submit(b"x", ApplyFuture(), deadline=Deadline(way.runtime, 0.25))
    way.runtime.run()
    way.forwarder._is_too_far_behind = lambda _seconds, _commands_ahead: False
    way.runtime.advance(0.25)

    error, shed = time_out(way, call)

    assert (type(error), shed, way.wire.requests) == (ResultTimeoutError, [], [[b"x"]])


def test_a_node_that_does_not_shed_blames_no_overload_for_a_call_that_it_has_not_sent():
    way = Way()

    error, shed = time_out(way, submit(way))

    assert "in time: this server had not sent it yet" in str(error)
    assert shed == []


@pytest.mark.parametrize("state", ["not looked at", "deferred", "without a leader", "late"])
def test_a_call_that_times_out_after_an_election_blames_the_change_of_leader(way, state):
    if state == "without a leader":
        way.state.leader_id, way.forwarder._is_too_far_behind = "", lambda *_: False
    call = submit(way)
    if state in ("deferred", "without a leader"):
        way.runtime.run()
    way.state.leader_id, way.state.leader_since = "n3", 1.0

    way.forwarder.time_out(call, is_late=state == "late")

    assert "in time: the leader changed while it waited" in str(call.future.exception(0))
    assert way.forwarder._workload.recently_shed() == []


@pytest.mark.parametrize("leader", ["n2", ""], ids=["leader", "no leader"])
def test_a_shedding_node_passes_on_the_reason_for_which_the_leader_rejected_a_call(way, leader):
    way.forwarder._is_too_far_behind = lambda _seconds, _commands_ahead: False
    way.wire.answers = [ForwardResponse(header("n2"), TERM, reason="the disk is full")]
    call = submit(way)
    way.runtime.run()
    way.state.leader_id = leader

    error, shed = time_out(way, call)

    assert "in time: the disk is full" in str(error)
    assert shed == []
