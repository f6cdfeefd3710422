"""Test that a node finds the lock of a state machine, so that a start under it cannot deadlock."""

import threading

import pytest

from raft.config import Config
from raft.engine.fsm import application_locks
from raft.engine.lifecycle.startup import choose_caller
from tests.unit.fake_node import Fake

LOCK = threading.RLock()


def guarded_by(lock):
    return lambda _: lock.acquire()


class Guarded:
    __slots__ = ("__dict__", "slot")
    in_closure = guarded_by(LOCK)

    def __init__(self, lock=LOCK):
        self.slot = self.lock = lock

    def apply(self):
        return self.lock

    def in_slot(self):
        return self.slot

    def in_nested_function(self):
        return lambda: LOCK

    def in_other_method(self):
        return self.apply()


@pytest.mark.parametrize(
    "method", ["apply", "in_slot", "in_closure", "in_nested_function", "in_other_method"]
)
def test_a_lock_is_found_however_a_method_refers_to_it(method):
    assert not application_locks.holds_lock(Guarded(), [method])
    with LOCK:
        assert application_locks.holds_lock(Guarded(), [method])


def test_testing_a_lock_leaves_it_free():
    machine = Guarded(threading.Lock())
    assert not application_locks.is_locked(machine, ["apply"], 0)
    assert machine.lock.acquire(blocking=False)
    assert application_locks.is_locked(machine, ["apply"], 0)


@pytest.mark.parametrize("applies", [False, True])
def test_a_start_stays_on_the_thread_that_holds_a_lock_which_it_needs(applies):
    config, thread = Config(local_id="n1", restore_committed_logs=applies), Fake(call=object())
    with LOCK:
        assert (choose_caller(config, Guarded(), thread) is not thread.call) == applies
