"""Leadership transfer (thesis 3.10): bring the target up to date, then send it TimeoutNow.

The leader rejects new entries during a transfer, so that the target can catch up. If the target
does not take over within twice `election_timeout`, plus the time for a few disk writes, the leader
resumes normal operation. It does not wait that long for a target that accepts no connection.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import partial

from raft.consensus.core import Core
from raft.consensus.inbox_messages import LeaderCallback, TransferLeadership
from raft.consensus.read_lease import ReadLease
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.peers import Peers
from raft.errors import (
    LeadershipLostError,
    LeadershipTransferError,
    LeadershipTransferInProgressError,
    NoThreadError,
    RaftError,
)
from raft.futures import Future
from raft.messages import TimeoutNowRequest
from raft.types import Configuration, Peer, Server, ServerID
lazy from raft.engine.leader_hooks import LeaderHooks

_WRITES_PER_PHASE = 3  # for a write in progress, the awaited one, and a margin


def most_up_to_date_voter(
    configuration: Configuration,
    next_indexes: Mapping[ServerID, int],
    eligible: Collection[ServerID],
) -> Server | None:
    """Return the most up-to-date eligible voter, or None. Ties go to the first one listed."""
    others = [s for s in configuration.voters() if s.id in eligible and s.id in next_indexes]
    return max(others, key=lambda server: next_indexes[server.id], default=None)


class _Phase(Enum):
    CATCHING_UP = "the target has not caught up with the log"
    SENDING_TIMEOUT_NOW = "the target has not responded to TimeoutNow"
    AWAITING_ELECTION = "the target has not won its election"


@dataclass(slots=True)
class _Transfer:
    """The state of a leadership transfer in progress.

    Instances are compared by identity, so that a late response to an earlier transfer is ignored.
    """

    message: TransferLeadership
    target: Server
    last_index: int  # the target must replicate the log up to this index
    started_at: float
    deadline: float
    phase: _Phase = _Phase.CATCHING_UP


class LeadershipTransfers:
    """Runs a leader's leadership transfers, one at a time.

    Main thread only, except for the TimeoutNow RPC, which has its own thread. The caller's future
    completes when its transfer ends, and only then can the next transfer start.
    """

    def __init__(
        self,
        core: Core,
        term: int,
        commitment: Commitment,
        peers: Peers,
        lease: ReadLease,
        hooks: Callable[[], LeaderHooks],
    ) -> None:
        self._hooks = hooks
        self._core = core
        self._lease = lease
        self._term = term
        self._commitment = commitment
        self._peers = peers
        self._current: _Transfer | None = None

    def deadline(self) -> float:
        """Return the current transfer's deadline, or infinity if there is no transfer."""
        return math.inf if self._current is None else self._current.deadline

    def target(self) -> ServerID:
        """Return the target of the transfer in progress, or "" if there is none. Any thread."""
        current = self._current
        return "" if current is None else current.target.id

    def rejection(self) -> LeadershipTransferInProgressError | None:
        """Return the error for new entries during a leadership transfer, or else None."""
        if self._current is None:
            return None
        return LeadershipTransferInProgressError("leadership transfer in progress")

    def begin(self, message: TransferLeadership) -> None:
        """Start a transfer. Raise `LeadershipTransferError` if there is no valid target."""
        core = self._core
        target = self._choose_target(message)
        if target.id in self._peers.voters.excluded:
            raise LeadershipTransferError(
                f"{target.id} has lost data and cannot be elected: remove it and add it again"
            )
        self._hooks().before_transfer()  # may append entries
        last_index, now = core.raft_log.last_index(), core.runtime.monotonic()
        self._current = _Transfer(message, target, last_index, now, self._phase_deadline())
        self._commitment.watch(target.id, last_index)
        self._peers.kick()
        core.state.record_event(f"{core.local_id} hands leadership to {target.id}")
        core.logger.info("starting leadership transfer target=%s", target.id)

    def _choose_target(self, message: TransferLeadership) -> Server:
        """Return the requested target, or the best voter if the request names none."""
        server_id = message.server_id
        if server_id == self._core.local_id:
            raise LeadershipTransferError("cannot transfer leadership to itself")
        if not server_id:
            if (target := self._best_voter()) is None:
                raise LeadershipTransferError("cannot find peer: no other voter answers")
            return target
        if server_id not in self._peers.next_indexes():
            raise LeadershipTransferError(
                f"cannot find replication state for {server_id}: it is not a member"
            )
        if not self._core.membership.latest.has_vote(server_id):
            raise LeadershipTransferError(f"{server_id} has no vote, so it cannot lead")
        return Server(server_id, message.address)

    def _best_voter(self) -> Server | None:
        latest, eligible = self._core.membership.latest, self._hooks().best_successors()
        return most_up_to_date_voter(latest, self._peers.next_indexes(), eligible)

    def hand_over(self, reason: str) -> None:
        """Start a transfer on the leader's own initiative, and log `reason`.

        Do nothing if there is no other voter or a transfer is already in progress.
        """
        log = self._core.logger
        if self._core.is_alone() or self._current is not None:
            return
        try:
            self.begin(TransferLeadership("", "", Future()))
        except LeadershipTransferError as error:
            log.warning("%s, but no other voter can take over leadership error=%s", reason, error)
        else:
            log.warning("%s, handing leadership over", reason)

    def _phase_deadline(self) -> float:
        # The target must store entries, and then its term. If the leader resumed meanwhile, the
        # target would still depose it, but lose the election for its shorter log.
        core = self._core
        writes = min(
            _WRITES_PER_PHASE * core.disk.average_write_seconds, core.config.disk_stall_timeout
        )
        return core.runtime.monotonic() + core.config.election_timeout + writes

    def name_successor(self, then: Callable[[], None]) -> None:
        """Send TimeoutNow to the best voter in the background, and call `then` afterwards.

        This is for a leader that has stepped down, because it cannot lead. If it fails, an ordinary
        election follows.
        """
        if (target := self._best_voter()) is None:
            return then()

        def send() -> None:
            self._call_timeout_now(target)
            then()

        try:
            self._core.threads.spawn(f"transfer-{target.id}", send)
        except NoThreadError:
            then()

    def on_peer_reached_index(self, server_id: ServerID, index: int) -> None:
        """Send TimeoutNow if `server_id` is the transfer target and has now caught up."""
        current = self._current
        if (
            current is not None
            and current.phase is _Phase.CATCHING_UP
            and current.target.id == server_id
            and index >= current.last_index
        ):
            current.phase = _Phase.SENDING_TIMEOUT_NOW
            # Disable lease reads before sending TimeoutNow, because the target may win the election
            # before it responds.
            self._lease.give_up()
            try:
                self._core.threads.spawn(
                    f"transfer-{server_id}",
                    lambda: self._post_result(current, self._call_timeout_now(current.target)),
                )
            except NoThreadError as error:
                self._post_result(current, error)

    def _call_timeout_now(self, target: Server) -> Exception | None:
        core = self._core
        request = TimeoutNowRequest(core.header, self._term, core.report)
        try:
            core.transport.timeout_now(
                target.id, target.address, request, core.config.election_timeout
            )
        except (RaftError, OSError) as error:
            return error
        return None

    def _post_result(self, transfer: _Transfer, error: Exception | None) -> None:
        on_result = partial(self._on_timeout_now_result, transfer, error)
        self._core.inbox.post(LeaderCallback(self._term, on_result))

    def _on_timeout_now_result(self, transfer: _Transfer, error: Exception | None) -> None:
        """Handle the TimeoutNow result: wait for the target's election, or fail the transfer."""
        if transfer is not self._current:
            return
        if error is not None:
            target = transfer.target
            reason = f"failed to make TimeoutNow RPC to {target.id} at {target.address}: {error}"
            self._fail(transfer, reason)
        else:
            transfer.phase = _Phase.AWAITING_ELECTION
            transfer.deadline = self._phase_deadline()

    def on_tick(self, now: float) -> None:
        """Fail the transfer if the target is down, or has not taken over by the deadline."""
        current = self._current
        if current is not None and now >= current.deadline:
            self._fail(current, f"leadership transfer timeout: {self._describe_delay(current)}")
        elif current is not None and self._peers.is_down(current.target.id, current.started_at):
            self._fail(current, f"{current.target.id} accepts no connection, so it cannot lead")

    def _describe_delay(self, transfer: _Transfer) -> str:
        lags = {peer.id: peer.lag for peer in self._peers.states()}
        if transfer.phase is _Phase.CATCHING_UP and (lag := lags.get(transfer.target.id)):
            return f"{transfer.phase.value} (entries that it lacks: {lag:,})"
        return transfer.phase.value

    def transfer_to(self, peer: Peer, reason: str) -> None:
        """Start a transfer to `peer` on the leader's own initiative, and log `reason`."""
        log = self._core.logger
        log.info("%s %s, handing leadership over", peer.id, reason)
        try:
            self.begin(TransferLeadership(peer.id, peer.address, Future()))
        except LeadershipTransferError as error:
            log.info("%s cannot lead now error=%s", peer.id, error)

    def _fail(self, transfer: _Transfer, reason: str) -> None:
        """End the current transfer, so that the leader accepts commands again."""
        self._current = None
        transfer.message.fail(LeadershipTransferError(reason))
        self._core.logger.warning("leadership transfer failed reason=%s", reason)

    def on_leadership_lost(self, loss: RaftError) -> None:
        """Complete the current transfer's future when this node stops leading.

        The transfer succeeds if TimeoutNow was sent and `loss` is an ordinary
        `LeadershipLostError`. Otherwise it fails with `loss`.
        """
        current, self._current = self._current, None
        if current is None:
            return
        if current.phase is not _Phase.CATCHING_UP and isinstance(loss, LeadershipLostError):
            current.message.future.respond(None)
        else:
            current.message.fail(loss)
