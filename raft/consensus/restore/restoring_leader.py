"""Postpones a follower's election while its leader loads a user's snapshot.

`FSM.restore` may hold the GIL, which stops the heartbeats. An election would cancel the restore, at
every attempt. So the leader announces it beforehand (`user_restore.py`).
"""

from functools import partial

from raft.consensus.core import Core
from raft.consensus.probe import probe
from raft.engine.fsm.restores import MAX_STALL_TIMEOUTS
from raft.errors import NoThreadError, RaftError
from raft.interfaces import WithHangups, WithPreVote
from raft.messages import AppendEntriesRequest
from raft.types import Server


def record_announcement(core: Core, heartbeat: AppendEntriesRequest) -> None:
    """Note whether a heartbeat announces a user restore."""
    term = heartbeat.term if heartbeat.is_restoring else None
    core.restoring_terms = core.restoring_terms[-1], term


class RestoringLeader:
    """Tells a leader that is stalled by a restore from one that has gone or stepped down."""

    def __init__(self, core: Core) -> None:
        self._core = core
        # Set by the probe's thread: the contact that began a silence, and when to stop waiting.
        self._give_up: tuple[float | None, float] = None, 0.0

    def should_wait(self, contact: float) -> bool:
        """Return True to go on waiting for a leader last heard at `contact`. Starts a probe."""
        core, now = self._core, self._core.runtime.monotonic()
        address, leader_id = core.state.leader
        if not leader_id or core.state.term not in core.restoring_terms:
            return False
        probed_contact, give_up_at = self._give_up
        if probed_contact == contact:
            return now < give_up_at
        if now > contact + MAX_STALL_TIMEOUTS * core.config.election_timeout:
            return False
        leader = core.hooks.locate_leader(leader_id, address)
        try:
            core.threads.spawn(f"vote-{leader_id}", partial(self._probe, leader, contact))
        except NoThreadError:
            return False
        core.logger.warning(
            "waiting for a leader that is loading a backup leader=%s silent_seconds=%.0f",
            leader_id,
            now - contact,
        )
        return True

    def _probe(self, leader: Server, contact: float) -> None:
        """End the wait, unless the leader accepts a connection and then answers nothing."""
        core, transport = self._core, self._core.transport
        timeout, grace = core.config.heartbeat_timeout, 0.0
        try:
            if isinstance(transport, WithHangups):  # a pooled connection would hide a lost host
                transport.check_peer(leader.id, leader.address, timeout)
            if isinstance(transport, WithPreVote):
                probe(transport, core.header, leader, timeout)
            grace = timeout / 2  # if the stall has just ended, a heartbeat is on its way
        except TimeoutError:
            return
        except RaftError, OSError:
            pass
        self._give_up = contact, core.runtime.monotonic() + grace
