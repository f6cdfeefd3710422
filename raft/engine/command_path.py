"""The way of a command to the leader's log, from a local caller or another member.

A forwarded command may first wait for others (`ForwardQueue`). Each command then passes the
`AppendGate`, waits in the line if the log has no room (`CommandAdmission`), and is dispatched.
"""

import sys

from raft.consensus.inbox_messages import Apply, LeaderCallback
from raft.consensus.leader import Leader
from raft.engine.append_gate import AppendGate
from raft.engine.forwarding.forward_queue import Forwarded, ForwardQueue
from raft.engine.forwarding.forwarded_commands import ForwardRejection, admit_forwarded_commands
from raft.engine.fsm.frozen_clock import FrozenClock
from raft.engine.overload.admission import Command, CommandAdmission
from raft.engine.services import Services
from raft.errors import RaftError
from raft.futures import Future
from raft.messages import RPC, ForwardRequest, ForwardResponse
from raft.types import NO_INDEX


class CommandPath:
    """Appends the application's commands during one term. Main thread only."""

    def __init__(
        self, core: Services, leader: Leader, gate: AppendGate, clock: FrozenClock
    ) -> None:
        self._core, self._leader, self._gate, self._clock = core, leader, gate, clock
        self.forwards = ForwardQueue(
            core.features.shared_fsm,
            lambda: bool(leader.inflight.entries),
            core.runtime.monotonic,
            lambda: leader.peers.distant_minority,
        )
        self.admission = CommandAdmission(core, leader.term)

    def admit_local(self, batch: list[Apply]) -> None:
        """Append, hold or fail the commands of this node's callers."""
        if batch and self._gate.admit(batch):
            self._append_local(self.admission.admit_applies(batch))

    def _append_local(self, batch: list[Apply]) -> None:
        if batch := self.admission.claim(batch):
            self._dispatch(batch)
            self._core.inbox.record_dispatched(len(batch))

    def _dispatch(self, applies: list[Apply]) -> int:
        """Append commands, and return the index of the first."""
        self._clock.sync(is_write=True)
        first = self._leader.dispatch(applies) - len(applies) + 1
        self.admission.record_appended(applies, first)
        return first

    def on_forward(self, rpc: RPC, request: ForwardRequest) -> None:
        """Append the commands that a member has forwarded, now or with those of other members."""
        if not request.commands:  # it only wants its receipts
            self.admission.read_request(request)
            rpc.respond(ForwardResponse(self._core.header, self._leader.term))
            return
        if request.header.id == self._core.local_id:  # a call must not pass an earlier `apply`
            self.admit_local(self._core.inbox.take_applies(sys.maxsize, sys.maxsize))
        is_alone = len(self._core.membership.latest.servers) == 1
        is_near = self._leader.peers.are_near
        self.append_forwarded(self.forwards.add(rpc, request, is_alone=is_alone, is_near=is_near))

    def append_forwarded(self, batch: list[Forwarded]) -> bool:
        """Append the commands that need not wait in the line. Return True if there were any."""
        if batch and not (self.admission.has_room_for(batch) or self._gate.is_closed()):
            batch = self.admission.admit_requests(batch)
        return self._append_requests(batch)

    def _append_requests(self, batch: list[Forwarded]) -> bool:
        """Append all or none of each request's commands. Return True if any were appended.

        A response carries only the first index. The member's own FSM computes the results.
        """
        core, term, gate = self._core, self._leader.term, self._gate
        accepted = []
        applies: list[Apply] = []
        try:
            for rpc, request, refused in batch:
                if refused:  # it must not pass an earlier command of its chain
                    rpc.respond(ForwardResponse(core.header, term))
                    continue
                if reason := gate.reason_to_refuse(request, term):
                    rpc.respond(ForwardResponse(core.header, term, NO_INDEX, reason))
                    continue
                outcome = admit_forwarded_commands(core, request, gate.upgrades)
                if isinstance(outcome, ForwardRejection):
                    rpc.respond(ForwardResponse(core.header, term, NO_INDEX, *outcome))
                else:
                    accepted.append((rpc, len(applies)))
                    applies += outcome
            first = self._dispatch(applies) if applies else NO_INDEX
            for rpc, offset in accepted:
                rpc.respond(ForwardResponse(core.header, term, first + offset))
        except RaftError as failure:
            for rpc, *_ in batch:
                rpc.respond(None, failure)
            raise
        return bool(accepted)

    def _append_from_line(self, commands: list[Command]) -> None:
        # A barrier must follow the earlier commands, which are all local.
        self._append_local([each for each in commands if isinstance(each, Apply)])
        self._append_requests([each for each in commands if isinstance(each, Forwarded)])

    def release_waiting(self) -> None:
        """Pass on the commands that need no longer wait in the line or at the gate."""
        gate = self._gate
        if self.admission.line.count and self._leader.is_leading():
            if gate.is_closed():
                gate.held[:0] = self.admission.clear()  # they are older than the others
            else:
                self._append_from_line(self.admission.take_due())
        if gate.held and not gate.must_hold():
            gate.requeue_held()

    def append_waiting(self) -> int:
        """Append the waiting local commands before a stop or transfer. Return the last index."""
        if not self._gate.is_closed():
            self._append_from_line(self.admission.take_applies())
        return self._core.raft_log.last_index()

    def append_waiting_soon(self) -> Future[int]:
        """Like `append_waiting`, for any thread. The future stays pending if the term ends."""
        future = Future[int]()
        self._core.inbox.post(
            LeaderCallback(self._leader.term, lambda: future.set_result(self.append_waiting()))
        )
        return future

    def waiting(self) -> int:
        """Return how many commands wait for room in the log. Thread-safe."""
        return self.admission.line.count

    def abandon(self, refusal: RaftError) -> None:
        """Refuse the forwarded commands, and leave the local ones to the next role."""
        for rpc, *_ in self.forwards.take():
            rpc.respond(ForwardResponse(self._core.header, self._leader.term, 0, str(refusal)))
        self._gate.held[:0] = self.admission.clear()
        self._gate.requeue_held()
