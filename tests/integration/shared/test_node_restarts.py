"""Test that a worker keeps its runs while its node restarts, but not if its host is lost."""

import threading
from contextlib import ExitStack, closing

import pytest

from raft import RaftClient
from raft.shared import Shared, SharedMachine, step
from raft.shared.durable.worker.workers import Worker
from raft.shared.fsm.commands import ClaimRun
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger, hosts  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

SILENCE = 0.2  # seconds after which the leader gives up a host's workers; two in production


class Site:
    """Three hosts, and a worker whose runs have a single try."""

    def __init__(self, servers, stack):
        self.hosts, self._stack = servers, stack
        self.has_begun, self.may_end = threading.Event(), threading.Event()

    def start_worker(self, name):
        client = self._stack.enter_context(RaftClient(self.hosts.socket(name)))
        self.shared = self._stack.enter_context(closing(Shared(client, timeout=WAIT_TIMEOUT)))
        self.payout = self.shared.durable(lambda: step(self._pay), name="payout", tries=1)
        self.worker = self._stack.enter_context(self.shared.work(1))
        self._stack.callback(self.may_end.set)

    def _pay(self):
        self.has_begun.set()
        return self.may_end.wait(3 * WAIT_TIMEOUT)

    def begin_step(self, name):
        self.start_worker(name)
        self.run = self.payout.start()
        assert self.has_begun.wait(WAIT_TIMEOUT)

    def leader(self):
        return self.hosts.nodes[self.hosts.leader()]

    def wait_until_missed(self, name):
        def is_missed():
            peers = self.leader().peers()
            return any(i.id == name and (i.last_contact or 0) > 3 * SILENCE for i in peers)

        self.hosts.write()
        wait_for(is_missed, WAIT_TIMEOUT)

    def assert_run_succeeds(self):
        self.may_end.set()
        assert self.run.result(WAIT_TIMEOUT) is True


@pytest.fixture
def site(hosts, monkeypatch):  # noqa: F811 - requests the imported fixture
    monkeypatch.setattr("raft.engine.fsm.timers._PEER_UNREACHABLE_TIMEOUT", SILENCE)
    monkeypatch.setattr("raft.shared.fsm.run_commands.MIN_OWNERSHIP_NS", int(SILENCE * 1e9))
    hosts.make_fsm = lambda: SharedMachine(Ledger())
    hosts.form()
    with ExitStack() as stack:
        yield Site(hosts, stack)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_restart_costs_no_run_even_if_the_leader_changes(site, role):
    name = site.hosts.leader() if role == "leader" else site.hosts.followers()[0]
    site.begin_step(name)

    site.hosts.stop(name)
    site.wait_until_missed(name)
    wait_for(lambda: not site.leader().leadership_transfer().exception(WAIT_TIMEOUT), WAIT_TIMEOUT)
    site.wait_until_missed(name)
    site.hosts.start(name)

    site.assert_run_succeeds()


def test_the_last_node_to_stop_needs_no_quorum(site):
    site.begin_step("n3")
    site.hosts.settle()

    site.hosts.stop("n1", "n2", "n3")
    site.hosts.check_out("v2")
    site.hosts.start("n1", "n2")
    site.wait_until_missed("n3")
    site.hosts.start("n3")

    site.assert_run_succeeds()


def test_the_worker_of_a_standby_keeps_its_run_across_a_switch(site):
    site.hosts.check_out("v2")
    site.hosts.stop("n1")
    site.hosts.start("n1")
    site.begin_step("n1")
    assert site.hosts.nodes["n1"].stats()["release_state"] == "standby"

    for name in ("n1", "n2", "n3"):
        site.hosts.stop(name)
        site.wait_until_missed(name)
        site.hosts.start(name)
        site.hosts.succeed(name, "raft ping")

    site.assert_run_succeeds()


def test_a_host_that_is_lost_after_a_restart_loses_its_runs_early(site):
    site.begin_step("n1")
    site.hosts.stop("n1")
    site.hosts.start("n1")
    site.worker._renew_lease()

    site.hosts.crash("n1")

    with closing(Shared(site.hosts.nodes["n2"], timeout=WAIT_TIMEOUT)) as shared:
        try:
            site.wait_until_missed("n1")
            assert shared._parts.query_runs("workers", "payout") == []
        finally:
            site.hosts.start("n1")


def test_a_heartbeat_keeps_a_run_whose_claim_is_answered_late(site, monkeypatch):
    """If a node stops just after a claim, only its next process sends the response."""

    def hurry(worker):
        worker._pool.is_drained.wait(SILENCE / 4)

    monkeypatch.setattr(Worker, "_wait_for_next_heartbeat", hurry)
    site.start_worker("n1")
    is_claimed, is_back = threading.Event(), threading.Event()
    apply = site.shared._parts.apply_run_command

    def answer_late(command, **options):
        result = apply(command, **options)
        if isinstance(command, ClaimRun) and isinstance(result, list):
            is_claimed.set()
            is_back.wait(WAIT_TIMEOUT)
        return result

    monkeypatch.setattr(site.shared._parts, "apply_run_command", answer_late)
    site.run = site.payout.start()
    assert is_claimed.wait(WAIT_TIMEOUT)

    site.shared.dict("clock").set("tick", 1, ttl=3 * SILENCE)  # several heartbeats become due
    wait_for(lambda: site.shared.dict("clock").get("tick") is None, WAIT_TIMEOUT)
    is_back.set()

    site.assert_run_succeeds()
