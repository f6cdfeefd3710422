"""A server without a leader asks everybody whom its log or `members` name how the cluster is.

Its own log may be months old, and all servers in there gone. So the one that knows the latest
members is believed. `raft recover` asks so, and `open_node` for `explain`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from raft.compat.texts import names_a_leader
from raft.errors import ClusterMismatchError, RaftError
from raft.interfaces import Transport, WithPreVote
from raft.messages import KnownVoters, RequestPreVoteRequest, RPCHeader
from raft.types import NO_INDEX, NO_TERM, ServerAddress, ServerID

_ANSWER = 2.0  # seconds that each server has


@dataclass(slots=True)
class Heard:
    """What the servers that answer say."""

    voters: dict[ServerID, KnownVoters] = field(default_factory=dict)  # by those that could lead
    led: list[ServerID] = field(default_factory=list)  # who knows a leader
    foreign: list[tuple[ServerID, ServerAddress]] = field(default_factory=list)  # other clusters

    def later_than(self, index: int) -> tuple[ServerID, tuple[ServerID, ...]] | None:
        """Return who knows the latest voters, and those, if they are of a later entry than this."""
        who = max(self.voters, key=lambda each: self.voters[each].since, default=None)
        if who is None or self.voters[who].since <= index:
            return None
        return who, self.voters[who].ids


def ask_everybody(
    transport: Transport, own: RPCHeader, named: Iterable[tuple[ServerID, ServerAddress]]
) -> Heard:
    """Ask one server after the other, at each of its addresses until it answers.

    The question is whether it would vote for a log without entries, which changes nothing.
    """
    heard, asked = Heard(), {own.id}
    if not isinstance(transport, WithPreVote):
        return heard
    request = RequestPreVoteRequest(own, NO_TERM, NO_INDEX, NO_TERM)
    for server_id, address in dict.fromkeys(named):
        if server_id in asked:
            continue
        try:
            answer = transport.request_pre_vote(server_id, address, request, _ANSWER)
        except ClusterMismatchError:
            heard.foreign.append((server_id, address))
        except (RaftError, OSError):
            pass
        else:
            if answer.voters:
                heard.voters[server_id] = answer.voters
                asked.add(server_id)
            if names_a_leader(answer.reason):
                heard.led.append(server_id)
    return heard


def describe_later(
    own: ServerID, address: ServerAddress, who: ServerID, voters: tuple[ServerID, ...]
) -> str:
    """Return what to do about a server that has missed changes of the members."""
    known = (
        f"The cluster has gone on: {who} knows later members, with the voters {', '.join(voters)}"
    )
    if own in voters:
        return f"{known}. Run `raft doctor` on the host of {who}."
    return (
        f"{known}. So {own} was removed, or has no vote. If it is to come back, say `raft add {own}"
        f" {address}` on the host of {who} while its service runs."
    )
