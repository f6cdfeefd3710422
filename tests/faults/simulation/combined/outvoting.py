"""One host goes wrong, and is outvoted amid deployments, crashes and changes of leader.

The oracle accepts no wrong state. So the odd host records a special command like the others, but
then raises, and pads its snapshots from there on. Only the comparison of results can see that.
"""

from collections.abc import Callable

from raft.engine.determinism.result_checks import ACCEPT
from raft.engine.releases.labels import OUTVOTED_KEY
from raft.messages import InstallSnapshotRequest, Request
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import CommandRefusedError
from raft.testing.simulation.runtime import SimRuntime
from raft.types import NO_INDEX, Log, LogType
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import transfer_to, transfer_to_anybody
from tests.faults.simulation.combined.deployments import Deployments

_COMMAND = b"odd"
_CALL_SECONDS = 2.0
_VERDICT_SECONDS = 5.0
_RECOVERY_SECONDS = 20.0


class OutvotingTrial(FaultGroup):
    """Checks that only the odd host is outvoted, and that it neither uses nor sends its state."""

    def __init__(
        self,
        cluster: SimCluster,
        deployments: Deployments | None,
        heal: Callable[[], None],
        inject_fault: Callable[[], None],
    ) -> None:
        super().__init__(cluster)
        self._heal, self._inject_fault = heal, inject_fault
        self.deployments = deployments
        self.odd: SimServer | None = None
        self.verdict = NO_INDEX
        self.weighted_faults = [(1, self.outvote)]
        self._check_others, self._scheduler.on_step = self._scheduler.on_step, self._on_step
        self._see_request, cluster.network.on_request = cluster.network.on_request, self._on_request

    def outvote(self) -> bool:
        """Return False if there was no verdict, as when a witness got the command in a snapshot."""
        self._heal()
        cluster, rng = self._cluster, self._scheduler.rng
        leader = cluster.wait_for(cluster.leader, _RECOVERY_SECONDS, "a leader")
        voters = [each for each in self._targets.voters(leader) if each.is_up()]
        if len(voters) < 3:
            return False
        odd = self.odd = rng.choice([leader, *voters])
        if self.deployments is not None:
            self.deployments.expects_disputes = True
        self._go_wrong(odd)
        leader.call(lambda node: node.call(_COMMAND, _CALL_SECONDS), 2 * _CALL_SECONDS)
        self._change_leader(leader, odd)
        until = self._scheduler.now + _VERDICT_SECONDS
        while not self.verdict and self._scheduler.now < until:
            self._scheduler.sleep(0.01)
        if self.verdict:
            self._strike(odd)
        if not self.verdict or self._is_outvoted(odd):
            odd.crash()
        self._heal()
        self._targets.leader().call(
            lambda node: node._submit_apply(LogType.BARRIER, b"", ACCEPT, None).result(),
            _CALL_SECONDS,
        )
        return bool(self.verdict)

    def repair(self) -> None:
        """Restart the odd host, as its finding says, if a deployment cannot do without it.

        That is so if no other voter applies commands, or if the others are no majority.
        """
        odd = self.odd
        if odd is not None and self._is_outvoted(odd) and self.deployments is not None:
            voters = self._targets.voters(odd)
            if len(voters) < 3 or all(i.node._core.fsm.standby() for i in voters if i.is_up()):
                odd.crash()
                odd.start()

    def _go_wrong(self, odd: SimServer) -> None:
        fsm, apply = odd.fsm, odd.fsm.apply

        def apply_wrongly(log: Log) -> int:
            result = apply(log)
            if log.data == _COMMAND:
                fsm.padding_bytes += 1
                raise CommandRefusedError("a file is missing on this host")
            return result

        fsm.apply = apply_wrongly

    def _change_leader(self, leader: SimServer, odd: SimServer) -> None:
        """Sometimes replace the leader, which may be in the middle of its check."""
        self._scheduler.sleep(0.5 * self._scheduler.rng.random())
        kind = self._scheduler.pick(5)
        if kind == 0:
            leader.call(transfer_to_anybody, _CALL_SECONDS)
        elif kind == 1:
            leader.call(transfer_to(odd), _CALL_SECONDS)
        elif kind == 2 and leader is not odd:
            leader.crash()
            leader.start()

    def _strike(self, odd: SimServer) -> None:
        """Inject faults while the verdict takes effect, and then deploy."""
        for _ in range(self._scheduler.pick(3)):
            self._scheduler.sleep(0.2 * self._scheduler.rng.random())
            self._inject_fault()
        self._heal()
        if (deployments := self.deployments) is None or not self._is_outvoted(odd):
            return

        def has_snapshot() -> bool:
            leader = self._cluster.leader()
            if not self._is_outvoted(odd) or (leader and odd not in self._targets.voters(leader)):
                return True
            return odd.node._core.state.published().last_snapshot.index > self.verdict

        # With that, the odd host can be the one that runs a crashed release once more.
        self._cluster.wait_for(has_snapshot, _RECOVERY_SECONDS, f"the majority's state on {odd}")
        self._scheduler.rng.choice(
            [
                deployments.roll_out,
                deployments.stop_all,
                deployments.roll_out_amid_faults,
                deployments.restart_in_mixed_cluster,
            ]
        )()

    def _is_outvoted(self, server: SimServer) -> bool:
        return server.is_up() and server.node._core.features.release.is_outvoted

    def _stored_verdict(self, server: SimServer) -> int:
        return int(server.disk.content.values.get(OUTVOTED_KEY) or NO_INDEX)

    def _on_step(self, process: SimRuntime) -> None:
        server, fail = self._cluster.servers.get(process.name), self._cluster.invariants.fail
        if server is not None and server.node is not None and server.process is process:
            core = server.node._core
            if verdict := core.fsm.checks.outvoting_verdict:
                self.verdict = verdict
                if server is not self.odd:
                    fail(f"accusation: {server} is outvoted, but its state is right")
                if core.state.applied_index > verdict:
                    fail(f"oracle: {server} goes on after the verdict at {verdict}")
            stored = self._stored_verdict(server)
            is_own_state = NO_INDEX < stored >= core.state.published().last_snapshot.index
            if is_own_state and not verdict and core.fsm.restores.is_ready():
                # The leader's snapshot is restored a moment before the main thread publishes it.
                position = core.fsm._machine.index
                on_disk = {meta.index for meta, _ in server.disk.content.snapshots.values()}
                if position <= stored or position not in on_disk:
                    fail(f"oracle: {server} uses the state that was outvoted at {stored}")
        self._check_others(process)

    def _on_request(self, request: Request) -> None:
        sender = self._cluster.servers.get(request.header.id)
        # A transfer in the term of the verdict may have begun before it.
        if isinstance(request, InstallSnapshotRequest) and sender and sender.node is not None:
            verdict = self._stored_verdict(sender)
            logged = sender.disk.content.logs.get(verdict)
            is_later_term = logged is None or request.term > logged.term
            if is_later_term and request.last_log_index <= verdict:
                self._cluster.invariants.fail(f"oracle: {sender} passes an outvoted state on")
        self._see_request(request)
