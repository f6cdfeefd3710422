"""The last trial of a `--losing` run: a rollback that no server can detect loses writes.

The loss itself violates Raft's safety properties, so this trial runs after all other checks, and
with the invariants switched off. It checks what is still promised: every acknowledged write stays
on some disk, and the leader reports the loss until an operator has moved the saved entries away.
"""

from collections.abc import Sequence

from raft.node import Raft
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.cluster import NodeFailedError, SimCluster, SimServer
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.operations import transfer_to

_CALL_SECONDS = 4.0  # seconds allowed for one request
_REPORT_SECONDS = 30.0  # seconds allowed for elections, and for a report to reach the leader
_RETURN_SECONDS = 4.0  # seconds for which the returning servers run before the first check
_WRITE_COUNTS = (1, 1, 5, 30)  # possible numbers of writes on each side of the rollback
_LOSS_REPORT = "Acknowledged writes are lost"


class LostWritesTrial:
    """Rolls a voter back while the only servers that could notice are away."""

    def __init__(self, cluster: SimCluster, setup: TrialSetup) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._setup = setup
        self._acknowledged: list[bytes] = []
        self._sent = 0

    def run(self) -> bool:
        """Lose writes and check the outcome. Return False if the setup failed."""
        cluster, pick = self._cluster, self._scheduler.pick
        leader = self._setup.resize_cluster(3 if pick(4) else 5)
        if leader is None or leader.node is None:
            return False
        voters = [cluster.servers[s.id] for s in leader.node.get_configuration().result().voters()]
        voters.sort(key=lambda server: server is not leader)
        *holders, victim = voters[: len(voters) // 2 + 1]
        for server in voters[len(holders) + 1 :]:
            server.crash()
        copy = victim.disk.content.copy()
        # Elections that the copy misses make the other side reuse the same term numbers.
        for target in ((), (), (victim,), (victim, leader))[pick(4)]:
            self._transfer_to(target)
        self._write()
        # If the victim leads, the others learn of the commit only after the acknowledgement.
        if not leader.is_leader() and not self._setup.wait_until(lambda: self._knows_all(leader)):
            return False
        self._scheduler.note(f"rolling {victim} back without {', '.join(map(str, holders))}")
        self._scheduler.on_step = lambda _: None
        self._take_away(holders)
        victim.restart_with_data_loss(copy)
        others = [server for server in voters if server not in holders]
        try:
            self._continue_on(others)
        except SimulationError as error:
            # A delayed message can reveal the rollback. The others then rightly elect no leader.
            is_timeout = type(error) is SimulationError  # a subclass means that a node has failed
            if not (is_timeout and any("older copy" in each for each in _explain(victim))):
                raise
            self._check_nothing_discarded()
            return False
        self._bring_back(holders)
        self._check_reported(voters)
        return True

    def _knows_all(self, server: SimServer) -> bool:
        return server.fsm is not None and self._acknowledged[-1] in server.fsm.commands()

    def _transfer_to(self, target: SimServer) -> None:
        if leader := self._cluster.leader():
            leader.call(transfer_to(target), _CALL_SECONDS)
        self._setup.wait_until(target.is_leader)

    def _write(self, among: Sequence[SimServer] = ()) -> None:
        """Apply a random number of commands. Return right after the last one is acknowledged."""
        goal = len(self._acknowledged) + self._scheduler.rng.choice(_WRITE_COUNTS)

        def is_done() -> bool:
            leader = self._cluster.leader()
            if leader is not None and (not among or leader in among):
                self._sent += 1
                command = b"<write %d>" % self._sent
                _, result = leader.call(lambda node: node.call(command), _CALL_SECONDS)
                if isinstance(result, int):
                    self._acknowledged.append(command)
            return len(self._acknowledged) == goal

        self._cluster.wait_for(is_done, _REPORT_SECONDS, "acknowledged writes")

    def _take_away(self, holders: Sequence[SimServer]) -> None:
        """Partition, kill or shut down the servers that still have the writes."""
        how = self._scheduler.rng.choice(("partition", "kill", "kill", "shutdown"))
        self._scheduler.note(f"the servers with the writes leave by {how}")
        self._cluster.cut_off(holders)
        for server in holders if how != "partition" else ():
            if how == "shutdown":
                server.call(_shut_down, _CALL_SECONDS)
            server.crash(is_power_failure=how == "shutdown")

    def _continue_on(self, others: Sequence[SimServer]) -> None:
        """Let the remaining majority write, and perhaps change its leader or compact its log."""
        for server in others:
            server.start()
        self._write(others)
        if self._scheduler.pick(2):
            self._transfer_to(self._scheduler.rng.choice(others))
            self._write(others)
        for server in others if self._scheduler.pick(2) else ():
            server.call(lambda node: node.snapshot().result(_CALL_SECONDS), _CALL_SECONDS)
        if self._scheduler.pick(4) == 0:
            for server in others:
                server.crash(is_power_failure=False)
                server.start()

    def _bring_back(self, holders: Sequence[SimServer]) -> None:
        """Reconnect the servers with the writes. At first, they may be unable to create files."""
        can_create_files = self._scheduler.pick(3) > 0
        for server in holders:
            server.disk.can_create_files = can_create_files
            server.start()
        self._cluster.network.heal()
        self._scheduler.sleep(_RETURN_SECONDS)
        self._check_nothing_discarded()
        for server in holders:
            server.disk.can_create_files = True

    def _check_reported(self, voters: Sequence[SimServer]) -> None:
        """Check that the leader reports the loss, and stops once the operator has dealt with it."""
        cluster = self._cluster
        cluster.wait_for(self._is_reported, _REPORT_SECONDS, "the report of the lost writes")
        self._scheduler.sleep(_RETURN_SECONDS)
        self._check_nothing_discarded()
        for server in voters:
            if server.node is not None and server.node.failure is not None:
                raise NodeFailedError(f"{server} failed") from server.node.failure
            for finding in _explain(server):
                if "rebuild" in finding.lower() or "empty its" in finding:
                    raise InvariantViolation(f"lost writes: {server} advises: {finding}")
        if not any(map(_needs_operator, voters)):
            cluster.wait_for(self._move_files, _REPORT_SECONDS, "the end of the report")

    def _is_reported(self) -> bool:
        """Return True if the leader reports the loss, or a server says why there is no leader."""
        if leader := self._cluster.leader():
            return any(_LOSS_REPORT in finding for finding in _explain(leader))
        return any(map(_needs_operator, self._cluster.servers.values()))

    def _move_files(self) -> bool:
        """Remove all saved entries. Return True if the leader no longer reports a loss."""
        for server in self._cluster.servers.values():
            server.disk.content.lost_entry_files.clear()
        return self._cluster.leader() is not None and not self._is_reported()

    def _check_nothing_discarded(self) -> None:
        stored: list[bytes] = []
        for server in self._cluster.servers.values():
            content = server.disk.content
            stored += [log.data for log in content.logs.values()]
            stored += [data for _, data in content.snapshots.values()]
            stored += content.lost_entry_files.values()
        for command in self._acknowledged:
            if not any(command in data for data in stored):
                raise InvariantViolation(
                    f"silent discard: {command!r} was acknowledged, and is on no disk any more"
                )


def _explain(server: SimServer) -> list[str]:
    return [] if server.node is None else server.node.explain()


def _needs_operator(server: SimServer) -> bool:
    """Return True if the server rejects a leader, or has found out too late about its rollback."""
    return any("does not follow" in each or "older copy" in each for each in _explain(server))


def _shut_down(node: Raft) -> None:
    node.shutdown().result(_CALL_SECONDS)
