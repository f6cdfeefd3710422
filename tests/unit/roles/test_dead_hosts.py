"""Test that commands wait for a busy host, and never for one that accepts no connection."""

import pytest

from raft.consensus.inbox_messages import TransferLeadership
from raft.engine.releases.deployments import _SWITCH_DELAY
from raft.errors import PeerUnreachableError, RPCTimeoutError
from raft.futures import Future
from raft.messages import AppendEntriesRequest
from raft.runtime import Deadline
from raft.testing.script import ScriptedNode
from tests.unit.roles.mixed_versions import Led, program, running

REFUSED, BUSY = PeerUnreachableError("refused"), RPCTimeoutError("busy")


def fail_calls_to_n3(led, error):
    """Fail the heartbeats and entries for n3. Other requests get no response."""

    def respond(call):
        if not isinstance(call.request, AppendEntriesRequest):
            return None
        return error if call.server_id == "n3" else led._respond(call)

    led.node.transport.respond = respond


def switching():
    node = ScriptedNode(config={"release": "a"})
    led = Led(running("n2", "a", "active"), running("n3", "a", "active"), node=node)
    led.runtime.advance(0.1)
    for name in "n2", "n3":
        led.restart(running(name, "b", "standby"))
    led.runtime.advance(_SWITCH_DELAY + 0.1)
    assert led.leader.hooks.gate.must_hold()
    return led


def transfer_to_n3(led):
    message = TransferLeadership("n3", "n3:1", Future(led.node.host))
    led.core.inbox.submit(message, Deadline(led.runtime, None))
    led.runtime.advance(0.08)
    return message.future


@pytest.mark.parametrize("error", [REFUSED, BUSY], ids=str)
def test_a_switch_waits_only_for_a_host_that_accepts_connections(error):
    led = switching()

    fail_calls_to_n3(led, error)
    led.runtime.advance(0.15)

    assert led.leader.hooks.gate.must_hold() == (error is BUSY)


def test_a_switch_does_not_wait_for_a_host_whose_vote_no_longer_counts():
    led = switching()

    led.restart(running("n3", "b", "standby", disk="empty"))
    led.runtime.advance(0.15)

    assert not led.leader.hooks.gate.must_hold()


@pytest.mark.parametrize("error", [REFUSED, BUSY], ids=str)
def test_a_transfer_waits_only_for_a_target_that_accepts_connections(error):
    led = Led(program("n2"), program("n3"))
    fail_calls_to_n3(led, error)

    assert transfer_to_n3(led).done() == (error is REFUSED)


def test_a_refusal_from_before_a_transfer_does_not_end_it():
    led = Led(program("n2"))
    led.node.transport.respond = lambda call: led._respond(call) if call.server_id == "n2" else None

    assert not transfer_to_n3(led).done()
