"""Servers with different programs: deployments go host by host, and some hosts go back.

The oracle checks that all servers apply each entry by the same version. The trials here check that
a server with an old program stops nobody else, and holds a new version back while it votes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.isolation import RECOVERY, Callers
from raft.testing.simulation.machine import Program
from raft.testing.simulation.operations import Operations
from raft.types import ServerID

_OLD_CHANCE = 0.3  # that a start during a deployment gets the former program
_WATCHED = 2.0  # seconds for which service must last
_LONGEST_BREAK = 0.5  # seconds between two restarts of a deployment


class Programs(Callers):
    """Draws the program of each start."""

    _name = b"p"

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """Take the parts of a run, and what undoes every fault and finishes the deployment."""
        super().__init__(cluster, operations, repair)
        self._newest = self._scheduler.pick(2)  # a program of version 0 has no `VersionedFSM`
        self._is_deploying = False
        self._chosen: dict[ServerID, Program] = {}  # for the next start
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
        """Return the program before the newest, if a server may go back to that.

        A state machine that keeps its state must not go back to a program without a version: that
        reads no snapshot at its start (docs/state-machines.md).
        """
        least = int(self._cluster.keeps_states and server.program.version > 0)
        return Program(max(least, self._newest - 1))

    def _install(self, server: SimServer, program: Program) -> None:
        server.crash()
        self._chosen[server.id] = program
        server.start()

    def repair(self) -> None:
        """Replace the programs that lack a version which a server has used."""
        self._replace(self._cluster.oracle.highest_version)

    def finish(self) -> None:
        """End the deployment: from the next repair on all servers have the newest program."""
        self._is_deploying = False
        self._replace(self._newest)

    def _replace(self, least: int) -> None:
        self._chosen.clear()
        for server in self._cluster.servers.values():
            if server.program.version < least or not server.program.has_sessions:
                server.crash()
                self._chosen[server.id] = Program(self._newest)

    # ---- beside other faults ----

    def deploy(self) -> None:
        """Give the newest program to all servers, or all but one; release one if all have it."""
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
        """Restart a server with the former program, whether the newest is in use or not."""
        if self._newest:
            self._is_deploying = True
            server = self._targets.leader() if self._scheduler.pick(2) else self._targets.one()
            self._install(server, self._former(server))
        return self._newest > 0

    # ---- trials ----

    def serve_during_deployment(self) -> bool:
        """Deploy to all but one voter, which serves on, also after an absence. Then to that one."""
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
        self._expect_recovery(members, f"{last} has the former program")
        self._install(last, Program(self._newest))
        self._expect_version(members)
        return True

    def serve_beside_old_program(self) -> bool:
        """Give a server a program that lacks what is in use: it says so, and the others serve."""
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
        """Expect service after restarts, and then that it lasts."""
        for server in servers:
            what = f"a write on {server}, while {why}"
            self._cluster.wait_for(partial(self.write, server), RECOVERY, what)
        self.expect_service(servers, _WATCHED, why)

    def _expect_version(self, members: Sequence[SimServer]) -> None:
        """Expect that all members serve by the newest version."""

        def serves(server: SimServer) -> bool:
            fsm = server.fsm
            return self.write(server) and fsm is not None and fsm.version_in_use == self._newest

        for server in members:
            what = f"{server} to serve by version {self._newest}"
            self._cluster.wait_for(partial(serves, server), RECOVERY, what)


def _says_too_old(server: SimServer) -> bool:
    _, said = server.call(lambda node: " ".join(node.explain()), RECOVERY)
    return "too old" in str(said)
