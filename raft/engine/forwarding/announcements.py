"""Tells the followers of a commit without delay, if their callers or watches wait for it."""

from collections.abc import Sequence

from raft.consensus.inbox_messages import Apply
from raft.consensus.leader import Leader
from raft.encoding.shared_format import shared_version_of
from raft.engine.services import Services
from raft.messages import ReadIndexRequest
from raft.types import ServerID
from raft.watching.poller import CONFIRM_INTERVAL


class CommitAnnouncer:
    """Knows which peers wait for commits during one term. Main thread only."""

    def __init__(self, core: Services, leader: Leader) -> None:
        self._core, self._leader = core, leader
        self._has_unannounced_commit = False  # see `_announce_shared_commit`
        self.watching_until: dict[ServerID, float] = {}  # of the peers that have watches

    def on_read(self, request: ReadIndexRequest) -> None:
        """Renew or end the subscription of a peer with watches."""
        sender = request.header.id
        if request.has_watches:
            self.watching_until[sender] = self._core.runtime.monotonic() + 2 * CONFIRM_INTERVAL
        else:
            self.watching_until.pop(sender, None)

    def announce(
        self, committed: Sequence[tuple[int, Apply]], members: list[ServerID], *, is_carried: bool
    ) -> None:
        """Send the commit index to the `members` whose callers wait, and to those that may wait.

        `is_carried` is True if new entries have just carried it to the voters.
        """
        for member in members:
            if not (is_carried and self._core.membership.latest.has_vote(member)):
                self._leader.peers.kick(member)
        self._announce_shared_commit(committed, members)
        if self.watching_until:
            self._announce_to_watchers()

    def _announce_to_watchers(self) -> None:
        """Like `_announce_shared_commit`, for any entry, but only to peers with watches."""
        now = self._core.runtime.monotonic()
        self.watching_until = {i: end for i, end in self.watching_until.items() if end > now}
        for peer in () if self._leader.inflight.entries else self.watching_until:
            self._leader.peers.announce_commit(peer, self._core.state.commit_index)

    def _announce_shared_commit(
        self, committed: Sequence[tuple[int, Apply]], told: list[ServerID]
    ) -> None:
        """Tell the voters of a commit of `raft.shared`, because their callers may be waiting.

        While further entries are in flight, the message waits for their commit, or newer entries
        carry the commit index. So a busy cluster sends no extra messages. A non-voter whose callers
        wait says so, as if it had watches.
        """
        if self._core.features.shared_fsm is None:
            return
        self._has_unannounced_commit |= any(shared_version_of(each.data) for _, each in committed)
        if self._has_unannounced_commit and not self._leader.inflight.entries:
            self._has_unannounced_commit = False
            self._leader.peers.send_entries(skip=told)
