"""Faults and trials for rolling upgrades and rollbacks, used in `--service` runs.

The oracle checks that all servers apply each entry with the same FSM version. These trials check
that an outdated server does not block the others, and that a new version is not activated while an
outdated server is a voter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.isolation import RECOVERY, Callers
from raft.testing.simulation.machine import Program
from raft.testing.simulation.operations import Operations
from raft.types import ServerID

_OLD_CHANCE = 0.3  # probability that a server starts with the old version during an upgrade
_WATCHED = 2.0  # seconds for which a trial checks that clients are served
_LONGEST_BREAK = 0.5  # maximum seconds between two restarts of a rolling upgrade


class Programs(Callers):
    """Simulates upgrades and rollbacks by choosing the application version at each server start."""

    _name = b"p"

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults and finishes any rolling upgrade."""
        super().__init__(cluster, operations, repair)
        self._newest = self._scheduler.pick(2)  # version 0 does not implement `VersionedFSM`
        self._is_deploying = False
        self._chosen: dict[ServerID, Program] = {}  # overrides for each server's next start
        cluster.program_of = self._draw_program
        self.deck = [
            (10, self.deploy),
            (4, self.go_back),
            (4, self.serve_during_deployment),
            (5, self.serve_beside_old_program),
        ]

    def _draw_program(self, server: SimServer) -> Program:
        is_old = self._is_deploying and self._scheduler.chance.random() < _OLD_CHANCE
        return self._chosen.pop(
            server.id, self._former(server) if is_old else Program(self._newest)
        )

    def _former(self, server: SimServer) -> Program:
        """Return the previous application version, or the oldest one this server may run.

        A durable FSM must not roll back to an unversioned application, which would not read a
        snapshot at startup (see docs/state-machines.md).
        """
        least = int(self._cluster.keeps_states and server.program.version > 0)
        return Program(max(least, self._newest - 1))

    def _install(self, server: SimServer, program: Program) -> None:
        server.crash()
        self._chosen[server.id] = program
        server.start()

    def repair(self) -> None:
        """Upgrade the servers that do not support an FSM version that is already in use."""
        self._replace(self._cluster.oracle.highest_version)

    def finish(self) -> None:
        """Finish the rolling upgrade. After the next repair, all servers run the newest version."""
        self._is_deploying = False
        self._replace(self._newest)

    def _replace(self, least: int) -> None:
        self._chosen.clear()
        for server in self._cluster.servers.values():
            if server.program.version < least or not server.program.has_sessions:
                server.crash()
                self._chosen[server.id] = Program(self._newest)

    # ---- faults ----

    def deploy(self) -> None:
        """Upgrade all servers or all but one, first releasing a new version if none is behind."""
        servers = self._cluster.up()
        if all(server.program.version == self._newest for server in servers):
            self._newest += 1
        self._is_deploying = True
        self._scheduler.chance.shuffle(servers)
        for server in servers[self._scheduler.pick(2) :]:
            if server.program.version < self._newest:
                self._install(server, Program(self._newest))
                self._scheduler.sleep(_LONGEST_BREAK * self._scheduler.chance.random())

    def go_back(self) -> bool:
        """Roll one server back to the previous version, even if the newest is already in use."""
        if self._newest:
            self._is_deploying = True
            server = self._targets.leader() if self._scheduler.pick(2) else self._targets.one()
            self._install(server, self._former(server))
        return self._newest > 0

    # ---- trials ----

    def serve_during_deployment(self) -> bool:
        """Upgrade all members but one voter, check that all still serve, then upgrade that voter.

        The outdated voter is sometimes down for part of the trial.
        """
        members = self._settle()
        if not members:
            return False
        last = self._draw(self._targets.voters(members[0]))
        may_be_absent = last in self._dispensable(members)
        others = [server for server in members if server is not last]
        self._expect_version(members)
        self._newest += 1
        for server in others:
            self._install(server, Program(self._newest))
        if may_be_absent and self._scheduler.pick(2):
            last.crash()
            self._expect_recovery(others, f"{last} is down")
            self._install(last, self._former(last))
        self._expect_recovery(members, f"{last} runs the previous version")
        self._install(last, Program(self._newest))
        self._expect_version(members)
        return True

    def serve_beside_old_program(self) -> bool:
        """Downgrade a server too far, and check that it reports this while the others serve."""
        members, cluster = self._settle(), self._cluster
        if not (dispensable := self._dispensable(members)):
            return False
        old = self._draw(dispensable)
        programs = [self._former(old)] if self._former(old).version < self._newest else []
        if cluster.oracle.is_exactly_once:
            programs += [Program(self._newest, has_sessions=False)] * 2
        if not programs:
            return False
        self._expect_version(members)
        others = [server for server in members if server is not old]
        if self._scheduler.pick(2):
            old.call(lambda node: node.snapshot().result(RECOVERY), RECOVERY)
        self._install(old, programs[self._scheduler.pick(len(programs))])
        self._expect_recovery(others, f"the program of {old} is too old")
        cluster.wait_for(partial(_says_too_old, old), RECOVERY, f"{old} to say that it is too old")
        self._install(old, Program(self._newest))
        self._expect_version(members)
        return True

    def _expect_recovery(self, servers: Sequence[SimServer], why: str) -> None:
        """Wait until each server accepts a write, then check that they keep serving."""
        for server in servers:
            what = f"a write on {server}, while {why}"
            self._cluster.wait_for(partial(self.write, server), RECOVERY, what)
        self.expect_service(servers, _WATCHED, why)

    def _expect_version(self, members: Sequence[SimServer]) -> None:
        """Wait until every member accepts writes and applies them with the newest FSM version."""

        def serves(server: SimServer) -> bool:
            fsm = server.fsm
            return self.write(server) and fsm is not None and fsm.version_in_use == self._newest

        for server in members:
            what = f"{server} to apply commands with version {self._newest}"
            self._cluster.wait_for(partial(serves, server), RECOVERY, what)


def _says_too_old(server: SimServer) -> bool:
    _, said = server.call(lambda node: " ".join(node.explain()), RECOVERY)
    return "too old" in str(said)
