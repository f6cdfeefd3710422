"""When a server that stands by takes part in elections.

It applies nothing, so it normally leaves the election to the others: it would only have to hand
over. But every deployment has such servers, and their logs may keep the others from winning.
"""

from raft.engine.services import Services

_STANDBY_WAIT_TIMEOUTS = 3  # election timeouts without a leader before a standby node campaigns


def may_campaign(core: Services, leaderless_seconds: float) -> bool:
    """Return True if this server stands by, but must campaign (see `CaretakerHandover`).

    It does so at the first refusal of a shorter log. It also campaigns if nobody is elected,
    because another server may need its snapshot.
    """
    if not core.fsm.standby() or core.is_alone():
        return False
    return (
        leaderless_seconds > _STANDBY_WAIT_TIMEOUTS * core.config.election_timeout
        or core.elections.transfer_candidacy
        or core.elections.has_recent_refusal(leaderless_seconds)
    )


def reason_to_campaign(core: Services) -> str:
    """Return a reason if this server stands by, and its log obstructs a candidate, or else ""."""
    if not core.fsm.standby():
        return ""
    vote_age = core.runtime.monotonic() - core.elections.vote_stored_at
    if core.state.leader[1] or vote_age < core.config.election_timeout:
        return ""  # the candidate that got the vote may have won
    is_blocking = core.elections.has_recent_refusal(core.state.leaderless_seconds())
    return "a candidate lacks entries of this standby node" if is_blocking else ""
