"""Test the wake-up chain, in which each woken thread wakes the next."""

import pytest

from raft.util.lockfree import Chore, Place, Relay


class Caller:
    """Waits at a gate; wakes the next, unless something holds it up."""

    def __init__(self, runtime, relay, *, is_held_up=False):
        self.place = Place(runtime.gate())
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
    return Relay()


def test_a_single_caller_is_woken_at_once(runtime, relay):
    caller = Caller(runtime, relay)

    relay.open(caller.place)
    runtime.run()

    assert caller.is_awake
    assert not relay.is_under_way()


def test_each_caller_wakes_the_next(runtime, relay):
    callers = [Caller(runtime, relay, is_held_up=number == 2) for number in range(5)]
    relay.hold()
    for caller in callers:
        relay.open(caller.place)
    runtime.run()
    assert not any(caller.is_awake for caller in callers)

    relay.start()
    runtime.run()
    assert [caller.is_awake for caller in callers] == [True, True, True, False, False]
    assert relay.is_under_way()

    relay.finish()
    runtime.run()
    assert all(caller.is_awake for caller in callers)


def test_who_comes_while_others_are_being_woken_is_woken_too(runtime, relay):
    first, second = Caller(runtime, relay), Caller(runtime, relay)
    relay.hold()
    relay.open(first.place)
    relay.start()

    relay.open(second.place)
    runtime.run()

    assert first.is_awake
    assert second.is_awake


def test_a_relay_is_stuck_while_nobody_is_woken(runtime, relay):
    relay.hold()
    for _ in range(3):
        relay.open(Place(runtime.gate()))
    relay.start()

    assert [relay.is_stuck(), relay.is_stuck()] == [False, True]
    relay.pass_on()
    assert [relay.is_stuck(), relay.is_stuck()] == [False, True]
    relay.pass_on()
    assert not relay.is_stuck()


def test_who_has_left_or_is_not_relied_upon_keeps_nobody_waiting(runtime, relay):
    left, interrupted = Place(runtime.gate()), Place(runtime.gate(), wakes_next=False)
    last = Caller(runtime, relay)
    relay.hold()
    for place in (left, interrupted, last.place):
        relay.open(place)
    left.wakes_next = False

    relay.start()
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

    chore = Chore(runtime, work)
    chore.items.extend(["first", "interrupted"])
    with pytest.raises(KeyboardInterrupt):
        chore.do()

    chore.items.append("last")
    chore.do()

    assert done == ["first", "resumed", "last"]
