"""Test a rolling upgrade of the application while clients keep writing."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from raft import RaftError, ReloadableConfig
from raft.testing.cluster import SCALE, Cluster, Member, wait_for

pytestmark = pytest.mark.real_time

ELECTION = 5.0 * SCALE  # seconds that a cluster waits at least before it misses its leader


class Writer:
    """Writes all the time, each command to whoever leads, and notes the longest pause."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._is_over = False
        self.acknowledged: list[bytes] = []
        self.longest_pause = 0.0

    def run(self) -> None:
        """Write until the end."""
        last, number = time.monotonic(), 0
        while not self._is_over:
            command = b"%d" % number
            if self._write(command):
                now = time.monotonic()
                self.longest_pause = max(self.longest_pause, now - last)
                last, number = now, number + 1
                self.acknowledged.append(command)

    def _write(self, command: bytes) -> bool:
        for member in self._cluster.running():
            if member.is_leader():
                try:
                    member.node.apply(command).result(ELECTION)
                except RaftError, TimeoutError:
                    break
                return True
        time.sleep(0.001)
        return False

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write meanwhile."""
        thread = threading.Thread(target=self.run, name="writer", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._is_over = True
            thread.join()


def roll(cluster: Cluster, stop: Callable[[Member], None]) -> None:
    """Restart each server, the next one once the last one has caught up."""
    for member in list(cluster.members.values()):
        stop(member)
        cluster.restart(member)
        upto = cluster.leader().node.last_index()
        wait_for(lambda m=member, i=upto: m.node.applied_index() >= i, what="catching up")


def hand_over_and_stop(member: Member) -> None:
    """Stop a node as leaving `with` does."""
    member.node.shutdown(transfer=True).result(ELECTION)
    member.is_running = False


@pytest.mark.slow
def test_writers_wait_for_no_election_while_servers_are_restarted() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        for member in cluster.running():  # the first election was quick, the next would not be
            member.config.heartbeat_timeout = member.config.election_timeout = ELECTION
            member.node.reload_config(ReloadableConfig.of(member.config))
        writer = Writer(cluster)

        with writer.writing():
            roll(cluster, hand_over_and_stop)

        assert writer.longest_pause < ELECTION / 2
        commands = cluster.assert_same_state()
        assert set(writer.acknowledged) <= set(commands)
