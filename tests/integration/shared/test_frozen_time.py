"""Test that freezegun controls entry timestamps, TTLs, sleeps and schedules."""

import queue
import threading
from datetime import UTC, datetime, timedelta

import pytest
from freezegun import freeze_time

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine, sleep, step
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import RecordingFSM

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds
DAY = 86400


class Dated(RecordingFSM):
    def apply(self, log):
        super().apply(log)
        return log.appended_at

    def digest(self):
        return b""  # so that the shared parts are compared


def nanoseconds(text):
    moment = datetime.fromisoformat(text).replace(tzinfo=UTC)
    return int(moment.timestamp()) * 10**9 + moment.microsecond * 1000


@pytest.fixture
def cluster():
    with Cluster(3, make_fsm=lambda: SharedMachine(Dated())) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture(params=["leader", "follower", "client"])
def shared(request, cluster, tmp_path):
    node = (cluster.followers()[0] if request.param == "follower" else cluster.leader()).node
    if request.param != "client":
        yield Shared(node, timeout=WAIT_TIMEOUT)
        return
    address = f"unix://{tmp_path}/s"
    with Endpoint(node, address), RaftClient(address) as client:
        yield Shared(client, timeout=WAIT_TIMEOUT)


@pytest.fixture
def alone():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)


@pytest.mark.parametrize("start", ["2001-02-03 04:05:06.000007", "2040-01-01 12:00"])
def test_entries_carry_exactly_the_frozen_time_and_then_the_real_time_again(start):
    with Cluster(1, make_fsm=Dated) as cluster:
        node = cluster.leader().node
        term, real = node.current_term(), node.apply(b"").result(WAIT_TIMEOUT)
        with freeze_time(start, tz_offset=2) as clock:
            assert node.apply(b"").result(WAIT_TIMEOUT) == nanoseconds(start)
            clock.tick(DAY)
            assert node.call(b"", WAIT_TIMEOUT) == nanoseconds(start) + DAY * 10**9
        assert 0 < node.apply(b"").result(WAIT_TIMEOUT) - real < 60 * 10**9
        assert node.current_term() == term


def test_freezegun_can_be_told_to_leave_the_library_alone(cluster):
    with freeze_time("2040-01-01", ignore=["raft"]):
        assert cluster.leader().node.call(b"", WAIT_TIMEOUT) < nanoseconds("2039-01-01")


@pytest.mark.parametrize("start", ["2001-01-01", "2040-01-01"])
def test_a_ttl_expires_when_the_clock_passes_it_and_not_before(shared, cluster, start):
    offers = shared.dict("offers")
    with freeze_time(start) as clock:
        offers.set("tea", 3, ttl=365 * DAY)
        clock.tick(364 * DAY)
        assert offers.get("tea") == 3
        clock.tick(DAY)
        assert offers.get("tea") is None
        assert not cluster.leader().node.compare_replicas(WAIT_TIMEOUT).different


def test_the_clock_moves_before_the_leader_has_applied_the_first_shared_write(cluster, monkeypatch):
    leader, follower = cluster.leader(), cluster.followers()[0]
    offers = Shared(follower.node, timeout=WAIT_TIMEOUT).dict("offers")
    may_apply = threading.Event()
    monkeypatch.setattr(leader.fsm.fsm, "apply", lambda _: may_apply.wait(WAIT_TIMEOUT))
    follower.node.call(b"", WAIT_TIMEOUT)
    with freeze_time("2001-01-01") as clock:
        offers.set("tea", 3, ttl=DAY)
        clock.tick(DAY)
        found = offers.get("tea")
        may_apply.set()
    assert found is None


def test_a_write_sees_that_the_clock_has_moved(shared):
    limit = shared.rate_limit("login", 1, per=3600)
    with freeze_time("2040-01-01") as clock:
        assert (limit.hit(), limit.hit() > 0) == (0, True)
        clock.tick(3600)
        assert limit.hit() == 0


def test_setting_the_clock_back_neither_expires_nor_prolongs_a_ttl(alone):
    offers = alone.dict("offers")
    offers.set("tea", 3, ttl=3600)
    with freeze_time("2001-01-01") as clock:
        assert offers.get("tea") == 3
        clock.tick(3600)
        assert offers.get("tea") is None


def test_the_end_of_a_freeze_in_the_past_expires_nothing(alone):
    offers = alone.dict("offers")
    offers.set("before", 1, ttl=3600)
    with freeze_time("2001-01-01"):
        offers.set("during", 2, ttl=3600)

    assert offers.items() == {"before": 1, "during": 2}


@pytest.mark.parametrize("year", [2001, 2040])
def test_time_that_the_clock_passes_twice_counts_once(alone, year):
    offers = alone.dict("offers")
    with freeze_time(f"{year}-01-02 00:00"):
        offers.set("tea", 3, ttl=3600)
    for moment in ("01-02 00:40", "01-01 00:00", "01-02 00:50"):
        assert offers.get("tea") == 3
        with freeze_time(f"{year}-{moment}"):
            assert offers.get("tea") == 3
    with freeze_time(f"{year}-01-02 01:00"):
        assert offers.get("tea") is None


def test_two_tests_can_pass_the_same_time_on_one_node(alone):
    offers = alone.dict("offers")
    for _ in range(2):
        offers.set("tea", 3, ttl=3600)
        with freeze_time(timedelta(hours=2)):
            assert offers.get("tea") is None


def test_a_time_beyond_the_range_of_an_entry_does_not_stop_the_node(alone):
    with freeze_time("2300-01-01"):
        assert alone.counter("visits").add() == 1


def test_a_short_sleep_passes_in_real_time_and_a_long_one_by_the_clock(alone):
    @alone.durable
    def trial():
        sleep(0.01)
        began = step(datetime.now, UTC)
        sleep(30 * DAY)
        return began

    with freeze_time("2040-01-01") as clock, alone.work():
        run = trial.start()
        wait_for(
            lambda: len((info := run.look()).steps) == 2 and info.state == "waiting", WAIT_TIMEOUT
        )
        clock.tick(timedelta(days=30))
        assert run.result(WAIT_TIMEOUT) == datetime(2040, 1, 1, tzinfo=UTC)


def test_a_schedule_fires_when_the_clock_reaches_its_time(alone):
    fired = queue.Queue()

    @alone.durable(every=DAY)
    def daily(due):
        fired.put(due)

    with freeze_time("2001-01-01 12:00") as clock, alone.work():
        wait_for(lambda: any("schedules" in name for name in alone.sizes()["keys"]), WAIT_TIMEOUT)
        clock.tick(DAY)
        assert fired.get(timeout=WAIT_TIMEOUT) == datetime(2001, 1, 2, tzinfo=UTC)
