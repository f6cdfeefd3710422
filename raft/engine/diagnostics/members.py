"""The findings about addresses, membership and elections. See `explain.py` for the rules."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from raft.consensus.bootstrap import FIRST_INDEX
from raft.consensus.state import PublishedState
from raft.encoding.refusals import Cause
from raft.engine.diagnostics.peer_reports import PeerReports
from raft.engine.services import Services
from raft.messages import RPCHeader
from raft.status.findings import Finding, Kind
from raft.types import Peer, ServerAddress, ServerID, ServerSuffrage
from raft.util.network_errors import advise

# A candidate that is still running requests votes again within this many election timeouts.
_CAMPAIGN_WINDOW = 10
_REMOVED_ADVICE = (
    "If this server was removed, stop it. To let it rejoin, add it on the leader's host."
)


def own_address(core: Services) -> ServerAddress:
    """Return the address of this server as its operator has written it."""
    return core.seed_addresses.get(core.local_id, core.header.address)


def explain_address(core: Services) -> Iterator[Finding]:
    """Yield a finding if this host's name resolves to 127.0.1.1, which peers cannot reach."""
    own = core.seed_addresses.get(core.local_id, "")
    if core.header.address.startswith("127.0.1.1:") and not own.startswith("127."):
        yield Finding(
            Kind.MEMBERS,
            f"This host resolves {own} to {core.header.address}, which no other host reaches.",
            steps=[
                "Fix the 127.0.1.1 line in /etc/hosts, or give the transport an address:"
                f' TCPTransport("0.0.0.0:{own.rpartition(":")[2]}", advertise="{own}").'
            ],
        )


def explain_lone_seed(core: Services) -> Iterator[Finding]:
    """Yield a finding if the cluster has grown, but `open_node` still lists only this server."""
    members = core.state.published().configuration
    if len(core.seed_addresses) == 1 and members.has_other_voter(core.local_id):
        yield Finding(
            Kind.MEMBERS,
            f"MEMBERS lists only {core.local_id}, which would found a second cluster if it lost"
            " its disk.",
            steps=[
                f"Add the other servers to MEMBERS on the host of {core.local_id}, and restart its"
                " service."
            ],
            servers=[core.local_id],
        )


def address_problems(core: Services) -> Iterator[Finding]:
    """Yield findings about addresses and membership.

    This server's address or its MEMBERS may be outdated, or a server that is not a member may keep
    requesting votes.
    """
    now = core.state.published()
    own, given = now.configuration.server(core.local_id), core.seed_addresses.get(core.local_id)
    if own is not None and given and own.address not in (given, core.header.address):
        voter = "another voter" if now.configuration.has_other_voter(own.id) else own.id
        yield Finding(
            Kind.MEMBERS,
            f"The cluster has {own.id} at {own.address}, and MEMBERS at {given}.",
            steps=[
                f"Run `raft move {own.id} {given}` on the host of {voter}, or the others cannot"
                " reach it."
            ],
            servers=[own.id],
        )
    asker = _recent_outside_candidate(core)
    if asker and now.leader_id not in ("", asker.id) and now.configuration.server(asker.id) is None:
        yield Finding(
            Kind.STRAY_SERVER,
            f"A machine at {asker.address} asks for votes as {asker.id}, which is not a member any"
            " more.",
            steps=[
                "Add it again if it is to come back, with `--nonvoter` if it is not to vote."
                " Otherwise stop and disable the service there, but keep its data."
            ],
            servers=[],
        )


def _recent_outside_candidate(core: Services) -> RPCHeader | None:
    """Return the header of a recent vote request from a non-member's address, or None."""
    asker, at = core.elections.non_member_candidate
    is_recent = core.runtime.monotonic() - at < _CAMPAIGN_WINDOW * core.config.election_timeout
    return asker if asker.id and is_recent else None


def duplicate_ids(core: Services, peers: list[Peer]) -> Iterator[Finding]:
    """Yield a finding if a second machine requests votes with the id of a healthy member.

    The configuration may list a host name where the server advertises an IP address. The candidate
    is therefore compared with the address that the responding member advertises.
    """
    asker = _recent_outside_candidate(core)
    advertised = {each.id: each.address for each in core.peer_headers()}
    for peer in peers:
        if asker is None or peer.id != asker.id or peer.failures:
            continue
        if advertised.get(peer.id) not in (None, asker.address):
            yield Finding(
                Kind.STRAY_SERVER,
                f"A machine at {asker.address} claims to be {peer.id}, which responds at"
                f" {peer.address}.",
                steps=["Stop and disable the service there, but keep its data."],
                servers=[],
            )


def servers_never_added(core: Services, now: PublishedState) -> Iterator[Finding]:
    """Yield a finding for each server that `open_node` lists but the cluster never added."""
    for server_id, address in core.seed_addresses.items():
        if now.configuration_index == FIRST_INDEX and now.configuration.server(server_id) is None:
            yield Finding(
                Kind.MEMBERS,
                f"MEMBERS names {server_id}, which is not a member: run `raft add {server_id}"
                f" {address}`.",
                servers=[],
            )


