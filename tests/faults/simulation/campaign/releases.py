"""Deployments under `Config.release`, each with a fault aimed at one stage, for `--releases` runs.

Each release has its own *code*, a number that the state machine stores with every command and adds
to every result. The oracle checks it in results, reads and snapshots. Releases are adopted and
turned off with unchanged code, as the manual demands. Their names have the form of derived ones. A
harmless edit changes the name, but not the code, so that a machine on disk can be a guest.

Service must resume by itself, unless a disk was lost or a host got other code without an
undisturbed clean stop. Then it must resume once the release that a message names has run.
"""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from unittest.mock import patch

from raft.consensus.replication import heartbeat
from raft.engine.releases.labels import SEALED, parse_release_entry
from raft.messages import AppendEntriesRequest, InstallSnapshotRequest, Request, TimeoutNowRequest
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from raft.testing.simulation.runtime import SimRuntime, SimulationError
from raft.testing.simulation.transport import SimTransport
from raft.types import ServerID
from tests.faults.simulation.campaign.fault_limits import (
    can_elect_leader,
    can_tolerate_loss_of,
    possible_configurations,
    would_detect_disk_loss,
)
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Operations

STAGES = ("standby", "sealing", "sealed", "transfer", "handover", "opening")
_RECOVERY_SECONDS = 20.0  # allows for a switch that is given up
# Election timeouts for service after a kill. A leader that awaits the dead host takes 30.
_KILL_TIMEOUTS = 15
_SEAL_POLL_INTERVAL = 0.005  # seconds
_STOP_SECONDS = 60.0  # generous, because virtual time is free and only a hang should fail
_MAX_FAULT_SECONDS = 1.5
_MAX_FSM_DELAY = 0.1  # seconds per call of a slow state machine
_LONG_LOG = 1000  # trailing entries, with which a new server replays all earlier releases
_ADVICE_SECONDS = 1.0  # for which the advice must stand before the operator follows it
_ADVICE = re.compile(r"Run (\S+) once more")


