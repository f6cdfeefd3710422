"""Test how soon a worker notices that freezegun has moved the clock."""

import queue
import threading

import pytest
from freezegun import freeze_time

from raft.shared import Shared, SharedMachine
from raft.shared.durable.worker import scheduler
from raft.testing.cluster import Cluster

WAIT_TIMEOUT = 10.0  # seconds


@pytest.fixture
def shared():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)


@pytest.fixture
def hours(shared):
    hours = queue.Queue()

    @shared.durable(every=3600)
    def hourly(due):
        hours.put(due.hour)

    return hours


def test_a_tick_before_the_workers_first_look_starts_a_run(shared, hours, monkeypatch):
    ticked, follow = threading.Event(), scheduler.Scheduler.run

    def follow_after_the_tick(*arguments):
        ticked.wait(WAIT_TIMEOUT)
        follow(*arguments)

    monkeypatch.setattr(scheduler.Scheduler, "run", follow_after_the_tick)
    with freeze_time("2040-01-01") as clock, shared.work():
        clock.tick(3600)
        ticked.set()
        assert hours.get(timeout=WAIT_TIMEOUT) == 1


def test_a_tick_is_noticed_without_the_usual_pause(shared, hours, monkeypatch):
    monkeypatch.setattr(scheduler, "_CHECK_INTERVAL", 3600.0)
    with freeze_time("2040-01-01") as clock, shared.work():
        for hour in (1, 2, 3):
            clock.tick(3600)
            assert hours.get(timeout=WAIT_TIMEOUT) == hour
            shared.runs()[0].result(WAIT_TIMEOUT)  # a tick during the run would expire its lease
