"""Trials for the activation of `ExactlyOnce` and of `raft.shared`, used in `--activation` runs.

A run begins with an application that lacks one or both features. The trial deploys them to a
minority, and checks that they stay inactive while the other voters are silent.
"""

from collections.abc import Callable, Sequence
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from raft.types import ServerID
from tests.faults.simulation.campaign.isolation import RECOVERY_TIMEOUT, ClientTrials
from tests.faults.simulation.campaign.operations import Operations, transfer_to

_CALL_TIMEOUT = 1.5  # seconds for which a command is retried while the leader rejects it
_MAX_SILENCE = 0.8  # maximum seconds for which a leader hears no peer; twice the heartbeat timeout
_REPORT_SECONDS = 0.5  # seconds that the running servers get to learn each other's versions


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
        self.weighted_faults = [(60, self.silence_voters_of_canary)]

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
