"""Test the wake-up chain, in which each woken thread wakes the next."""

from collections import deque

import pytest

from raft.util.lockfree import ChainWaiter, CombiningQueue, WakeChain, drain


class Caller:
    """Waits at a gate; wakes the next, unless something holds it up."""

    def __init__(self, runtime, relay, *, is_held_up=False):
        self.place = ChainWaiter(runtime.gate())
        self.is_awake = False
        self._relay = relay
        self._is_held_up = is_held_up
        runtime.spawn("caller", self.run)
        runtime.run()

    def run(self):
        self.place.gate.wait()
        self.is_awake = True
        if not self._is_held_up:
            self._relay.leave(self.place)


@pytest.fixture
def relay():
    return WakeChain()


def test_a_single_caller_is_woken_at_once(runtime, relay):
    caller = Caller(runtime, relay)

    relay.enqueue(caller.place)
    runtime.run()

    assert caller.is_awake
    assert not relay.has_waiters()


def test_each_caller_wakes_the_next(runtime, relay):
    callers = [Caller(runtime, relay, is_held_up=number == 2) for number in range(5)]
    relay.pause()
    for caller in callers:
        relay.enqueue(caller.place)
    runtime.run()
    assert not any(caller.is_awake for caller in callers)

    relay.resume()
    runtime.run()
    assert [caller.is_awake for caller in callers] == [True, True, True, False, False]
    assert relay.has_waiters()

    relay.wake_all()
    runtime.run()
    assert all(caller.is_awake for caller in callers)


def test_a_waiter_enqueued_during_a_wake_up_is_also_woken(runtime, relay):
    first, second = Caller(runtime, relay), Caller(runtime, relay)
    relay.pause()
    relay.enqueue(first.place)
    relay.resume()

    relay.enqueue(second.place)
    runtime.run()

    assert first.is_awake
    assert second.is_awake


def test_a_relay_is_stuck_while_nobody_is_woken(runtime, relay):
    relay.pause()
    for _ in range(3):
        relay.enqueue(ChainWaiter(runtime.gate()))
    relay.resume()

    assert [relay.is_stuck(), relay.is_stuck()] == [False, True]
    relay.wake_next()
    assert [relay.is_stuck(), relay.is_stuck()] == [False, True]
    relay.wake_next()
    assert not relay.is_stuck()


def test_departed_or_interrupted_waiters_do_not_block_the_chain(runtime, relay):
    left, interrupted = ChainWaiter(runtime.gate()), ChainWaiter(runtime.gate(), wakes_next=False)
    last = Caller(runtime, relay)
    relay.pause()
    for place in (left, interrupted, last.place):
        relay.enqueue(place)
    left.wakes_next = False

    relay.resume()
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
