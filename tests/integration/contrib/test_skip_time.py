"""Test `skip_time`, and `check_replay` beside a node, with the fixture `raft_node`."""

import pytest

from raft.contrib.pytest import raft_node  # noqa: F401
from raft.errors import InvalidConfigError
from raft.service.dev_node import open_dev_node
from raft.shared import Shared, SharedMachine, sleep, step, wait_for
from raft.testing import check_replay, skip_time
from raft.testing.fsm import BatchingRecordingFSM

pytestmark = pytest.mark.slow

DAY = 86400


@pytest.fixture
def application():
    return BatchingRecordingFSM()


@pytest.fixture
def raft_machine(application):
    return SharedMachine(application)


@pytest.fixture
def shared(raft_node):  # noqa: F811
    shared = Shared(raft_node)
    yield shared
    shared.close()


def test_timers_fire_in_order_and_only_within_the_skipped_time(shared):
    seen = []

    @shared.durable
    def remind(name, days):
        while not wait_for("paid", timeout=days * DAY):
            step(seen.append, name)

    remind.start("every 3", 3)
    remind.using(delay=DAY).start("5, 9, 13", 4)
    with shared.work():
        skip_time(shared, 7 * DAY)
        assert seen == ["every 3", "5, 9, 13", "every 3"]
        skip_time(shared, 1.5 * DAY)
        assert len(seen) == 3
        skip_time(shared, 0.5 * DAY)
        assert len(seen) == 5


def test_a_year_of_sleeps_passes_but_results_and_keys_stay(shared):
    @shared.durable
    def subscribe():
        for _ in range(12):
            sleep(365 * DAY / 12)
        return "renew"

    shared.dict("offers").set("tea", 3, ttl=DAY)
    run = subscribe.start()
    with shared.work():
        skip_time(shared, 400 * DAY)

    assert run.result(timeout=0) == "renew"
    assert shared.dict("offers").get("tea") == 3


def test_the_applications_state_machine_sees_nothing(shared, raft_node, application):  # noqa: F811
    skip_time(shared, DAY)
    raft_node.call(b"own")

    assert application.commands() == [b"own"]


def test_a_missing_worker_is_named_and_nothing_is_skipped_later(shared):
    @shared.durable
    def nap():
        sleep(DAY)

    run = nap.start()
    with pytest.raises(TimeoutError, match=r"runs of nap are still ready.*shared\.work"):
        skip_time(shared, 2 * DAY, timeout=0)
    with shared.work():
        skip_time(shared, 0)

    assert run.look().why == "sleeps"


def test_an_ordinary_node_cannot_skip_time(tmp_path):
    with open_dev_node(tmp_path, SharedMachine()) as node:
        node.wait_for_leader(20)
        with pytest.raises(InvalidConfigError, match="fixture raft_node"):
            skip_time(Shared(node), DAY)


def test_check_replay_leaves_a_node_and_its_worker_alone(shared):
    @shared.durable
    def count():
        sleep(DAY)
        return step(shared.counter("all").add)

    with shared.work():
        assert check_replay(count) == 1
        assert shared.runs() == []
        run = count.start()
        skip_time(shared, DAY)

    assert run.result(timeout=0) == 1
