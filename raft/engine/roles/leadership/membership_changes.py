"""The leader's handling of membership changes.

Changes are made one at a time (thesis 4.1), and a new server can catch up as a non-voter before it
gets a vote (thesis 4.2.1).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace

from raft.codec import encode_configuration
from raft.engine.core import Core
from raft.engine.inbox_messages import Apply, ChangeConfiguration
from raft.engine.membership.configurations import next_configuration
from raft.engine.replication.commitment import Commitment
from raft.engine.roles.leadership.peers import Peers
from raft.errors import (
    CatchUpError,
    CatchUpInProgressError,
    EnqueueTimeoutError,
    NotAppliedError,
    RaftError,
    ShutdownOutcomeUnknownError,
)
from raft.futures import IndexFuture
from raft.runtime import Deadline
from raft.types import NO_INDEX, ChangeKind, LogType, ServerID

# Catch-up fails after this many rounds that each took longer than an election timeout.
_MOST_ROUNDS = 10
_SILENCE = 10.0  # Catch-up fails if the server does not respond for this many election timeouts.
_TAKING_VOTES = (ChangeKind.REMOVE_SERVER, ChangeKind.DEMOTE_VOTER)


@dataclass(slots=True)
class _CatchUp:
    """The progress of a non-voter that is catching up to be promoted (thesis 4.2.1)."""

    message: ChangeConfiguration
    began: float  # start time of the current round
    goal: int  # the leader's last log index at the start of the current round
    rounds: int = 1


class Changes:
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
    ) -> None:
        self._core = core
        self._commitment = commitment
        self._peers = peers
        self._dispatch = dispatch
        self._may_change = may_change
        self._queue: deque[ChangeConfiguration] = deque()
        self._catching_up: dict[ServerID, _CatchUp] = {}
        # Promotions of servers that have caught up. They take precedence over queued changes.
        self._promotions: deque[ChangeConfiguration] = deque()
        # The change that is waiting for a majority of the remaining voters to respond, and the
        # deadline of that wait.
        self._doubted: tuple[ChangeConfiguration, Deadline] | None = None

    def add(self, message: ChangeConfiguration) -> None:
        """Queue a membership change, and start it at once if the configuration is stable."""
        self._queue.append(message)
        self.advance(fresh=message)

    def advance(self, fresh: ChangeConfiguration | None = None) -> None:
        """Start queued changes for as long as the previous change is committed.

        `fresh` is a change that was just submitted. It is started even if its deadline has passed,
        because a timeout of 0 only means "do not wait".
        """
        while (self._promotions or self._queue) and self._may_change():
            if not self._promotions and not self._may_go_on():
                return
            message = self._next()
            if message is not fresh and message.deadline.is_over():
                message.fail(EnqueueTimeoutError("timed out waiting for a stable configuration"))
                continue
            try:
                self._begin(message)
            except Exception as error:
                # The node is about to halt, possibly while handling a different message. This
                # change is no longer queued, so nothing else would fail its future.
                message.fail(
                    ShutdownOutcomeUnknownError(f"the node failed during this change: {error!r}")
                )
                raise

    def _may_go_on(self) -> bool:
        """Reject queued changes that would lose the quorum. Return True if a change can start.

        Such a change first waits up to one election timeout for heartbeat responses, because a new
        leader has not heard from every peer yet.
        """
        while self._queue and (refusal := self._lacking_majority(message := self._queue[0])):
            if self._doubted is None or self._doubted[0] is not message:
                patience = Deadline(self._core.runtime, self._core.config.election_timeout)
                self._doubted = message, patience
                self._peers.beat_now()
            if not self._doubted[1].is_over() and not message.deadline.is_over():
                return False
            self._queue.popleft().fail(NotAppliedError(refusal))
        self._doubted = None
        return bool(self._queue)

    def _lacking_majority(self, message: ChangeConfiguration) -> str:
        """Return an error message if a removal or demotion would leave no reachable majority.

        Return "" if the change is safe. Without a majority, the change could never be undone. An
        unreachable voter can always be removed, because that does not make a quorum harder to
        reach.
        """
        core, leaver = self._core, message.server_id
        voters = {server.id for server in core.membership.latest.voters()}
        if message.kind not in _TAKING_VOTES or leaver not in voters:
            return ""
        left = voters - {leaver}
        heard = {i for i, said in self._peers.said_now().items() if said.id or said.address}
        silent = left - (heard - self._peers.voters.strangers) - {core.local_id}
        if not silent or 2 * len(silent) < len(left):
            return ""
        return (
            f"without {leaver} no command would work, because {', '.join(sorted(silent))} of"
            f" {', '.join(sorted(left))} cannot count toward a quorum. Fix or remove those first"
        )

    def _next(self) -> ChangeConfiguration:
        """Pop the next change, promotions first. A promotion uses the server's current address."""
        if not self._promotions:
            return self._queue.popleft()
        message = self._promotions.popleft()
        server = self._core.membership.latest.server(message.server_id)
        return message if server is None else replace(message, address=server.address)

    def expire(self) -> None:
        """Fail the queued changes and catch-ups that have timed out."""
        if self._doubted is not None:
            self.advance()
        for message in [m for m in self._queue if m.deadline.is_over()]:
            self._queue.remove(message)
            message.fail(EnqueueTimeoutError("timed out waiting for a stable configuration"))
        patience = self._core.config.election_timeout * _SILENCE
        heard = self._peers.last_contacts()
        now = self._core.runtime.monotonic()
        for server_id, entry in list(self._catching_up.items()):
            if entry.message.deadline.is_over():
                self._give_up(server_id, "did not catch up in time")
            elif self._core.silence(max(heard.get(server_id, now), entry.began)) > patience:
                self._give_up(server_id, "does not answer")

    def moments(self) -> list[float]:
        """Return the deadlines of the queued changes and of the catch-ups in progress."""
        if not self._queue and not self._catching_up:
            return []
        waiting = [*self._queue, *(entry.message for entry in self._catching_up.values())]
        return [m.deadline.at for m in waiting if m.deadline.at is not None]

    def refuse_all(self, error: RaftError) -> None:
        """Fail all queued changes with `error`. Catch-ups in progress continue."""
        while self._queue:
            self._queue.popleft().fail(error)

    def abandon(self, refusal: RaftError, loss: RaftError) -> None:
        """Fail all changes when leadership ends: queued ones with `refusal`, the rest with `loss`.

        A server that was catching up remains a non-voter.
        """
        self.refuse_all(refusal)
        while self._promotions:
            self._promotions.popleft().fail(loss)
        for entry in self._catching_up.values():
            entry.message.fail(loss)
        self._catching_up.clear()

    # ---- appending a change ----

    def _begin(self, message: ChangeConfiguration) -> None:
        if message.catch_up and not self._core.membership.latest.has_vote(message.server_id):
            self._begin_catch_up(message)
        else:
            self._make(message)

    def _make(self, message: ChangeConfiguration) -> bool:
        """Append and adopt the configuration that results from a change.

        If the change is invalid, fail its future and return False.
        """
        core = self._core
        members = core.membership
        try:
            configuration = next_configuration(
                members.latest,
                members.latest_index,
                message.kind,
                message.server_id,
                message.address,
                message.prev_index,
            )
        except RaftError as error:
            message.fail(error)
            return False
        data = encode_configuration(configuration)
        before = members.latest
        if is_third := (len(before.voters()), len(configuration.voters())) == (2, 3):
            self._commitment.add_third(core.raft_log.last_index() + 1, before)
        # A configuration takes effect as soon as it is appended (thesis 4.1), and commits by its
        # own majority. So switch the quorum before the disk thread can report the entry as stored.
        self._commitment.set_configuration(configuration)
        pin = self._peers.voters.pin(message.server_id, configuration)
        index = self._dispatch(Apply(LogType.CONFIGURATION, data, pin, message.future))
        members.append_own(index, configuration)
        core.publish_log()
        if is_third:
            self._peers.voters.renew(before)
        elif message.kind is ChangeKind.DEMOTE_VOTER:
            self._peers.voters.forget(message.server_id)
        self._peers.follow(configuration)
        for server_id in [i for i in self._catching_up if configuration.server(i) is None]:
            self._catching_up.pop(server_id).message.fail(
                CatchUpError(f"{server_id} was removed while it caught up")
            )
        core.logger.info(
            "updating configuration command=%s server=%s servers=%s",
            message.kind.value,
            message.server_id,
            configuration,
        )
        return True

    # ---- catching up ----

    def _begin_catch_up(self, message: ChangeConfiguration) -> None:
        """Add a server as a non-voter, to be promoted once it has caught up with the log."""
        if message.server_id in self._catching_up:
            message.fail(CatchUpInProgressError(f"{message.server_id} is catching up already"))
            return
        entering = replace(message, kind=ChangeKind.ADD_NONVOTER, future=IndexFuture())
        if not self._make(entering):
            message.fail(entering.future.error(0) or CatchUpError("refused"))
            return
        now = self._core.runtime.monotonic()
        goal = self._core.raft_log.last_index()
        self._catching_up[message.server_id] = _CatchUp(message, now, goal)
        self._watch(message.server_id, goal)

    def _watch(self, server_id: ServerID, goal: int) -> None:
        self._commitment.watch(server_id, goal)
        self._peers.kick()

    def reached(self, server_id: ServerID, index: int) -> None:
        """Finish a catch-up round, and promote the server if the round was fast enough.

        A round that took at most one election timeout shows that the server can keep up.
        """
        entry = self._catching_up.get(server_id)
        if entry is None or index < entry.goal:
            return
        now = self._core.runtime.monotonic()
        said = self._peers.said_now().get(server_id)
        if said and (lacking := self._core.program.missing_at(said)):
            self._give_up(server_id, f"applies nothing, because its program lacks {lacking}")
        elif now - entry.began <= self._core.config.election_timeout:
            del self._catching_up[server_id]
            # `prev_index` and the deadline applied only to adding the server as a non-voter.
            promotion = replace(
                entry.message,
                prev_index=NO_INDEX,
                deadline=Deadline(self._core.runtime, None),
                catch_up=False,
            )
            self._promotions.append(promotion)
            self.advance()
        elif entry.rounds == _MOST_ROUNDS:
            self._give_up(server_id, "is too slow to catch up")
        else:
            entry.rounds += 1
            entry.began = now
            entry.goal = self._core.raft_log.last_index()
            self._watch(server_id, entry.goal)

    def _give_up(self, server_id: ServerID, reason: str) -> None:
        entry = self._catching_up.pop(server_id)
        last_error = self._peers.last_error(server_id) or "none"
        entry.message.fail(
            CatchUpError(
                f"{server_id} {reason} (last error: {last_error}): it got no vote, and stays as a"
                " non-voter. Fix the cause and add it again, or remove it"
            )
        )
