"""Test that nothing of one leadership takes effect in a later one."""

import pytest

from raft.consensus.inbox_messages import HeartbeatAcknowledged, LeaderCallback
from raft.errors import NotLeaderError
from tests.unit.roles.fixtures import NOOP, TERM, LeaderHarness


@pytest.mark.parametrize("term", [TERM - 1, TERM])
def test_only_a_heartbeat_of_this_term_confirms_a_read(term):
    led = LeaderHarness(storing=["n2"])
    led.beating.clear()
    read = led.read()
    led.core.inbox.post(
        HeartbeatAcknowledged(term=term, server_id="n2", sequence=99, incarnation="")
    )
    led.runtime.run()
    assert read.done() == (term == TERM)


def test_a_deposed_leader_starts_no_further_write_of_its_entries():
    led = LeaderHarness(storing=["n2"])
    door = led.shut_disk()
    led.node.apply(b"being written")
    led.node.apply(b"queued")
    led.term += 1
    led.runtime.advance(0.03)
    door.set()
    led.runtime.run()
    assert led.node.store.last_index() == NOOP + 1


def test_a_leader_that_starts_a_new_term_leaves_no_read_waiting():
    led = LeaderHarness()
    read = led.read()
    led.core.inbox.post(LeaderCallback(TERM, lambda: setattr(led.leader, "is_superseded", True)))
    led.runtime.run()
    assert isinstance(read.error(0), NotLeaderError)
