"""Test with real processes that a killed leader is replaced at once, and a running one is not.

Followers campaign early if the leader's connections end and it answers no new one. Most tests here
produce a part of that evidence while the leader runs. A `sleep` is the duration of a fault.
"""

import itertools
import json
import re
import resource
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import RaftClient, RaftError
from raft.shared import LockLostError, Shared
from raft.transport import TCPTransport
from tests.e2e.processes.proxied import MAX_INBOUND, TIMEOUT, TIMEOUTS
from tests.faults.torture.links import Links
from tests.support.hosts import WAIT_TIMEOUT, Host

pytestmark = pytest.mark.timeout(120)

NAMES = ("n1", "n2", "n3")
RESETS = 5  # after each, a follower's dial races with the leader's reconnection
# Seconds for which the leader cannot reconnect. On loopback, it would end a pre-vote just in time.
RECONNECT_DELAY = 0.05
KILLS = 4  # a few votes in a hundred split, and then cost an election timeout


def stats(host):
    return host.until(RaftClient.stats, "it reported its statistics")


def commit(host):
    """Commit an entry. Raise if the node is not the leader, or is deposed meanwhile."""
    with RaftClient(host.address) as client:
        client.barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)


class Cluster:
    """Three processes. `leader`, `followers` and `term` are as of the latest `settle`."""

    def __init__(self, stack):
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.addresses = {name: free_address() for name in NAMES}
        self.hosts = []

    def start(self, *, tls=False, **config):
        if tls:
            for action in (["create", "ca"], ["issue", "ca", *NAMES]):
                tool = Host(self.folder, "ca", command=["-m", "raft", "certificates", *action])
                assert tool.wait() == 0, tool.output()
        settings = " ".join(f"{key}={value}" for key, value in (TIMEOUTS | config).items())
        for name in NAMES:
            variables = {"RAFT_TLS": f"ca/servers/{name}"} if tls else {}
            self._add_host(name, "raft.shared", RAFT_CONFIG=settings, **variables)
        self.settle()

    def start_behind_proxies(self):
        self.links = self.stack.enter_context(Links(self.addresses))
        variables = {"PROXIES": json.dumps(self.links.ports), "CLOSED_ADDRESS": free_address()}
        for name in NAMES:
            self._add_host(name, "tests.e2e.processes.proxied", **variables)
        self.settle()

    def _add_host(self, name, module, **variables):
        members = ",".join(map("=".join, self.addresses.items()))
        self.hosts.append(Host(self.folder, name, members, f"{module}:make_node", **variables))
        self.stack.callback(self.hosts[-1].kill)

    def settle(self):
        self.leader = self.wait_for_leader(self.hosts)
        self.followers = [host for host in self.hosts if host is not self.leader]
        self.term = stats(self.leader)["term"]
        self.assert_no_election()

    def wait_for_leader(self, hosts):
        def find():
            return [host for host in hosts if stats(host)["state"].lower() == "leader"]

        return hosts[0].wait_for(find, "a leader was elected")[0]

    def assert_no_election(self):
        """Wait until a new entry has reached every node, which ends any pre-vote. Compare terms."""
        commit(self.leader)
        index = int(stats(self.leader)["commit_index"])
        for host in self.hosts:
            host.until(
                lambda client: int(client.stats()["last_log_index"]) >= index, "it caught up"
            )
        terms = {stats(host)["term"] for host in self.hosts}
        assert terms == {self.term}, "\n".join(host.output()[-1000:] for host in self.hosts)

    @contextmanager
    def rejecting(self, pairs):
        """Reset the connections of each (dialer, listener), and refuse new ones in the block."""
        rules = [self.folder / f"reject-{source}-{target}" for source, target in pairs]
        for rule in rules:
            rule.touch()
        self.links.cut(pairs)
        yield
        for rule in rules:
            rule.unlink()

    def reset_connections_from_leader(self):
        with self.rejecting([(self.leader.name, host.name) for host in self.followers]):
            time.sleep(RECONNECT_DELAY)

    def kill_leader(self):
        """Return the seconds until another leader has committed an entry."""
        began = time.monotonic()
        self.leader.kill()
        commit(self.wait_for_leader(self.followers))
        return time.monotonic() - began

    def attempts(self):
        """Yield up to KILLS times, restarting the killed leader in between. Then fail."""
        for _ in range(KILLS):
            yield
            self.leader.start()
            self.settle()
        pytest.fail(f"none of {KILLS} killed leaders was replaced early")


@pytest.fixture
def cluster():
    with ExitStack() as stack:
        yield Cluster(stack)


@pytest.mark.parametrize("start", [Cluster.start, Cluster.start_behind_proxies])
def test_a_killed_leader_is_replaced_before_the_heartbeat_timeout(cluster, start):
    start(cluster)

    def reasons_to_campaign():
        logs = "".join(host.output() for host in cluster.followers)
        return Counter(re.findall("the leader hung up|heartbeat timeout reached", logs))

    def is_replaced_early():
        before = reasons_to_campaign()
        cluster.kill_leader()
        reasons = cluster.followers[0].wait_for(
            lambda: reasons_to_campaign() - before, "a follower logged why it campaigned"
        )
        return list(reasons) == ["the leader hung up"]

    assert any(is_replaced_early() for _ in cluster.attempts())


