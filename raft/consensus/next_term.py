"""Lets a sole voter start a new term without an interruption, after its wall clock has jumped."""

from functools import partial

from raft.consensus.inbox_messages import LeaderCallback
from raft.consensus.leader import Leader
from raft.consensus.request_vote import reason_not_to_lead
from raft.consensus.state import HardState


def vote_for_next_term(leader: Leader) -> None:
    """Store a sole voter's vote for itself in the background, and keep serving meanwhile."""
    core = leader.core
    vote = HardState(leader.term + 1, core.local_id, core.header.address)
    on_elected = LeaderCallback(leader.term, partial(_continue_in_next_term, leader, vote))
    core.write_then_post("vote record", partial(vote.save, core.stable), on_elected)


def _continue_in_next_term(leader: Leader, vote: HardState) -> None:
    """Let a new `Leader` take over, now that this sole voter's vote for itself is durable.

    The node never leaves the leader state, so no command is rejected. The new leader's no-op
    commits the entries in flight (§5.4.2). If that one vote is no longer a majority, or the
    node is in the middle of something else, it steps down and holds an ordinary election.
    """
    core = leader.core
    is_alone = core.membership.eligible_leaders() == (core.local_id,)
    if is_alone and not leader.hooks.rejection() and not reason_not_to_lead(core):
        core.publish_hard_state(vote)
        core.state.record_event(f"{core.local_id} starts a new term: its wall clock jumped")
        leader.is_superseded = True
    else:
        leader.step_down("its wall clock jumped")