class ReleaseTrials(FaultGroup):
    """Acts as the operator who deploys, and injects the faults that a deployment meets."""

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster)
        self._operations, self._repair, self._rng = operations, repair, cluster.scheduler.rng
        self._edits = 1
        self._target = self._previous = (
            release_of(1) if self._scheduler.pick(4) else Program(code=1)
        )
        self._installed: dict[ServerID, Program] = {}
        self._stage = ""  # at which the next fault strikes
        self._may_need_advice = False
        self._advice = "", 0.0  # the release that a message names, and since when
        self.expects_disputes = False  # set once a host has been made to go wrong
        self.write: Callable[[SimServer], bool] = bool  # returns True if it was acknowledged
        events = "adoption", "turning_off", "rollback", "advice", "harmless_edit", "guest"
        self.counts = dict.fromkeys([*STAGES, *events], 0)
        self.weighted_faults = [
            (5, self.roll_out),
            (2, self.stop_all),
            (1, self.install_and_crash),
            (2, self.kill_in_switch),
        ]
        self._choose_machines()
        self._has_long_logs = self._scheduler.pick(2) > 0
        cluster.choose_program = self._choose_program
        cluster.network.on_request, self._scheduler.on_step = self._on_request, self._on_step

    def _choose_machines(self) -> None:
        cluster = self._cluster
        cluster.has_persistent_fsms = self._scheduler.pick(3) == 0
        cluster.has_guests = cluster.has_persistent_fsms and self._scheduler.pick(4) > 0

    def _choose_program(self, server: SimServer) -> Program:
        if self._has_long_logs:
            server.config.trailing_logs = _LONG_LOG
        return self._installed.setdefault(server.id, self._target)

    # ---- deployments ----

    def roll_out(self) -> None:
        """Restart host by host, with or without waiting for service. Sometimes turn back."""
        servers, is_patient = self._begin(), self._scheduler.pick(3)
        steps = [(server, self._target) for server in servers]
        if self._scheduler.pick(4) == 0:
            del steps[1 + self._scheduler.pick(len(steps)) :]
            self._target, self._previous = self._previous, self._target
            steps += [(server, self._target) for server, _ in steps]
            self.counts["rollback"] += 1
        for server, program in steps:
            self._stop(server)
            self._install(server, program)
            if is_patient:
                self._expect(partial(self._serves, server), f"service after {server} restarted")
        self._finish()

    def stop_all(self) -> None:
        """Stop all hosts, together or in turn, and start them with the new code."""
        servers, in_turn, stops = self._begin(), self._scheduler.pick(2), []
        for server in servers:
            stops.append(self._driver_process.spawn("stop", partial(self._stop, server)))
            stops[-1].join(_STOP_SECONDS if in_turn else 0.01 * self._rng.random())
        for stop in stops:
            stop.join()
        for server in servers:
            self._install(server, self._target)
        self._finish()

    def install_and_crash(self) -> None:
        """Cut the power after the new code was installed on all hosts."""
        servers, self._may_need_advice = self._begin(), True
        for server in servers:
            server.crash()
        for server in servers:
            self._install(server, self._target)
        self._finish()

    def kill_in_switch(self) -> None:
        """Upgrade a bare majority, kill one of it at the seal, and expect service without that."""
        servers, self._stage = self._begin(), ""
        voters = [server for server in servers if server in self._voters()]
        upgraded = voters[: len(voters) // 2 + 1]
        for server in upgraded:
            self._expect(self._serves, f"service before {server} restarts")
            self._stop(server)
            self._install(server, self._target)
        victim = self._rng.choice(upgraded)
        left = [server for server in voters if server is not victim and server.is_up()]
        if self._await_seal(voters[-1]) and can_elect_leader(self._cluster, left):
            victim.crash()
            began, limit = self._scheduler.now, _KILL_TIMEOUTS * victim.config.election_timeout
            what = f"service without {victim}"
            self._cluster.wait_for(partial(self._serves, left[-1]), limit, what)
            if (pause := self._scheduler.now - began) > limit:  # a held write succeeds late
                raise SimulationError(f"waited {pause:g} s for {what}")
        self._finish()

    def _await_seal(self, server: SimServer) -> bool:
        """Return True once the state of `server` is sealed, or False if that takes too long."""
        until = self._scheduler.now + _MAX_FAULT_SECONDS
        while server.node is not None and self._scheduler.now < until:
            if server.node._core.release_report().state == "sealed":
                return True
            self._scheduler.sleep(_SEAL_POLL_INTERVAL)
        return False

    def _begin(self) -> list[SimServer]:
        """Choose the next release and the stage of its fault. Return the hosts in random order."""
        self._expect(self._is_deployed, "the present release")
        old, kind = self._target, self._scheduler.pick(6)
        if not old.release or kind == 0:
            self._target = Program(code=old.code) if old.release else release_of(old.code)
            self.counts["turning_off" if old.release else "adoption"] += 1
        elif kind < 3 and self._previous.release not in ("", old.release):
            self._target = self._previous
            self.counts["rollback"] += 1
        else:
            self._target = self._edit(old)
        self._previous, self._may_need_advice = old, False
        self._stage = self._rng.choice(STAGES if len(self._voters()) > 1 else ("sealed", ""))
        return self._targets.random_servers(len(self._cluster.servers))

    def _edit(self, old: Program) -> Program:
        """Return a new release. Where guests are possible, it often acts like `old`."""
        self._edits += 1
        is_harmless = self._scheduler.pick(2 if self._cluster.has_guests else 8) == 0
        self.counts["harmless_edit"] += is_harmless
        return release_of(old.code, self._edits) if is_harmless else release_of(self._edits)

    def _stop(self, server: SimServer) -> None:
        self._scheduler.note(f"stop {server}")
        was_disturbed, faults = self._is_disturbed(), len(self.tasks)
        server.call(lambda node: node.shutdown().result(), _STOP_SECONDS)
        self._may_need_advice |= was_disturbed or len(self.tasks) > faults
        server.crash()

    def _install(self, server: SimServer, program: Program) -> None:
        server.crash()
        for host in self._cluster.network.hosts.values():
            if isinstance(host, SimTransport):
                host.reset_pipelines_to(server.address)
        self._installed[server.id] = program
        server.start()
        if server.fsm is not None and self._scheduler.pick(3) == 0:
            # However long the log is, its replay must fit into the time for the recovery.
            most = _RECOVERY_SECONDS / 2 / (server.disk.last_entry().index + 1)
            server.fsm.delay = min(_MAX_FSM_DELAY * self._rng.random(), most)

    def _finish(self) -> None:
        """Replace any release that ran on advice, and expect all members to serve the new one."""
        while True:
            self._expect(self._serves, "service after the deployment")
            self._stage = ""
            servers = self._cluster.servers.values()
            if not (behind := [s for s in servers if self._installed[s.id] != self._target]):
                break
            self._may_need_advice = False
            self._stop(behind[0])
            self._install(behind[0], self._target)
        self._expect(self._is_deployed, f"all voters to apply with {self._target}")

    # ---- service ----

    def _voters(self) -> list[SimServer]:
        ids = {s.id for each in possible_configurations(self._cluster) for s in each.voters()}
        return [s for s in self._cluster.servers.values() if s.id in ids and not s.lost]

    def _is_disturbed(self) -> bool:
        return any(task.is_alive() for task in self.tasks) or not self._operations.is_idle()

    def _serves(self, server: SimServer | None = None) -> bool:
        voters = self._voters()
        return self.write(server if server and server in voters else self._rng.choice(voters))

    def _is_deployed(self) -> bool:
        states = "active" if self._target.release else "", "outvoted"
        return all(s.node and s.node._core.release_report().state in states for s in self._voters())

    def _expect(self, predicate: Callable[[], bool], what: str) -> None:
        def is_met() -> bool:
            if self._is_disturbed():
                return False
            self._repair()
            return not self._follow_advice() and predicate() and not self._is_disturbed()

        self._cluster.wait_for(is_met, _RECOVERY_SECONDS, what)

    def _follow_advice(self) -> bool:
        """Return True if a message asks for a release that no voter runs. If it lasts, obey it."""
        if not self._may_need_advice:
            return False
        voters, now = self._voters(), self._scheduler.now
        # Only a sole voter refuses to run. The others may not know that they were removed.
        voters = [s for s in voters if s.refusal and not s.is_up()] or voters
        asked = self._cluster.leader() or voters[0]
        _, findings = asked.call(lambda node: node.explain(), _STOP_SECONDS)
        found = _ADVICE.search(f"{findings} {asked.refusal}")
        is_missing = found and all(s.program.release != found[1] for s in voters)
        name = found[1] if found and is_missing else ""
        if name != self._advice[0]:
            self._advice = name, now
        elif name and now > self._advice[1] + _ADVICE_SECONDS:
            self.counts["advice"] += 1
            self._may_need_advice, self._advice = False, ("", now)
            self._scheduler.note(f"advice of {asked}: run {name}")
            host = self._rng.choice(voters)
            former = self._installed[host.id]
            self._install(host, Program(code=code_of_release(name), release=name))
            if self._scheduler.pick(2):  # "it hands the state over when it is stopped"
                self._scheduler.sleep(_ADVICE_SECONDS * self._rng.random())
                # A sole voter that has not been elected yet can hand nothing over, and warns.
                self._may_need_advice = host.is_only_voter() and not host.is_leader()
                self._stop(host)
                self._install(host, former)
        return bool(name)

    # ---- faults ----

    def _on_step(self, process: SimRuntime) -> None:
        self._cluster.check(process)
        server = self._cluster.servers.get(process.name)
        if server is not None and server.node is not None:
            core = server.node._core
            found = core.fsm.checks.record.findings
            is_disputed = found.disputed or found.results_vary or core.result_finding
            if found.changed or (is_disputed and not self.expects_disputes):
                self._cluster.invariants.fail(f"accusation: {server} reports other results")
            is_guest = core.features.release.is_guest()
            self.counts["guest"] |= is_guest
            if self._stage == "standby" and (is_guest or core.fsm.standby()):
                self._reach("standby", server.id)
            elif core.features.release.label == SEALED:
                self._reach("sealed", server.id)

    def _on_request(self, request: Request) -> None:
        if isinstance(request, AppendEntriesRequest):
            for label, _ in filter(None, map(parse_release_entry, request.entries)):
                self._reach("sealing" if label == SEALED else "opening", request.header.id)
        elif isinstance(request, InstallSnapshotRequest):
            self._reach("transfer", request.header.id)
        elif isinstance(request, TimeoutNowRequest):
            node = self._cluster.servers[request.header.id].node
            if node is not None and node._core.features.release.label == SEALED:
                self._reach("handover", request.header.id)

    def _reach(self, stage: str, server_id: ServerID) -> None:
        """Schedule the fault if it waits for this stage. Does not block."""
        if stage == self._stage:
            self._stage = self._rng.choice(STAGES) if self._scheduler.pick(2) else ""
            self.counts[stage] += 1
            strike = partial(self._strike, stage, self._cluster.servers[server_id])
            self._scheduler.call_later(
                self._rng.choice((0.0, 0.005, 0.03)) * self._rng.random(),
                lambda: self.tasks.append(self._driver_process.spawn("strike", strike)),
            )

    def _strike(self, stage: str, actor: SimServer) -> None:
        cluster, crashed = self._cluster, []
        victim = self._rng.choice((actor, self._targets.leader(), self._targets.random_server()))
        kind = self._rng.choice(("crash", "power", "partition", "members", "restore", "disk"))
        self._scheduler.note(f"fault {kind} stage={stage} victim={victim}")
        if kind == "partition":
            cluster.cut_off([victim, *self._targets.random_servers(self._scheduler.pick(2))])
        elif kind == "members":
            self._operations.change_membership()
        elif kind == "restore":
            self._operations.restore()
        elif (
            kind == "disk" and self._operations.is_idle() and can_tolerate_loss_of(cluster, victim)
        ):
            self._may_need_advice = True
            if would_detect_disk_loss(cluster, victim):
                victim.restart_with_data_loss()
            else:
                victim.mark_lost("its disk is gone")
                victim.disk.wipe()
        else:
            crashed = cluster.live_servers() if kind == "power" else [victim]
        for server in crashed:
            server.crash()
        self._scheduler.sleep(_MAX_FAULT_SECONDS * self._rng.random())
        cluster.network.heal()
        for server in crashed:
            server.start()


def fewer_heartbeats() -> AbstractContextManager[object]:
    """Make runs cheaper, and the leader's reports older. Affects the whole process."""
    return patch.multiple(heartbeat, _HEARTBEATS_PER_TIMEOUT=4, _HEARTBEATS_PER_LEASE=3)


def release_of(code: int, edit: int = 0) -> Program:
    """Return a program whose name looks derived. Programs with one `code` act alike."""
    return Program(code=code, release=f"{code:06d}{edit:06d}+py3.15+sqlite3.54")


def code_of_release(name: str) -> int:
    """Return the `Program.code` of a name from `release_of`."""
    return int(name[:6])
