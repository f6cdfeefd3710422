"""Test generators, iterators and retry libraries in durable functions that are replayed."""

import itertools

import pytest

from raft.shared import sleep, step
from raft.testing import ReplayError, check_replay
from tests.integration.shared.replay_driver import Driver


def take_two(items):
    return list(itertools.islice(items, 2))


@pytest.mark.parametrize("make", [iter, lambda items: (each for each in items)])
def test_a_step_does_not_get_an_iterator_that_a_replay_has_rewound(make):
    driver = Driver()
    act, _ = driver.steps()

    def send_batches():
        items = make([1, 2, 3, 4])
        while batch := step(take_two, items):
            step(act, batch)
            sleep(1)

    driver.start(send_batches)
    info = driver.finish()
    assert (info.state, driver.acts) == ("failed", [[1, 2]])
    assert "Pass each step a list" in info.why
    with pytest.raises(ReplayError, match="Pass each step a list"):
        check_replay(send_batches)


def test_steps_may_get_iterators_of_their_own_or_share_one_that_outlives_the_run():
    lasting = iter(range(100))

    def function():
        own = [step(take_two, iter([n, n, n])) for n in (1, 2)]
        return own, step(take_two, lasting), step(take_two, lasting)

    assert check_replay(function) == [[[1, 1], [2, 2]], [0, 1], [2, 3]]
