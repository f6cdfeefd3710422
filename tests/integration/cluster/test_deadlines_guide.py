"""Run the programs under "Deadlines" in "dataclasses.md", also with a failover and wrong clocks."""

import re
import sys
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
from freezegun import freeze_time

from raft import ExactlyOnce, RaftError
from raft.state import command, query
from raft.testing.cluster import Cluster, wait_for

PAGE = (Path(__file__).parents[3] / "docs" / "dataclasses.md").read_text()
TIMEOUT = 30.0


def program(name):
    return re.search(rf"```python\n# {name}\.py\n(.*?)```", PAGE, re.DOTALL)[1]


@pytest.fixture
def machine(monkeypatch):
    """Return the manual's class, with the methods that the manual leaves to the reader."""
    monkeypatch.setitem(sys.modules, "auctions", module := ModuleType("auctions"))
    exec(program("auctions"), vars(module))

    @dataclass
    class Auctions(module.Auctions):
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

    module.Auctions = Auctions
    return Auctions


@contextmanager
def closer(node, clock_error=0.0):
    """Run the manual's loop on a node, 25 times as fast."""
    is_over = threading.Event()

    def sleep(seconds):
        if is_over.wait(seconds / 25):
            raise SystemExit

    def run():
        source = program("closer").replace("import time\n", "").replace("RaftClient()", "node")
        clock = SimpleNamespace(sleep=sleep, time=lambda: time.time() + clock_error)
        with suppress(SystemExit):
            exec(source, {"time": clock, "node": node})

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.usefixtures("machine")
def test_the_printed_test_passes():
    exec(program("test_auctions"), names := {})

    names["test_a_lot_closes_at_its_end"]()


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
