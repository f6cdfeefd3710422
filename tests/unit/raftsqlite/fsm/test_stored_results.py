"""A `SQLiteFSM` keeps the results that a retry may need, and few others."""

import pytest

from raft.sessions import Operation

SMALL = 500_000


def call(machine, number, needed_from, *, session="n1/1-a", key="", size=10_000):
    extensions = Operation(session, number, needed_from, key).encode() + b"\0of/the/caller"
    return machine.log(lambda _: b"%*d" % (size, number), extensions)


@pytest.mark.parametrize(("size", "count", "batch"), [(10_000, 400, 7), (20, 1000, 1)])
def test_results_that_their_callers_have_received_are_deleted(machine, size, count, batch):
    logs = [call(machine, number, max(0, number - 9), size=size) for number in range(count)]
    for first in range(0, count, batch):
        machine.fsm.apply_batch(logs[first : first + batch])
    assert len(machine.snapshot()) < SMALL
    with pytest.raises(KeyError):
        machine.fsm.load_result(logs[count // 2])


def test_results_that_a_retry_may_need_outlive_their_neighbors(machine):
    needed = []
    for number in range(100):
        received = call(machine, 2 * number, 2 * number)
        named = call(machine, 2 * number + 1, 2 * number, key=f"order/{number}", size=3)
        waiting = call(machine, number, 0, session="n1/2-b", size=3)
        machine.fsm.apply_batch([received, named, waiting])
        needed += [(named, 2 * number + 1), (waiting, number)]
    assert len(machine.snapshot()) < SMALL
    machine.restart()
    for log, number in [*needed, (received, 198)]:
        assert int(machine.fsm.load_result(log)) == number


def test_the_node_learns_the_size_of_the_results_that_wait_for_a_snapshot(machine):
    named = [call(machine, number, number, key=str(number)) for number in range(10)]
    machine.fsm.apply_batch(named)
    for number in range(10, 100):
        machine.fsm.apply(call(machine, number, number))
    assert 100_000 < machine.fsm._stored_result_bytes() < 400_000
    machine.fsm.discard_results(named[4].index)
    machine.restart()
    assert 60_000 < machine.fsm._stored_result_bytes() < 61_000
