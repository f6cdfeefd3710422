"""Test that commands share a round while the voters that commit it are on a fast network."""

import pytest

from tests.faults.simulation.programs.world import (
    FOLLOWER,
    LEADER,
    OTHER_FOLLOWER,
    Setup,
    run_program,
)

NEAR, DISTANT = 0.0002, 0.005  # seconds each way


def rounds_for_staggered_calls(world, distant_places):
    """Let `FOLLOWER` lead, and return the number of its rounds for six calls in a row."""
    distant = {world.hosts[place].node._core.header.address for place in distant_places}
    world._network.delay = lambda target: DISTANT if target in distant else NEAR
    node = world.hosts[FOLLOWER].node
    successor = node._core.local_id, node._core.header.address
    world.spawn(LEADER, lambda old: old.leadership_transfer_to_server(*successor).result(5))
    world.join()
    world.pool(FOLLOWER, 1, [0.0], 5.0)  # which opens the session
    world.scheduler.sleep(3.0)
    first = node.last_index() + 1

    world.stream(FOLLOWER, [number * NEAR / 10 for number in range(6)], [0.0] * 6, 5.0)
    world.join()

    return len({log.appended_at for log in node._core.raft_log.entries(first, 6, 2**20)})


@pytest.mark.parametrize(
    ("distant_places", "do_share"),
    [([], True), ([LEADER], True), ([LEADER, OTHER_FOLLOWER], False)],
)
def test_calls_share_a_round_unless_it_needs_a_distant_voter(distant_places, do_share):
    def program(world):
        return rounds_for_staggered_calls(world, distant_places)

    rounds = run_program(program, Setup(is_exactly_once=True))

    assert rounds <= 3 if do_share else rounds == 6
