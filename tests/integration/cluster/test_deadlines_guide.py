"""Run `examples/auctions.py`, also with a failover and wrong clocks."""

import runpy
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from freezegun import freeze_time

from examples import auctions as example
from examples.testing import test_auctions
from raft import ExactlyOnce, RaftError
from raft.state import command, query
from raft.testing.cluster import Cluster, wait_for

pytestmark = pytest.mark.real_time

TIMEOUT = 30.0


@pytest.fixture
def machine():
    """Return the example's class, with the methods that it leaves to the reader."""

    @dataclass
    class Auctions(example.Auctions):
        prices: dict[str, int] = field(default_factory=dict)

        @command
        def bid(self, lot: str) -> bool:
            is_open = lot in self.ends and self.now < self.ends[lot]
            if is_open:
                self.prices[lot] = self.prices.get(lot, 0) + 1
            return is_open

        @query
        def final_price(self, lot: str) -> int | None:
            return self.prices.get(lot, 0) if lot in self.closed else None

    return Auctions


@contextmanager
def closer(node, clock_error=0.0):
    """Run the example's loop on a node, 25 times as fast."""
    is_over = threading.Event()

    def sleep(seconds):
        if is_over.wait(seconds / 25):
            raise SystemExit

    def run():
        close_lots = runpy.run_path(example.__file__)["close_lots"]  # a copy with its own clock
        clock = SimpleNamespace(sleep=sleep, time=lambda: time.time() + clock_error)
        close_lots.__globals__.update(time=clock, Auctions=example.Auctions)
        with suppress(SystemExit):
            close_lots(node)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def test_the_test_of_the_example_passes():
    test_auctions.test_a_lot_closes_at_its_end()


def test_an_announced_price_is_final_although_the_leader_fails(machine):
    with Cluster(3, make_fsm=lambda: ExactlyOnce(machine())) as cluster:
        leader, (first, second) = cluster.leader(), cluster.followers()
        auctions = machine.connect(first.node, timeout=TIMEOUT)
        auctions.offer("vase", timedelta(seconds=0.5))

        def bid():
            with suppress(RaftError):
                while machine.connect(second.node, timeout=TIMEOUT).bid("vase"):
                    pass

        bidder = threading.Thread(target=bid)
        with closer(first.node), closer(second.node):
            bidder.start()
            cluster.stop(leader)
            wait_for(lambda: auctions.final_price("vase") is not None, TIMEOUT)
            announced = auctions.final_price("vase")
            bidder.join()

        assert auctions.final_price("vase") == announced
        assert first.fsm.fsm.closed == ["vase"]


def test_a_loop_whose_clock_is_fast_closes_nothing_early(machine):
    with Cluster(1, make_fsm=machine) as cluster:
        node = cluster.leader().node
        auctions = machine.connect(node, timeout=TIMEOUT)
        auctions.offer("vase", timedelta(minutes=10))
        before = node.last_index()

        with closer(node, clock_error=3600):
            wait_for(lambda: node.applied_index() >= before + 3, what="early commands")

        assert auctions.bid("vase")


def test_a_lot_stays_closed_when_the_leader_s_clock_steps_back(machine):
    with Cluster(1, make_fsm=machine) as cluster:
        auctions = machine.connect(cluster.leader().node, timeout=TIMEOUT)
        auctions.offer("vase", timedelta(minutes=10))
        with freeze_time(datetime.now(UTC) + timedelta(hours=1)):
            auctions.close()

        assert not auctions.bid("vase")
        assert auctions.final_price("vase") == 0
