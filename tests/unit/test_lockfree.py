"""Test the wake-up chain, in which each woken thread wakes the next."""

from collections import deque

import pytest

from raft.util.lockfree import ChainWaiter, CombiningQueue, WakeChain, drain


class Caller:
    """Waits at a gate; wakes the next, unless something holds it up."""

    def __init__(self, runtime, chain, *, is_held_up=False):
        self.place = ChainWaiter(runtime.gate())
        self.is_awake = False
        self._chain = chain
        self._is_held_up = is_held_up
        runtime.spawn("caller", self.run)
        runtime.run()

    def run(self):
        self.place.gate.wait()
        self.is_awake = True
        if not self._is_held_up:
            self._chain.leave(self.place)


@pytest.fixture
def chain():
    return WakeChain()


def test_a_single_caller_is_woken_at_once(runtime, chain):
    caller = Caller(runtime, chain)

    chain.enqueue(caller.place)
    runtime.run()

    assert caller.is_awake
    assert not chain.has_waiters()


def test_each_caller_wakes_the_next(runtime, chain):
    callers = [Caller(runtime, chain, is_held_up=number == 2) for number in range(5)]
    chain.pause()
    for caller in callers:
        chain.enqueue(caller.place)
    runtime.run()
    assert not any(caller.is_awake for caller in callers)

    chain.resume()
    runtime.run()
    assert [caller.is_awake for caller in callers] == [True, True, True, False, False]
    assert chain.has_waiters()

    chain.wake_all()
    runtime.run()
    assert all(caller.is_awake for caller in callers)


def test_a_waiter_enqueued_during_a_wake_up_is_also_woken(runtime, chain):
    first, second = Caller(runtime, chain), Caller(runtime, chain)
    chain.pause()
    chain.enqueue(first.place)
    chain.resume()

    chain.enqueue(second.place)
    runtime.run()

    assert first.is_awake
    assert second.is_awake


def test_a_relay_is_stuck_while_nobody_is_woken(runtime, chain):
    chain.pause()
    for _ in range(3):
        chain.enqueue(ChainWaiter(runtime.gate()))
    chain.resume()

    assert [chain.is_stuck(), chain.is_stuck()] == [False, True]
    chain.wake_next()
    assert [chain.is_stuck(), chain.is_stuck()] == [False, True]
    chain.wake_next()
    assert not chain.is_stuck()


def test_departed_or_interrupted_waiters_do_not_block_the_chain(runtime, chain):
    left, interrupted = ChainWaiter(runtime.gate()), ChainWaiter(runtime.gate(), wakes_next=False)
    last = Caller(runtime, chain)
    chain.pause()
    for place in (left, interrupted, last.place):
        chain.enqueue(place)
    left.wakes_next = False

    chain.resume()
    runtime.run()

    assert last.is_awake


def test_work_that_was_interrupted_is_done_by_the_next_who_comes(runtime):
    done = []

    def work(items):
        while items:
            if items[0] == "interrupted":
                items[0] = "resumed"
                raise KeyboardInterrupt
            done.append(items.popleft())

    chore = CombiningQueue(runtime, work)
    chore.items.extend(["first", "interrupted"])
    with pytest.raises(KeyboardInterrupt):
        chore.process()

    chore.items.append("last")
    chore.process()

    assert done == ["first", "resumed", "last"]


def test_draining_keeps_the_order_of_items_that_another_thread_adds_meanwhile():
    late = [4, 3]

    class Busy(deque):
        def __bool__(self):
            if len(self) == 1 and late:
                self.append(late.pop())
            return len(self) > 0

    assert drain(Busy([1, 2])) == [1, 2, 3, 4]
