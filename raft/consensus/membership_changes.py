"""The leader's handling of membership changes.

Changes are made one at a time (thesis 4.1), and a new server can catch up as a non-voter before it
gets a vote (thesis 4.2.1). A change that depends on the server's response waits in
`held_changes.py`.

A server acknowledges a snapshot once it is on its disk, and restores it afterwards. That restore
may stall the server or fail, so a promotion also waits for it.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace

from raft.codec import encode_configuration
from raft.consensus.configurations import next_configuration
from raft.consensus.core import Core
from raft.consensus.disk_loss.incarnations import readmission_mark
from raft.consensus.disk_loss.readmissions import Readmissions
from raft.consensus.held_changes import CATCH_UP_SILENCE_TIMEOUTS, HeldChanges
from raft.consensus.inbox_messages import Apply, ChangeConfiguration
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.peers import Peers
from raft.errors import (
    CatchUpError,
    CatchUpInProgressError,
    EnqueueTimeoutError,
    InvalidConfigurationError,
    NotAppliedError,
    RaftError,
    ShutdownOutcomeUnknownError,
)
from raft.futures import IndexFuture
from raft.runtime import Deadline
from raft.types import (
    NO_INDEX,
    ChangeKind,
    Configuration,
    LogType,
    Server,
    ServerID,
    ServerSuffrage,
)
lazy from raft.engine.leader_hooks import LeaderHooks

# A new server fails to catch up after this many rounds of replication that each took longer than an
# election timeout.
_MAX_CATCH_UP_ROUNDS = 10
_MIN_POLL_INTERVAL = 0.002  # seconds before the leader looks for the response to a heartbeat
_VOTE_REMOVING_KINDS = (ChangeKind.REMOVE_SERVER, ChangeKind.DEMOTE_VOTER)


@dataclass(slots=True)
class _CatchUp:
    """The progress of a non-voter that is catching up to be promoted (thesis 4.2.1)."""

    message: ChangeConfiguration
    round_started_at: float  # start time of the current round
    target_index: int  # the leader's last log index at the start of the current round
    rounds: int
    round_ended_at: float | None = None  # set while the leader waits for the server's restore
    check_at: float = math.inf  # when to look at the server's report again
    is_restoring: bool = False  # the server has reported a pending restore since the round ended


def _run_or_fail(
    begin: Callable[[ChangeConfiguration], object], message: ChangeConfiguration
) -> None:
    try:
        begin(message)
    except Exception as error:
        # The node is about to halt, possibly while handling a different message. This change is no
        # longer queued, so nothing else would fail its future.
        message.fail(ShutdownOutcomeUnknownError(f"the node failed during this change: {error!r}"))
        raise


class MembershipChanges:
    """Queues membership changes and tracks the servers that are catching up. Main thread only.

    `dispatch` appends an entry and returns its index. A change is appended only while `may_change`
    returns True, which means that the previous change and an entry of this term are committed.
    """

    def __init__(
        self,
        core: Core,
        commitment: Commitment,
        peers: Peers,
        dispatch: Callable[[Apply], int],
        may_change: Callable[[], bool],
        hooks: LeaderHooks,
    ) -> None:
        self._core = core
        self._commitment = commitment
        self._peers = peers
        self._dispatch = dispatch
        self._may_change = may_change
        self._hooks = hooks
        self._queue: deque[ChangeConfiguration] = deque()
        self._held = HeldChanges(core, peers)
        self._readmissions = Readmissions(core, peers)
        self._catching_up: dict[ServerID, _CatchUp] = {}
        # Promotions of servers that have caught up. They take precedence over queued changes.
        self._promotions: deque[ChangeConfiguration] = deque()
        # A queued removal or demotion that cannot start until a majority of the remaining voters
        # has responded, and the deadline for their responses.
        self._awaiting_quorum: tuple[ChangeConfiguration, Deadline] | None = None

    def add(self, message: ChangeConfiguration) -> None:
        """Queue a membership change, and start it at once if no other change is uncommitted."""
        self._queue.append(message)
        self.advance(fresh=message)

    def advance(self, fresh: ChangeConfiguration | None = None) -> None:
        """Start queued changes for as long as the previous change is committed.

        `fresh` is a change that was just submitted. It is started even if its deadline has passed,
        because the timeout limits only the wait for other changes.
        """
        while (self._promotions or self._queue or self._held.probes) and self._may_change():
            if released := self._held.pop_released():
                begin = self._readmit if released.is_wiped else self._make_change
                _run_or_fail(begin, released.message)
                continue
            if self._held.is_asking():
                return
            if not self._promotions and not self._reject_unsafe_changes():
                return
            message = self._pop_next()
            if message is not fresh and message.deadline.is_over():
                message.fail(EnqueueTimeoutError("timed out waiting for a stable configuration"))
            else:
                _run_or_fail(self._begin, message)

    def _reject_unsafe_changes(self) -> bool:
        """Reject queued changes that would leave the cluster without a reachable quorum.

        Before it is rejected, such a change waits up to one election timeout for heartbeat
        responses, because a new leader has not heard from every peer yet. The leader's own removal
        waits for as long as the hook `prepare_to_leave` asks for it.

        Return True if the change at the front of the queue can start.
        """
        while self._queue and (refusal := self._quorum_loss_reason(message := self._queue[0])):
            if self._awaiting_quorum is None or self._awaiting_quorum[0] is not message:
                deadline = Deadline(self._core.runtime, self._core.config.election_timeout)
                self._awaiting_quorum = message, deadline
                self._peers.heartbeat_now()
            is_own = message.server_id == self._core.local_id
            is_passing_on = is_own and self._hooks.prepare_to_leave()
            may_wait = is_passing_on or not self._awaiting_quorum[1].is_over()
            if may_wait and not message.deadline.is_over():
                return False
            self._queue.popleft().fail(NotAppliedError(refusal))
        self._awaiting_quorum = None
        return bool(self._queue)

    def _quorum_loss_reason(self, message: ChangeConfiguration) -> str:
        """Return an error message if a removal or demotion would leave no reachable majority.

        Return "" if the change is safe. Without a majority, the change could never be undone. An
        unreachable voter can always be removed, because that does not make a quorum harder to
        reach. The leader also keeps its vote while no other voter could apply commands.
        """
        core, leaver = self._core, message.server_id
        voters = {server.id for server in core.membership.latest.voters()}
        if message.kind not in _VOTE_REMOVING_KINDS or leaver not in voters:
            return ""
        remaining = voters - {leaver}
        silent = remaining - self._peers.storing_servers()
        if not silent or 2 * len(silent) < len(remaining):
            return (
                self._hooks.reason_to_keep_vote() if remaining and leaver == core.local_id else ""
            )
        return (
            f"without {leaver} no command would work, because {', '.join(sorted(silent))} of"
            f" {', '.join(sorted(remaining))} cannot count toward a quorum. Fix or remove those"
            " first"
        )

    def _pop_next(self) -> ChangeConfiguration:
        """Remove and return the next change. Promotions of caught-up servers come first.

        A promotion uses the server's current address, which may have changed since the request.
        """
        if not self._promotions:
            return self._queue.popleft()
        message = self._promotions.popleft()
        server = self._core.membership.latest.server(message.server_id)
        return message if server is None else replace(message, address=server.address)

    def readmit_wiped_voter(self) -> None:
        """Take the next step of an automatic readmission. The users' changes come first."""
        is_busy = self._queue or self._promotions or self._held.is_asking()
        if not is_busy and self._may_change() and (change := self._readmissions.next_change()):
            self._append_configuration(change)

    def expire(self) -> None:
        """Fail the queued changes and catch-ups that have timed out."""
        if self._awaiting_quorum is not None or self._held.probes:  # heartbeats wake nobody
            self.advance()
        self._held.expire()
        if not self._queue:  # or a repeat could follow, and so undo, the removal of its server
            for message in self._held.pop_repeats():
                self.add(message)
        for message in [m for m in self._queue if m.deadline.is_over()]:
            self._queue.remove(message)
            message.fail(EnqueueTimeoutError("timed out waiting for a stable configuration"))
        timeout = self._core.config.election_timeout * CATCH_UP_SILENCE_TIMEOUTS
        last_contacts = self._peers.last_contacts()
        now = self._core.runtime.monotonic()
        for server_id, entry in list(self._catching_up.items()):
            contact = max(last_contacts.get(server_id, now), entry.round_started_at)
            if entry.message.deadline.is_over() and entry.is_restoring:
                self._fail_catch_up(server_id, "did not restore its snapshot in time", "none")
            elif entry.message.deadline.is_over():
                self._fail_catch_up(server_id, "did not catch up in time")
            elif self._core.seconds_since_contact(contact) > timeout:
                self._fail_catch_up(server_id, "does not answer")
            elif entry.round_ended_at is not None and now >= entry.check_at:
                self._promote_if_restored(server_id, entry, entry.round_ended_at)
        if self._promotions:
            self.advance()

    def deadline(self) -> float:
        """Return when `expire` is next due, for a queued or held change or for a catch-up."""
        if not self._queue and not self._catching_up and not self._held.probes:
            return math.inf
        waiting = [*self._queue, *(entry.message for entry in self._catching_up.values())]
        deadlines = [*(each.deadline for each in waiting), *self._held.deadlines()]
        timeouts = [each.at for each in deadlines if each.at is not None]
        checks = [entry.check_at for entry in self._catching_up.values()]
        return min(timeouts + checks, default=math.inf)

    def reject_queued(self, error: RaftError) -> None:
        """Fail all queued changes with `error`. Catch-ups in progress continue."""
        while self._queue:
            self._queue.popleft().fail(error)

    def abandon(self, refusal: RaftError, loss: RaftError) -> None:
        """Fail all pending membership changes, because leadership has ended.

        Changes that have not started fail with `refusal`. Catch-ups and promotions fail with
        `loss`. A server that was catching up remains a non-voter.
        """
        self.reject_queued(refusal)
        self._held.fail_all(refusal)
        while self._promotions:
            self._promotions.popleft().fail(loss)
        for entry in self._catching_up.values():
            entry.message.fail(loss)
        self._catching_up.clear()

    # ---- appending a change ----

    def _begin(self, message: ChangeConfiguration) -> None:
        if self._next_configuration(message) is None:
            return
        self._held.supersede(message)
        if message.kind in _VOTE_REMOVING_KINDS:
            self._readmissions.demoted.discard(message.server_id)
        if self._held.must_hold(message):
            self._held.hold(message)
        else:
            self._make_change(message)

    def _make_change(self, message: ChangeConfiguration) -> None:
        if message.catch_up and not self._core.membership.latest.has_vote(message.server_id):
            self._begin_catch_up(message, ChangeKind.ADD_NONVOTER)
        else:
            self._append_configuration(message)

    def _readmit(self, message: ChangeConfiguration) -> None:
        """Make the vote of a wiped voter count: demote it, let it catch up, and promote it.

        That is as safe as removing the server and adding it again. Its vote does not count now, so
        the cluster tolerates no fewer failures if the steps are interrupted.
        """
        if not message.catch_up:  # the caller's timeout was not meant to cover a catch-up
            message = replace(message, deadline=Deadline(self._core.runtime, None), catch_up=True)
        self._readmissions.demoted.add(message.server_id)
        self._begin_catch_up(message, ChangeKind.DEMOTE_VOTER)

    def _next_configuration(self, message: ChangeConfiguration) -> Configuration | None:
        """Return the result of a change. If it is invalid, fail its future and return None."""
        members, target = self._core.membership, (message.server_id, message.address)
        try:
            changed = next_configuration(
                members.latest, members.latest_index, message.kind, *target, message.prev_index
            )
            if message.catch_up and message.kind is ChangeKind.DEMOTE_VOTER:
                # A readmitted server catches up at the address in the request.
                moved = next_configuration(changed, NO_INDEX, ChangeKind.ADD_NONVOTER, *target)
                staged = Server(*target, ServerSuffrage.STAGING)
                return Configuration([staged if i.id == staged.id else i for i in moved.servers])
            return changed
        except InvalidConfigurationError as error:
            message.fail(InvalidConfigurationError(f"{error}{self._advise_on_address(message)}"))
        except RaftError as error:
            message.fail(error)
        return None

    def _advise_on_address(self, message: ChangeConfiguration) -> str:
        """Return how to free the requested address, if a silent member has it."""
        spared = {self._core.local_id, message.server_id, *self._peers.reachable_headers()}
        for each in self._core.membership.latest.servers:
            if each.address == message.address and each.id not in spared:
                return (
                    f". {each.id} does not answer. If its host is gone, run"
                    f" `raft remove {each.id}`, and try again"
                )
        return ""

    def _append_configuration(self, message: ChangeConfiguration) -> bool:
        """Append and adopt the configuration that results from a change.

        If the change is invalid, fail its future and return False.
        """
        core = self._core
        members = core.membership
        if (configuration := self._next_configuration(message)) is None:
            return False
        data = encode_configuration(configuration)
        before, index = members.latest, core.raft_log.last_index() + 1
        if is_third := (len(before.voters()), len(configuration.voters())) == (2, 3):
            self._commitment.prepare_third_voter(index, before)
        # A configuration takes effect as soon as it is appended (thesis 4.1), and commits by its
        # own majority. So switch the quorum before the disk thread can report the entry as stored.
        self._commitment.set_configuration(configuration, index)
        pin = self._peers.voters.pin_incarnations(message.server_id, configuration)
        if configuration.has_vote(message.server_id):
            self._readmissions.demoted.discard(message.server_id)
        elif message.server_id in self._readmissions.demoted:
            pin = readmission_mark(message.server_id)
        self._dispatch(Apply(LogType.CONFIGURATION, data, pin, message.future))
        core.incarnations.last_change = index, pin
        members.append_as_leader(index, configuration)
        core.publish_log()
        if is_third:
            self._peers.voters.refresh_records(before)
        self._peers.set_configuration(configuration)
        for server_id in [i for i in self._catching_up if configuration.server(i) is None]:
            self._catching_up.pop(server_id).message.fail(
                CatchUpError(f"{server_id} was removed while it was catching up")
            )
        core.logger.info(
            "updating configuration command=%s server=%s servers=%s",
            message.kind.value,
            message.server_id,
            configuration,
        )
        return True

    # ---- catching up ----

    def _begin_catch_up(self, message: ChangeConfiguration, kind: ChangeKind) -> None:
        """Make a server a non-voter by a change of `kind`, to be promoted once it has caught up."""
        if message.server_id in self._catching_up:
            message.fail(CatchUpInProgressError(f"{message.server_id} is catching up already"))
            return
        entering = replace(message, kind=kind, future=IndexFuture())
        if not self._append_configuration(entering):
            message.fail(
                entering.future.error(0)
                or CatchUpError("the leader refused to add the server as a non-voter")
            )
            return
        self._begin_round(message, 1)

    def _begin_round(self, message: ChangeConfiguration, number: int) -> None:
        """Let a server catch up with the present end of the log, unless it had too many rounds."""
        if number > _MAX_CATCH_UP_ROUNDS:
            self._fail_catch_up(message.server_id, "is too slow to catch up")
            return
        now, goal = self._core.runtime.monotonic(), self._core.raft_log.last_index()
        self._catching_up[message.server_id] = _CatchUp(message, now, goal, number)
        self._commitment.watch(message.server_id, goal)
        self._peers.kick()

    def on_peer_reached_index(self, server_id: ServerID, index: int) -> None:
        """Finish a catch-up round, and prepare the promotion if the round was fast enough.

        A round that took at most one election timeout shows that the server can keep up.
        """
        entry = self._catching_up.get(server_id)
        if entry is None or index < entry.target_index:
            return
        now = self._core.runtime.monotonic()
        if now - entry.round_started_at <= self._core.config.election_timeout:
            entry.round_ended_at = now
            self._promote_if_restored(server_id, entry, now)
        else:
            self._begin_round(entry.message, entry.rounds + 1)

    def _promote_if_restored(self, server_id: ServerID, entry: _CatchUp, since: float) -> None:
        """Queue the promotion of a server that has had the log `since` then, once it has the state.

        An earlier report would not do, because it may date from before the server's snapshot. A Go
        server reports nothing, but acknowledges a snapshot only after its restore.
        """
        now = self._core.runtime.monotonic()
        # Responses to heartbeats wake nobody, so poll for them at growing intervals.
        interval = min(max(_MIN_POLL_INTERVAL, now - since), self._core.config.commit_timeout)
        entry.check_at = now + interval
        if (report := self._peers.reachable_reports(since=since).get(server_id)) is None:
            self._peers.heartbeat_peer(server_id)
        elif objection := self._hooks.reason_not_to_promote(report):
            self._fail_catch_up(server_id, *objection)
        elif self._hooks.is_restoring(report):
            entry.is_restoring = True
        elif entry.is_restoring:  # the restore may have left its log behind
            self._begin_round(entry.message, entry.rounds + 1)
        else:
            del self._catching_up[server_id]
            # The request's `prev_index` and deadline applied to adding the server as a non-voter.
            # They do not apply to its promotion.
            never = Deadline(self._core.runtime, None)
            promotion = replace(entry.message, prev_index=NO_INDEX, deadline=never, catch_up=False)
            self._promotions.append(promotion)

    def _fail_catch_up(self, server_id: ServerID, reason: str, error: str = "") -> None:
        entry = self._catching_up.pop(server_id)
        last_error = error or self._peers.last_error(server_id) or "none"
        entry.message.fail(
            CatchUpError(
                f"{server_id} {reason} (last error: {last_error}), so it was not promoted and"
                " stays as a non-voter. Fix the cause and add the server again, or remove it"
            )
        )
