"""Trials for the activation of `ExactlyOnce` and of `raft.shared`, used in `--activation` runs.

A run begins with an application that lacks one or both features. One trial deploys them to a
minority, and checks that they stay inactive while the other voters are silent. The other trial
releases further versions of `raft.shared`, and checks that the voters' last reports alone decide
whether a version can be used. No trial inspects the engine's own records.
"""

from collections.abc import Callable, Sequence
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.fault_limits import can_tolerate_loss_of, would_detect_disk_loss
from raft.testing.simulation.isolation import RECOVERY_TIMEOUT, ClientTrials
from raft.testing.simulation.machine import Program
from raft.testing.simulation.operations import Operations, transfer_to
from raft.testing.simulation.runtime import SimulationError
from raft.types import ServerID

_CALL_TIMEOUT = 1.5  # seconds for which a command is retried while the leader rejects it
_MAX_SILENCE = 0.8  # maximum seconds for which a leader hears no peer; twice the heartbeat timeout
_REPORT_SECONDS = 0.5  # seconds that the running servers get to learn each other's versions
_MAX_ROUNDS = 4  # maximum rounds of crashes and restarts before a new version is used
_UPGRADE_PROBABILITY = 0.85  # probability that a restarted server gets the new version
_WIPE_PROBABILITY = 0.15  # probability that a voter loses its disk before a new version is used


