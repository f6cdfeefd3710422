"""Lets a server that has no leader ask its peers for the current cluster membership.

The server's own log may be months out of date and list only servers that no longer exist. It
therefore probes every server in its log or in `members`, and trusts the one with the newest
configuration. Used before a recovery, and by `open_node` for `explain`.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from raft.consensus.probe import probe
from raft.errors import ClusterMismatchError, ConnectionLostError, PeerUnreachableError, RaftError
from raft.interfaces import Transport, WithPreVote
from raft.messages import KnownVoters, RPCHeader
from raft.status.findings import Finding, Kind
from raft.transport.network import NetworkTransport
from raft.types import Server, ServerAddress, ServerID

_PROBE_TIMEOUT = 2.0  # seconds to wait for each server's response


@dataclass(slots=True)
class ProbeResults:
    """The responses collected by probing the other servers."""

    responding: set[ServerID] = field(default_factory=set)
    # The voters that each responding server knows. Only servers that could lead report them.
    voters: dict[ServerID, KnownVoters] = field(default_factory=dict)
    with_leader: list[ServerID] = field(default_factory=list)  # servers that know a leader
    # Servers that turned out to belong to a different cluster.
    foreign: list[tuple[ServerID, ServerAddress]] = field(default_factory=list)
    # The error of each address that accepted the connection, but then refused the request.
    refusals: dict[tuple[ServerID, ServerAddress], RaftError] = field(default_factory=dict)
    # The addresses that accepted the connection and stayed silent, as a starting server does.
    busy: list[tuple[ServerID, ServerAddress]] = field(default_factory=list)
    knowing_own_disk: list[ServerID] = field(default_factory=list)  # they have a record of ours

    def voters_newer_than(self, index: int) -> tuple[ServerID, tuple[ServerID, ...]] | None:
        """Return the server with the newest configuration, and that configuration's voters.

        Return None if no server reported a configuration newer than log index `index`.
        """
        who = max(self.voters, key=lambda each: self.voters[each].since, default=None)
        if who is None or self.voters[who].since <= index:
            return None
        return who, self.voters[who].ids


def probe_peers(
    transport: Transport, own: RPCHeader, named: Iterable[tuple[ServerID, ServerAddress]]
) -> ProbeResults:
    """Probe the servers one by one, at each address until the server reports its voters. Blocks."""
    heard, asked = ProbeResults(), {own.id}
    if not isinstance(transport, WithPreVote):
        return heard
    for server_id, address in dict.fromkeys(named):
        if server_id in asked:
            continue
        try:
            response = probe(transport, own, Server(server_id, address), _PROBE_TIMEOUT)
        except ClusterMismatchError:
            heard.foreign.append((server_id, address))
        except (RaftError, OSError) as error:
            if isinstance(error, RaftError) and _is_refusal(error):
                heard.refusals[server_id, address] = error
            elif isinstance(transport, NetworkTransport) and transport._is_listening(server_id):
                heard.busy.append((server_id, address))
        else:
            heard.responding.add(server_id)
            if any(record.server_id == own.id for record in response.records):
                heard.knowing_own_disk.append(server_id)
            if response.voters:
                heard.voters[server_id] = response.voters
                asked.add(server_id)
            if response.leader:
                heard.with_leader.append(server_id)
    return heard


def _is_refusal(error: RaftError) -> bool:
    """Return False if the error only shows that nothing answers at the address."""
    if isinstance(error, PeerUnreachableError):
        # A server with a secret or TLS closes the connection of a caller that has neither.
        return isinstance(error.__cause__, ConnectionLostError)
    return not isinstance(error, TimeoutError)


def describe_missed_changes(
    own: ServerID,
    address: ServerAddress,
    who: ServerID,
    voters: tuple[ServerID, ...],
    *,
    had_vote: bool = True,
) -> Finding:
    """Return advice for the operator of a server that has missed membership changes."""
    known = (
        f"The cluster has gone on: {who} knows later members, with the voters {', '.join(voters)}"
    )
    if own in voters:
        return Finding(
            Kind.NO_LEADER,
            f"{known}.",
            steps=[f"Run `raft doctor` on the host of {who}."],
            servers=[own],
        )
    option = "" if had_vote else " --nonvoter"
    return Finding(
        Kind.NOT_A_MEMBER,
        f"{known}. So {own} was removed, or has no vote.",
        steps=[
            f"If it is to come back, run `raft add {own} {address}{option}` on the host of {who}"
            " while its service runs."
        ],
        servers=[own],
    )
