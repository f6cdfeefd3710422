"""Test what is left behind when queue items, locks and dict copies are given up."""

import gc
import threading

import pytest

from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError
from raft.runtime import start_thread
from raft.shared import LeaseLostError, LockTakenError, Shared, SharedMachine, dicts
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 10.0  # seconds


@pytest.fixture
def node():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def mails(node):
    mails = Shared(node).queue("mails")
    mails.put("a")
    return mails


@pytest.mark.parametrize("delay", ["x", None, float("nan"), float("inf")])
def test_an_invalid_delay_leaves_the_item_with_its_worker(mails, delay):
    work = mails.take(0)
    with pytest.raises(InvalidConfigError, match="delay"):
        work.put_back(delay)

    work.done()

    assert len(mails) == 0


def test_a_second_done_does_not_blame_the_lease(mails):
    work = mails.take(0)
    work.done()
    with pytest.raises(LeaseLostError, match="already removed"):
        work.done()


@pytest.mark.slow
def test_a_block_releases_its_lock_after_close(node, tmp_path):
    address, other = f"unix://{tmp_path}/s", Shared(node).lock("report", wait=0)
    with Endpoint(node, address):
        shared = Shared(address)
        with shared.lock("report", ttl=600):
            shared.close()
            with pytest.raises(LockTakenError), other:
                pass
        with other:
            assert other.is_held()


@pytest.mark.slow
def test_the_thread_of_a_discarded_copy_ends(node, monkeypatch):
    ended, flags = threading.Event(), Shared(node).dict("flags")

    def start_observed(name, work):
        start_thread(name, lambda: (work(), ended.set()))

    monkeypatch.setattr(dicts, "start_thread", start_observed)
    copy = flags.copy()
    flags.set("dark", False)
    wait_for(copy.keys, WAIT_TIMEOUT, "the copy to follow")

    del copy
    gc.collect()
    flags.set("dark", True)

    assert ended.wait(WAIT_TIMEOUT)