class ActivationTrials(ClientTrials):
    """Deploys features that the leader activates on first use, while some voters are silent."""

    _command_prefix = b"a"

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster, operations, repair)
        # The application that the servers run outside of a trial.
        self._deployed = Program(has_sessions=self._scheduler.pick(3) == 0)
        self._overrides: dict[ServerID, Program] = {}  # the exceptions during a trial
        cluster.choose_program = lambda server: self._overrides.get(server.id, self._deployed)
        self.weighted_faults = [(60, self.silence_voters_of_canary), (60, self.use_next_version)]

    def finish(self) -> None:
        """Deploy both features if no trial has done so, because the final checks need sessions."""
        if not self._deployed.shared:
            self._deploy(Program(shared=1))

    def _install(self, server: SimServer, program: Program) -> None:
        server.crash()
        self._overrides[server.id] = program
        server.start()

    def _deploy(self, program: Program) -> None:
        """Make `program` the version of all servers, and restart those that run another one."""
        self._deployed = program
        self._overrides.clear()
        for server in self._cluster.live_servers():
            if server.program._replace(code=0, release="") != program:
                server.crash()
                server.start()

    def _use_features(self, server: SimServer) -> bool:
        """Send a command that needs all of the server's features. Return True if it succeeded."""
        version = server.program.shared
        prefix = b"\0raft.shared %d\n" % version if version else b""
        command = b"%sa-%d" % (prefix, next(self._numbers))
        _, result = server.call(lambda node: node.call(command, _CALL_TIMEOUT), 2 * _CALL_TIMEOUT)
        return isinstance(result, int)

    def _expect_writes(self, servers: Sequence[SimServer], why: str) -> None:
        for server in servers:
            what = f"a write on {server}, {why}"
            self._cluster.wait_for(partial(self.write, server), RECOVERY_TIMEOUT, what)

    def _request_transfer(self, target: SimServer) -> None:
        leader = self._cluster.leader()
        if leader is not None and leader is not target:
            leader.call(transfer_to(target), RECOVERY_TIMEOUT)

    # ---- a feature that only a minority has ----

    def silence_voters_of_canary(self) -> bool:
        """Let an upgraded minority lead while the others are silent, and then roll it back."""
        if self._deployed.shared or not (members := self._settle()):
            return False
        voters = self._targets.voters(members[0])
        if len(voters) > 1:
            count = 1 + self._scheduler.pick(len(voters) // 2)
            canaries = self._scheduler.rng.sample(voters, count)
            has_shared_fsm = self._deployed.has_sessions or self._scheduler.pick(2)
            for server in canaries:
                self._install(server, Program(shared=int(has_shared_fsm)))
            others = [server for server in voters if server not in canaries]
            self._expect_writes(others, "after an upgrade of a minority")
            self._request_transfer(canaries[0])

            def call() -> None:
                self._use_features(canaries[0])

            caller = self._driver_process.spawn("canary", call)
            self._silence(canaries, others)
            caller.join()
            self._deploy(self._deployed)
            self._expect_writes(voters, "after the upgraded minority was rolled back")
        if len(voters) == 1 or self._scheduler.pick(3):
            self.finish()
        return True

    def _silence(self, canaries: Sequence[SimServer], others: Sequence[SimServer]) -> None:
        """Keep the first canary from hearing `others` for a moment, by one of three faults."""
        cluster, process, kind = self._cluster, canaries[0].process, self._scheduler.pick(3)
        self._scheduler.sleep(self._scheduler.rng.random() * _REPORT_SECONDS)
        if kind == 0 and process is not None:
            process.pause()
        elif kind == 1:
            cluster.cut_off(canaries)
        else:
            for server in others:
                server.crash()
        self._scheduler.sleep(self._scheduler.rng.random() * _MAX_SILENCE)
        self._repair()

    # ---- a version that needs every voter ----

    def use_next_version(self) -> bool:
        """Roll out a version amid crashes and rollbacks, and use it while a minority is down.

        The command must succeed if every voter ran the version when it was last up, and must be
        rejected otherwise.
        """
        if not self._deployed.shared or not (members := self._settle()):
            return False
        old, new = self._deployed, Program(shared=self._deployed.shared + 1)
        voters = running = self._targets.voters(members[0])
        for _ in range(1 + self._scheduler.pick(_MAX_ROUNDS)):
            running = self._restart_some(voters, old, new)
        blockers = [server for server in voters if server.program.shared != new.shared]
        if not blockers and (wiped := self._wipe_one(voters, running)):
            blockers = [] if wiped.is_up() else [wiped]
            running = [server for server in running if server is not wiped]
        if senders := [server for server in running if server.program.shared == new.shared]:
            sender = self._pick_server(senders)
            if not blockers:
                down = ", ".join(server.id for server in voters if server not in running)
                what = f"version {new.shared}, which all voters have reported (down: {down})"
                self._cluster.wait_for(partial(self._use_features, sender), RECOVERY_TIMEOUT, what)
            elif self._use_features(sender):
                raise SimulationError(f"version {new.shared} was activated without {blockers[0]}")
        self._deploy(new)
        self._repair()
        return True

    def _restart_some(self, voters: list[SimServer], old: Program, new: Program) -> list[SimServer]:
        """Crash a minority, restart some of the others, and return those others once they serve."""
        rng = self._scheduler.rng
        tolerated = (len(voters) - 1) // 2
        down = rng.sample(voters, self._scheduler.pick(tolerated + 1))
        running = [server for server in voters if server not in down]
        for server in down:
            server.crash()
        for server in running:
            if not server.is_up() or server.program.shared == old.shared or self._scheduler.pick(2):
                self._install(server, new if rng.random() < _UPGRADE_PROBABILITY else old)
        self._expect_writes(running, "during a deployment")
        self._scheduler.sleep(_REPORT_SECONDS)
        if self._scheduler.pick(2):
            self._request_transfer(self._pick_server(running))
        return running

    def _wipe_one(self, voters: list[SimServer], running: list[SimServer]) -> SimServer | None:
        """Sometimes restart a voter with an empty disk, and maybe crash it again. Return it."""
        victim, cluster = self._pick_server(running), self._cluster
        if (
            self._scheduler.rng.random() >= _WIPE_PROBABILITY
            or 2 * (len(running) - 1) <= len(voters)
            or not can_tolerate_loss_of(cluster, victim)
            or not would_detect_disk_loss(cluster, victim)
        ):
            return None
        victim.restart_with_data_loss()
        self._expect_writes([s for s in running if s is not victim], f"after {victim} was wiped")
        self._scheduler.sleep(_REPORT_SECONDS)
        if self._scheduler.pick(2):
            victim.crash()
            self._scheduler.sleep(_REPORT_SECONDS)  # until the leader knows that it is silent
            node = cluster.wait_for(cluster.leader, RECOVERY_TIMEOUT, "a leader").node
            if any(peer.id == victim.id and peer.counts for peer in node.peers()):
                victim.start()  # the crash came after its promotion, too late to block anything
        return victim
