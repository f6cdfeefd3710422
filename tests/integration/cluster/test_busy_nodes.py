"""Test that a peer answers the clients of a node whose dataclass is in a snapshot."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest

from raft import FSMError, NotLeaderError, RaftClient
from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine
from raft.state import StateMachine, command, query
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.clients import blocked
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]
BRIEFLY = 0.2  # seconds that a request gets to show that it waits


@dataclass
class Counter(StateMachine):
    total: int = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

    @command
    def fail(self, is_misleading: bool) -> None:
        raise NotLeaderError("no") if is_misleading else ValueError("sold out")

    @query
    def read(self) -> int:
        return self.total

    @query
    def text(self, size: int) -> str:
        return "x" * size


def patient(config):
    """A write that an election drops is resent only after the snapshot."""
    config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = 1.0


@pytest.fixture
def cluster():
    with Cluster(3, make_fsm=lambda: SharedMachine(Counter()), configure=patient) as cluster:
        Shared(cluster.leader(WAIT_TIMEOUT).node).dict("flags").set("ready", True)
        yield cluster


@pytest.fixture
def busy(cluster, tmp_path, monkeypatch):
    """Return a block in which a member is in a snapshot. It yields a new client of that member."""

    @contextmanager
    def in_snapshot(member):
        opened.enter_context(Endpoint(member.node, tmp_path / member.id))
        member.node.read_barrier().result(WAIT_TIMEOUT)
        with blocked(member.fsm, "snapshot", monkeypatch) as has_begun:
            member.node.snapshot()
            assert has_begun.wait(WAIT_TIMEOUT)
            yield opened.enter_context(RaftClient(tmp_path / member.id))
            assert member.node._core.fsm.is_capturing

    with ExitStack() as opened:
        yield in_snapshot


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_new_client_writes_and_reads_during_a_snapshot(cluster, busy, role):
    with busy(cluster.leader() if role == "leader" else cluster.followers()[0]) as client:
        counter = Counter.connect(client)

        assert counter.add() == counter.read() == 1
        assert [Counter.connect(client, operation_id="a").add() for _ in range(2)] == [2, 2]
        assert Counter.connect(client, is_consistent=False).read() == 2
        assert len(counter.text(2_000_000)) == 2_000_000
        with pytest.raises(ValueError, match="sold out"):
            counter.fail(False)


def test_shared_dicts_and_waits_for_a_lock_work_during_a_snapshot(cluster, busy):
    def read_under_lock(shared):
        with shared.lock("a"):
            return shared.dict("flags").get("ready")

    member = cluster.followers()[0]
    with ThreadPoolExecutor() as pool, busy(member) as client:
        with Shared(cluster.leader().node).lock("a"):
            waiter = pool.submit(read_under_lock, Shared(client))
            wait_for(lambda: member.node._core.peer_answers._queries, WAIT_TIMEOUT)

        assert waiter.result(WAIT_TIMEOUT) is True


def test_a_stale_query_sees_a_write_that_only_a_peer_has_applied(cluster, busy):
    member = cluster.followers()[0]
    with ThreadPoolExecutor() as pool:
        with busy(member) as client:
            Counter.connect(client).add()
            cluster.disconnect(member)
            read = pool.submit(Counter.connect(client, is_consistent=False).read)
            wait_for(lambda: member.node._core.fsm.queries._waiting, WAIT_TIMEOUT)

        assert read.result(WAIT_TIMEOUT) == 1


def test_a_busy_peer_is_skipped(cluster, busy):
    with busy(cluster.leader()) as first, busy(cluster.followers()[0]) as second:
        assert [Counter.connect(each).add() for each in (first, second)] == [1, 2]


def test_a_peer_with_other_code_does_not_answer(cluster, busy):
    member = cluster.followers()[0]
    member.node._core.peer_answers._describe_code = lambda: "another release"

    with busy(member) as client, pytest.raises(TimeoutError):
        Counter.connect(client, timeout=BRIEFLY).read()


def test_a_caller_that_can_read_the_fields_waits_for_them(cluster, busy):
    member = cluster.followers()[0]

    with busy(member), pytest.raises(TimeoutError):
        Counter.connect(member.node, timeout=BRIEFLY).add()


def test_an_error_that_would_deny_the_command_is_left_to_the_own_node(cluster, busy):
    with ThreadPoolExecutor() as pool:
        with busy(cluster.followers()[0]) as client:
            call = pool.submit(Counter.connect(client).fail, True)
            wait_for(cluster.leader().node._core.fsm.failed_commands, WAIT_TIMEOUT)
            Counter.connect(client).add()

        assert type(call.exception(WAIT_TIMEOUT)) is FSMError


def test_a_watch_follows_writes_during_a_snapshot(cluster, busy):
    with busy(cluster.followers()[0]) as client:
        watch = Counter.read.watch(client)
        assert watch.get() == 0

        Counter.connect(cluster.leader().node).add()

        wait_for(lambda: watch.get() == 1, WAIT_TIMEOUT)


def test_a_node_shows_no_state_that_its_own_log_cannot_reach(cluster, busy, monkeypatch):
    member = cluster.followers()[0]
    member.node.read_barrier().result(WAIT_TIMEOUT)
    with blocked(member.logs, "store_logs", monkeypatch):
        with busy(member) as client:
            Counter.connect(cluster.leader().node).add()
            with pytest.raises(TimeoutError):
                Counter.connect(client, is_consistent=False, timeout=BRIEFLY).read()

        assert Counter.connect(client, is_consistent=False).read() == 0


def record_queries(cluster, monkeypatch):
    """Return a list that gets the id of each member that runs a query."""
    ran_on = []
    for member in cluster.members.values():
        workload = member.node._core.fsm.workload
        monkeypatch.setattr(workload, "record_query", lambda *_, i=member.id: ran_on.append(i))
    return ran_on


def test_a_query_of_unknown_cost_goes_to_a_follower(cluster, busy, monkeypatch):
    ran_on, (member, other) = record_queries(cluster, monkeypatch), cluster.followers()

    with busy(member) as client:
        assert Counter.connect(client).read() == 0

    assert ran_on == [other.id]


@pytest.mark.parametrize("known_to", ["the busy node", "its peers"])
def test_no_peer_runs_a_query_that_is_known_to_be_slow(cluster, busy, monkeypatch, known_to):
    member, other = cluster.followers()
    for each in [member] if known_to == "the busy node" else [other, cluster.leader()]:
        each.node._core.fsm.workload.record_query(Counter.text.encode(1), 4.0)
    ran_on = record_queries(cluster, monkeypatch)

    with busy(member) as client:
        with pytest.raises(TimeoutError):
            Counter.connect(client, timeout=BRIEFLY).text(2)
        assert ran_on == []
        assert Counter.connect(client).read() == 0


def test_a_nonvoter_passes_on_only_the_queries_that_it_knows_to_be_quick(cluster, busy):
    member = cluster.followers()[0]
    cluster.leader().node.demote_voter(member.id).result(WAIT_TIMEOUT)
    Counter.connect(member.node).read()

    with busy(member) as client:
        assert Counter.connect(client).read() == 0
        with pytest.raises(TimeoutError):
            Counter.connect(client, timeout=BRIEFLY).text(2)


def test_a_node_that_does_not_catch_up_stops_asking_its_peers(cluster, busy, monkeypatch):
    member = cluster.followers()[0]
    runner, answers = member.node._core.fsm, member.node._core.peer_answers
    with busy(member):
        wait_for(lambda: answers.is_answered, WAIT_TIMEOUT)
        monkeypatch.setattr(runner, "backlog", lambda: 100)
        runner.seconds_per_entry = 1.0

    wait_for(lambda: not answers.is_answered, WAIT_TIMEOUT)


def test_calls_that_a_peer_answers_are_not_held_for_the_local_backlog(cluster, busy, monkeypatch):
    member = cluster.followers()[0]
    with busy(member) as client:
        counter = Counter.connect(client)
        counter.add()
        runner = member.node._core.fsm
        runner.workload.record_timeout()
        runner.window.cost = WAIT_TIMEOUT
        monkeypatch.setattr(runner.window, "is_idle", lambda: False)  # the cost is a fresh one
        wait_for(lambda: runner.is_too_far_behind(WAIT_TIMEOUT), WAIT_TIMEOUT)

        assert counter.add() == 2
