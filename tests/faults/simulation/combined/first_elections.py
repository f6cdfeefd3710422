"""The first election after a bootstrap or a recovery, while some voters are still starting."""

from raft.bootstrap import recover_cluster
from raft.sessions import ExactlyOnce
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.cluster import SimServer
from raft.testing.simulation.disk import SimSnapshotStore
from raft.testing.simulation.runtime import SimRuntime
from raft.types import Configuration
from tests.faults.simulation.campaign.founding import FoundingTrials
from tests.faults.simulation.campaign.isolation import RECOVERY_TIMEOUT
from tests.faults.simulation.campaign.scenario import TIMEOUT
from tests.faults.simulation.combined.slow_hosts import slow_hosts

_DRAIN_SECONDS = 8.0  # until no message is in flight


def recover(server: SimServer, members: Configuration, process: SimRuntime) -> None:
    """Run `recover_cluster` on the disk of a stopped server, from a task of `process`."""
    fsm = server._make_machine()
    fsm.code = server.program.code
    if server.cluster.oracle.is_exactly_once:
        fsm = ExactlyOnce(fsm)
    server.disk.check()
    store = server.make_store(server.disk, process)
    snapshots = SimSnapshotStore(server.disk, process)
    recover_cluster(server.config, fsm, store, store, snapshots, members)


class SlowFounding(FoundingTrials):
    """Starts each server as soon as the one before it has opened its port."""

    def _start_in_turn(self, voters: list[SimServer]) -> None:
        with slow_hosts(self._cluster):
            starts = []
            for server in voters:
                starts.append(self._driver_process.spawn("start", server.start))
                self._scheduler.sleep(TIMEOUT * self._scheduler.rng.random())
            for start in starts:
                start.join()

    def form_slowly(self) -> None:
        """Start a new cluster again, before its first election."""
        servers = self._cluster.live_servers()
        for server in servers:
            server.crash()
        self._start_in_turn(servers)

    def recover_unequal_survivors(self) -> bool:
        """Recover two of three voters, and wipe the third. The longer log must win.

        No invariant can be checked afterwards.
        """
        cluster, scheduler = self._cluster, self._scheduler
        if (newer := self._setup.resize_cluster(3)) is None:
            return False
        older, wiped = (each for each in self._targets.voters(newer) if each is not newer)
        for server in newer, older:  # a log that spans releases would need the code of each
            server.call(lambda node: node.snapshot().result(), RECOVERY_TIMEOUT)
        older.crash()
        if newer.call(lambda node: node.barrier().result(), RECOVERY_TIMEOUT) != (True, None):
            return False
        for server in cluster.servers.values():
            server.crash()
        scheduler.sleep(_DRAIN_SECONDS)
        if newer.disk.last_entry() <= older.disk.last_entry():
            return False
        scheduler.on_step = lambda _: self._check_first_leader(newer, older)
        wiped.reset_disk()
        voters = [newer, older, wiped]
        for server in newer, older:
            recover(server, Configuration([each.server() for each in voters]), self._driver_process)
        self._start_in_turn(voters)
        cluster.wait_for(cluster.leader, RECOVERY_TIMEOUT, "a leader after a recovery")
        return True

    def _check_first_leader(self, newer: SimServer, older: SimServer) -> None:
        if newer.is_leader():
            self._scheduler.on_step = lambda _: None
        elif older.is_leader():
            self._scheduler.stop(InvariantViolation(f"election: the outdated {older} leads"))
