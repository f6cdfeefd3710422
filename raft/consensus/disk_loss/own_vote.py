"""Whether this server's vote counts, and whether it may get it back unattended. Lock-free."""

from raft.consensus.core import Core
from raft.consensus.disk_loss.lost_writes import describe_lost_writes
from raft.types import Configuration, RaftState, ServerID, ServerSuffrage


def is_staging(configuration: Configuration, server_id: ServerID) -> bool:
    """Return True if a member has the suffrage that a wiped voter has during its readmission."""
    server = configuration.server(server_id)
    return server is not None and server.suffrage is ServerSuffrage.STAGING


def intended_voters(configuration: Configuration) -> list[ServerID]:
    """Return the voters and the staging servers, which are voters for everything but the quorum."""
    return [i.id for i in configuration.servers if i.suffrage is not ServerSuffrage.NONVOTER]


def _awaits_promotion(core: Core, latest: Configuration) -> bool:
    """Return True if a leader has demoted this server in order to readmit it."""
    known, own = core.incarnations, core.local_id
    # A user may bootstrap a server as staging too, but leaders keep records only of voters.
    was_voter = known.proof.was_recorded or known.proof.record is not None
    is_staged = was_voter and is_staging(latest, own)
    return is_staged or known.pending_readmission() == own


def is_vote_ignored(core: Core) -> bool:
    """Return True if this server is meant to vote, but the leader does not count its disk."""
    proof, members, own = core.incarnations.proof, core.membership, core.local_id
    latest = members.latest  # read once, because the promotion may arrive meanwhile
    if not latest.has_vote(own):
        return _awaits_promotion(core, latest)
    is_uncommitted = proof.was_refused and not members.committed.has_vote(own)
    is_ignored = proof.is_refused or is_uncommitted or core.epochs.is_rolled_back
    return is_ignored and core.state.role is not RaftState.LEADER


def wants_vote(core: Core) -> bool:
    """Return True if the leader knows another disk of this server, and this one can replace it.

    After a rollback or lost writes, other disks may be wrong too, so a person must decide.
    """
    return (
        # If this server has led to commit its own demotion, the others know its new disk already.
        (core.incarnations.proof.is_refused or _awaits_promotion(core, core.membership.latest))
        and not core.replication_lag.is_far_behind()
        and (core.fsm.restores.failure is None or core.hooks.is_standby())
        and not (core.epochs.is_rolled_back or any(describe_lost_writes(core)))
    )
