"""Test how a leader reacts when its wall clock jumps."""

import pytest

from raft.consensus.leader import run_leader
from raft.consensus.state import HardState
from raft.messages import TimeoutNowRequest
from raft.testing.script import ScriptedNode, servers
from raft.types import ChangeKind, RaftState
from tests.unit.roles.fixtures import TERM, LeaderHarness, failing

DAY = 86400 * 10**9


def set_clock(harness, by):
    shown = harness.runtime.wall_time_ns
    harness.runtime.wall_time_ns = lambda: shown() + by


def asked(harness):
    return [
        c.server_id for c in harness.transport.calls if isinstance(c.request, TimeoutNowRequest)
    ]


@pytest.mark.parametrize("by", [DAY, -DAY])
def test_a_leader_transfers_leadership_after_a_clock_jump(by):
    """Entries keep the times of before until another term begins. It is tried now and then."""
    harness = LeaderHarness(storing=["n2", "n3"], election_timeout=0.1)
    harness.runtime.advance(0.5)
    assert asked(harness) == []

    set_clock(harness, by)
    harness.runtime.advance(0.1)
    assert asked(harness) == ["n2"]
    harness.runtime.advance(1.4)

    assert len(asked(harness)) == 2


def sole_voter():
    """Return a sole voter that runs the whole leader role, which may span several terms."""
    node = ScriptedNode(configuration=servers("n1"), hard_state=HardState(TERM, "n1", "n1:1"))
    node.core.become(RaftState.LEADER)
    node.core.set_leader("n1", "n1:1")
    node.runtime.spawn("main", lambda: run_leader(node.core, node.receiver))
    node.runtime.run()
    node.events.clear()
    return node


def jump_while_the_disk_waits(node):
    """Set the clock, and block the write of the next vote. Return the event that unblocks it."""
    door = node.runtime.event()
    node.store.before_write = lambda _: door.wait()
    set_clock(node, DAY)
    node.runtime.advance(0.02)
    return door


def test_a_sole_voter_ignores_a_small_step():
    node = sole_voter()

    set_clock(node, 10**9)
    node.runtime.advance(0.5)

    assert node.core.state.term == TERM


@pytest.mark.parametrize("by", [DAY, -DAY])
def test_a_sole_voter_begins_another_term_without_stepping_down(by):
    node = sole_voter()

    for term in (TERM + 1, TERM + 2):
        set_clock(node, by)
        node.runtime.advance(0.02)
        entry = node.store.get_log(node.apply(b"x").index())
        assert entry.term == HardState.load(node.store).term == term
        assert entry.appended_at == pytest.approx(node.runtime.wall_time_ns(), abs=10**6)

    assert node.events == [], "no observer hears of a change of the role or the leader"


def test_commands_in_flight_succeed_in_the_next_term():
    node = sole_voter()
    door = jump_while_the_disk_waits(node)
    futures = [node.apply(b"x"), node.apply(b"y")]
    assert node.core.state.term == TERM, "the vote is not durable yet"

    door.set()
    node.runtime.run()

    assert [future.result(0) for future in futures] == [1, 2]
    assert node.core.state.term == TERM + 1


def test_a_voter_that_is_no_longer_alone_does_not_elect_itself():
    harness = LeaderHarness(servers("n1"))
    door = jump_while_the_disk_waits(harness.node)
    harness.change(ChangeKind.ADD_VOTER, "n2", "n2:1")

    door.set()
    harness.runtime.run()

    assert (harness.state.role, harness.state.term) == (RaftState.FOLLOWER, TERM + 1)


def test_a_sole_voter_that_cannot_store_its_vote_steps_down():
    node = sole_voter()
    node.store.before_write = failing

    set_clock(node, DAY)
    node.runtime.advance(0.02)

    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, TERM)