def test_the_lease_promises_to_a_killed_leader_are_waited_out(cluster):
    cluster.start(lease_reads="true")
    began = time.monotonic()
    # A read without the lease needs a round of heartbeats, which renews the promises.
    with RaftClient(cluster.leader.address) as client:
        client.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)

    cluster.kill_leader()

    assert time.monotonic() - began > 0.8 * TIMEOUT


def test_a_lock_is_kept_when_the_leader_is_killed(cluster):
    cluster.start()
    ttl = 0.9 * TIMEOUT  # too short to outlast a heartbeat timeout

    for _ in cluster.attempts():
        holder, is_fast = cluster.followers[0], False
        with closing(Shared(holder.address, timeout=WAIT_TIMEOUT)) as shared:
            try:
                with shared.lock("job", ttl=ttl) as lock:
                    if is_fast := cluster.kill_leader() < ttl / 3:
                        time.sleep(ttl)  # only a renewal by the new leader lasts this long
                        assert lock.is_held()
                        return
            except LockLostError:
                assert not is_fast


def test_reloading_all_certificates_causes_no_election(cluster):
    cluster.start(tls=True)

    for done in range(RESETS):
        for host in cluster.hosts:
            host.process.send_signal(signal.SIGHUP)
        for host in cluster.hosts:
            host.wait_for(
                lambda h=host, n=done: h.output().count("certificates replaced") > n, "a reload"
            )
        cluster.assert_no_election()

    assert not any("nothing was reloaded" in host.output() for host in cluster.hosts)


def test_resetting_all_connections_causes_no_election(cluster):
    cluster.start_behind_proxies()

    for _ in range(RESETS):
        cluster.links.cut(itertools.permutations(NAMES, 2))
        cluster.assert_no_election()


def test_one_rejected_link_causes_no_election(cluster):
    cluster.start_behind_proxies()
    follower = cluster.followers[0]
    pairs = list(itertools.permutations([cluster.leader.name, follower.name]))

    with cluster.rejecting(pairs):
        follower.wait_for(lambda: stats(follower)["state"].lower() == "candidate", "it campaigned")
        time.sleep(TIMEOUT / 3)

    cluster.assert_no_election()


def test_a_follower_in_a_crash_loop_causes_no_election(cluster):
    cluster.start()

    for _ in range(3):
        cluster.followers[0].kill()
        cluster.followers[0].start()
        cluster.assert_no_election()


def test_a_short_stall_of_the_leader_causes_no_election(cluster):
    cluster.start()

    cluster.leader.process.send_signal(signal.SIGSTOP)
    time.sleep(0.6 * TIMEOUT)
    cluster.leader.process.send_signal(signal.SIGCONT)

    cluster.assert_no_election()


def test_a_leader_whose_slots_are_full_of_idle_connections_is_not_deposed(cluster):
    cluster.start_behind_proxies()
    leader = cluster.leader
    host, port = cluster.addresses[leader.name].split(":")

    for _ in range(RESETS):
        for _ in range(MAX_INBOUND + 1):
            cluster.stack.enter_context(socket.create_connection((host, int(port))))
        leader.wait_for(lambda: "too many inbound" in leader.output(), "it was full")
        cluster.reset_connections_from_leader()
        cluster.assert_no_election()


def test_a_leader_that_refuses_connections_at_its_limit_is_not_deposed(cluster):
    cluster.start_behind_proxies()
    leader, cluster_id = cluster.leader, stats(cluster.leader)["cluster_id"]
    transport = cluster.stack.enter_context(closing(TCPTransport("127.0.0.1:0")))
    transport.identify("non-member", lambda: cluster_id)

    for _ in range(RESETS):
        # A connection that has just completed its handshake cannot be evicted.
        with suppress(RaftError):
            for _ in range(MAX_INBOUND + 1):
                connection = transport._dial(
                    (leader.name, cluster.addresses[leader.name]), WAIT_TIMEOUT
                )
                cluster.stack.callback(connection.close)
        leader.wait_for(lambda: "too many inbound" in leader.output(), "it was full")
        cluster.reset_connections_from_leader()
        cluster.assert_no_election()


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_a_leader_that_is_briefly_out_of_file_descriptors_is_not_deposed(cluster):
    cluster.start_behind_proxies()
    leader = cluster.leader
    limits = resource.prlimit(leader.process.pid, resource.RLIMIT_NOFILE)

    resource.prlimit(leader.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    cluster.reset_connections_from_leader()
    leader.wait_for(lambda: "Too many open files" in leader.output(), "it had no descriptor")
    time.sleep(TIMEOUT / 6)
    resource.prlimit(leader.process.pid, resource.RLIMIT_NOFILE, limits)

    cluster.assert_no_election()
