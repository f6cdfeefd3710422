"""docs/testing.md: the fixture `raft_node` gives each test a fresh node."""
import os

import pytest

import raft
from raft.client import RaftClient
from raft.shared import Shared, SharedMachine, wait_for

pytest_plugins = ["raft.contrib.pytest"]

shared = Shared()


@pytest.fixture(autouse=True)
def fresh_node(raft_node):
    """Keep every test away from the node that you use for development."""


@shared.durable
def sell(order):
    return "sent" if wait_for("approved") else "refused"


@pytest.mark.parametrize("again", [False, True])
def test_invoices_begin_at_one(again):
    assert shared.counter("invoice").add() == 1


def test_an_approved_order_is_sent():
    run = sell.start(17)
    run.answer("approved", True)
    with shared.work():
        assert run.result(timeout=60) == "sent"


def test_another_address_leads_to_the_same_node(tmp_path):
    Shared(f"unix://{tmp_path}/production.sock").dict("prices").set("tea", 3)
    assert shared.dict("prices").get("tea") == 3


class Shop:
    sold = 0

    def apply(self, log):
        self.sold += int(log.data)
        return self.sold

    def snapshot(self):
        return b"%d" % self.sold

    def restore(self, reader):
        self.sold = int(reader.read())


class TestOwnMachine:
    @pytest.fixture
    def raft_machine(self):
        return SharedMachine(Shop())

    def test_the_node_has_it(self, raft_node):
        assert isinstance(raft_node, raft.Raft)
        assert raft_node.call(b"2") == 2
        with RaftClient(os.environ["RAFT_SOCKET"]) as client:
            assert client.call(b"3") == 5
