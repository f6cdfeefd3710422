"""Faults and trials for rolling upgrades and rollbacks, used in `--service` runs.

The oracle checks that all servers apply each entry with the same FSM version. These trials check
that an outdated server does not block the others, and that a new version is not activated while an
outdated server is a voter.
"""

from collections.abc import Callable, Sequence
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from raft.types import ServerID
from tests.faults.simulation.campaign.isolation import RECOVERY_TIMEOUT, ClientTrials
from tests.faults.simulation.campaign.operations import Operations

# Probability that a server starts with the old version during an upgrade.
_OLD_VERSION_PROBABILITY = 0.3
_OBSERVATION_SECONDS = 2.0  # seconds for which a trial checks that clients are served
_MAX_RESTART_INTERVAL = 0.5  # maximum seconds between two restarts of a rolling upgrade


class UpgradeTrials(ClientTrials):
    """Simulates upgrades and rollbacks by choosing the application version at each server start."""

    _command_prefix = b"p"

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults and finishes any rolling upgrade."""
        super().__init__(cluster, operations, repair)
        # Version 0 does not implement `VersionedFSM`.
        self._newest_version = self._scheduler.pick(2)
        self._is_deploying = False
        self._next_programs: dict[ServerID, Program] = {}  # overrides for each server's next start
        cluster.choose_program = self._choose_program
        self.weighted_faults = [
            (10, self.deploy),
            (4, self.go_back),
            (4, self.serve_during_deployment),
            (5, self.serve_beside_old_program),
        ]

    def _choose_program(self, server: SimServer) -> Program:
        is_old = self._is_deploying and self._scheduler.rng.random() < _OLD_VERSION_PROBABILITY
        return self._next_programs.pop(
            server.id, self._previous_program(server) if is_old else Program(self._newest_version)
        )

    def _previous_program(self, server: SimServer) -> Program:
        """Return the previous application version, or the oldest one this server may run.

        A durable FSM must not roll back to an unversioned application, which would not read a
        snapshot at startup (see docs/state-machines.md).
        """
        min_version = int(self._cluster.has_durable_fsms and server.program.version > 0)
        return Program(max(min_version, self._newest_version - 1))

    def _install(self, server: SimServer, program: Program) -> None:
        server.crash()
        self._next_programs[server.id] = program
        server.start()

    def repair(self) -> None:
        """Upgrade the servers that do not support an FSM version that is already in use."""
        self._upgrade_outdated(self._cluster.oracle.highest_version)

    def finish(self) -> None:
        """Finish the rolling upgrade. After the next repair, all servers run the newest version."""
        self._is_deploying = False
        self._upgrade_outdated(self._newest_version)

    def _upgrade_outdated(self, min_version: int) -> None:
        self._next_programs.clear()
        for server in self._cluster.servers.values():
            if server.program.version < min_version or not server.program.has_sessions:
                server.crash()
                self._next_programs[server.id] = Program(self._newest_version)

    # ---- faults ----

    def deploy(self) -> None:
        """Upgrade all servers or all but one, first releasing a new version if none is behind."""
        servers = self._cluster.live_servers()
        if all(server.program.version == self._newest_version for server in servers):
            self._newest_version += 1
        self._is_deploying = True
        self._scheduler.rng.shuffle(servers)
        for server in servers[self._scheduler.pick(2) :]:
            if server.program.version < self._newest_version:
                self._install(server, Program(self._newest_version))
                self._scheduler.sleep(_MAX_RESTART_INTERVAL * self._scheduler.rng.random())

    def go_back(self) -> bool:
        """Roll one server back to the previous version, even if the newest is already in use."""
        if self._newest_version:
            self._is_deploying = True
            server = (
                self._targets.leader() if self._scheduler.pick(2) else self._targets.random_server()
            )
            self._install(server, self._previous_program(server))
        return self._newest_version > 0

    # ---- trials ----

    def serve_during_deployment(self) -> bool:
        """Upgrade all members but one voter, check that all still serve, then upgrade that voter.

        The outdated voter is sometimes down for part of the trial.
        """
        members = self._settle()
        if not members:
            return False
        last = self._pick_server(self._targets.voters(members[0]))
        may_be_absent = last in self._expendable_members(members)
        others = [server for server in members if server is not last]
        self._expect_version(members)
        self._newest_version += 1
        for server in others:
            self._install(server, Program(self._newest_version))
        if may_be_absent and self._scheduler.pick(2):
            last.crash()
            self._expect_recovery(others, f"{last} is down")
            self._install(last, self._previous_program(last))
        self._expect_recovery(members, f"{last} runs the previous version")
        self._install(last, Program(self._newest_version))
        self._expect_version(members)
        return True

    def serve_beside_old_program(self) -> bool:
        """Downgrade a server too far, and check that it reports this while the others serve."""
        members, cluster = self._settle(), self._cluster
        if not (dispensable := self._expendable_members(members)):
            return False
        old = self._pick_server(dispensable)
        programs = (
            [self._previous_program(old)]
            if self._previous_program(old).version < self._newest_version
            else []
        )
        if cluster.oracle.is_exactly_once:
            programs += [Program(self._newest_version, has_sessions=False)] * 2
        if not programs:
            return False
        self._expect_version(members)
        others = [server for server in members if server is not old]
        if self._scheduler.pick(2):
            old.call(lambda node: node.snapshot().result(RECOVERY_TIMEOUT), RECOVERY_TIMEOUT)
        self._install(old, programs[self._scheduler.pick(len(programs))])
        self._expect_recovery(others, f"the program of {old} is too old")
        cluster.wait_for(
            partial(_reports_too_old, old), RECOVERY_TIMEOUT, f"{old} to say that it is too old"
        )
        self._install(old, Program(self._newest_version))
        self._expect_version(members)
        return True

    def _expect_recovery(self, servers: Sequence[SimServer], why: str) -> None:
        """Wait until each server accepts a write, then check that they keep serving."""
        for server in servers:
            what = f"a write on {server}, while {why}"
            self._cluster.wait_for(partial(self.write, server), RECOVERY_TIMEOUT, what)
        self.expect_service(servers, _OBSERVATION_SECONDS, why)

    def _expect_version(self, members: Sequence[SimServer]) -> None:
        """Wait until every member accepts writes and applies them with the newest FSM version."""

        def serves(server: SimServer) -> bool:
            fsm = server.fsm
            return (
                self.write(server)
                and fsm is not None
                and fsm.version_in_use == self._newest_version
            )

        for server in members:
            what = f"{server} to apply commands with version {self._newest_version}"
            self._cluster.wait_for(partial(serves, server), RECOVERY_TIMEOUT, what)


def _reports_too_old(server: SimServer) -> bool:
    if "cannot take the state over" in server.refusal:
        return True  # its newest snapshot is from a switch, and then the start must fail
    _, explanation = server.call(lambda node: " ".join(node.explain()), RECOVERY_TIMEOUT)
    return any(text in str(explanation) for text in ("too old", "wrong state machine"))