def servers_never_removed(core: Services) -> Iterator[Finding]:
    """Yield a finding for each silent member that `open_node` does not list."""
    reports = PeerReports(core)
    for peer in reports.peers if core.seed_addresses else ():
        if peer.failures and peer.id not in core.seed_addresses and reports.is_silent(peer):
            is_nonvoter = peer.suffrage is ServerSuffrage.NONVOTER  # MEMBERS need not list those
            yield Finding(
                Kind.UNREACHABLE,
                f"{peer.id} has no vote." if is_nonvoter else f"MEMBERS does not list {peer.id}.",
                steps=[f"If that server will not return, run `raft remove {peer.id}`."],
                servers=[peer.id],
                cause=f"failure of {peer.id}",
            )


def advise_on_peer(
    core: Services, server_id: ServerID, error: str, *, is_silent: bool
) -> tuple[str, list[str]]:
    """Return the error of a connection to a member as a sentence, and the steps that may fix it."""
    server = core.state.published().configuration.server(server_id)
    given = core.seed_addresses.get(server_id)
    # MEMBERS was read at the start. An address that has worked since then is the newer fact.
    has_worked = server in core.status.reached
    if server is None or given in (None, server.address) or has_worked or not is_silent:
        return advise(error)
    step = f"If it has moved there, run `raft move {server_id} {given}`."
    return f"{error}. MEMBERS has it at {given}.", [step]


def election_problems(core: Services, now: PublishedState) -> Iterator[Finding]:
    """Yield findings that explain why no leader is known and this server has not been elected."""
    lost, own = core.elections.last_lost_round, core.local_id
    no_leader = partial(Finding, Kind.NO_LEADER, servers=[own])
    yield no_leader("No leader is known here, so no command works on this host.")
    yield from _incomplete_log(core)
    if not now.configuration.has_vote(own):
        voters = ", ".join(server.id for server in now.configuration.voters())
        yield no_leader(f"{own} has no vote and cannot lead.", [f"Ask the voters: {voters}."])
    elif unheard := ", ".join(core.elections.unprobed_servers):
        yield no_leader(
            f"{own} is the only voter, unless its data was rolled back. So it waits up to"
            f" {_CAMPAIGN_WINDOW * core.config.election_timeout:g} s after a start for {unheard}"
            " of MEMBERS.",
            steps=[
                "Wait, start those servers, or remove them from MEMBERS. After a recovery, start"
                " them only with empty folders."
            ],
        )
    elif finding := core.first_election.describe(now.last_log):
        yield finding
    elif lost is not None:
        quorum, refusals = lost.voters // 2 + 1, lost.refusals.values()
        wiped = sum(each.cause == Cause.VOTER_LOST_DISK for each in refusals)
        summary = f"{own} got {lost.votes} of {lost.voters} votes, and needs {quorum}."
        yield no_leader(summary, servers=[])
        for peer, (reason, cause, _) in lost.refusals.items():
            is_silent = peer in lost.unreachable
            error, steps = advise_on_peer(core, peer, reason, is_silent=is_silent)
            if cause == Cause.NOT_A_VOTER:
                steps = [_REMOVED_ADVICE]
            servers = [peer] if is_silent or cause == Cause.VOTER_LOST_DISK else []
            vote = no_leader(f"{peer} has not voted for {own}: {error}", steps, servers=servers)
            yield replace(vote, steps=[f"For {peer}: {step}" for step in steps], text=str(vote))
        if leader := next((each.leader for each in refusals if each.leader), ""):
            yield _describe_unheard_leader(core, now, leader)
        elif lost.voters - len(lost.unreachable) - wiped < quorum:
            if any(
                core.seed_addresses.get(s.id, s.address) != s.address
                and s not in core.status.reached
                for s in now.configuration.servers
            ):
                yield no_leader(
                    "`raft move` needs a leader.",
                    steps=[
                        "If a majority has moved, start it at the old addresses again, and move"
                        " one server after the other."
                    ],
                    servers=[],
                )
            yield Finding(
                Kind.NO_MAJORITY,
                "Too few voters are available to elect a leader.",
                steps=[
                    *(["Start those that are down."] if lost.unreachable else []),
                    "If a majority has permanently lost its disks or its addresses, stop this"
                    " service and run `raft recover`, which lists the options.",
                ],
                servers=[],
            )


def _incomplete_log(core: Services) -> Iterator[Finding]:
    """Yield a finding if this server lacks entries that only a leader can send it."""
    if core.commit_floor.is_catching_up() or not core.corruption.is_intact():
        yield Finding(
            Kind.NO_LEADER,
            f"{core.local_id} cannot lead, because it lacks entries that may be committed.",
            steps=[
                "Start all other voters.",
                "If they are permanently lost, or all run and elect nobody, stop this service and"
                " run `raft recover`, which lists the options.",
            ],
            servers=[core.local_id],
        )


def _describe_unheard_leader(core: Services, now: PublishedState, leader: ServerID) -> Finding:
    own, address = core.local_id, own_address(core)
    steps = [f"Run `raft doctor` on the host of {leader}."]
    if any(each.id == own and each.address != address for each in now.configuration.servers):
        steps += [f"If {own} has moved, run `raft move {own} {address}` on the host of {leader}."]
    return Finding(Kind.NO_LEADER, f"So there is a leader that does not reach {own}.", steps, [own])
