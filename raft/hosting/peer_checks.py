"""Asks the other members before a stopped server begins a new cluster, to prevent a split brain."""

import itertools
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raft.consensus.bootstrap import FIRST_INDEX, choose_cluster_id
from raft.engine.lifecycle.interception import NodeArguments
from raft.errors import CantBootstrapError, CantRecoverError
from raft.interfaces import (
    WithClose,
    WithIdentity,
)
from raft.messages import RPCHeader
from raft.runtime import THREADS
from raft.service.peer_probe import ProbeResults, describe_missed_changes, probe_peers
from raft.transport import TCPTransport
from raft.types import Configuration, Server, ServerAddress, ServerID


def _probe_peers(stopped: NodeArguments, report: Mapping[str, Any]) -> ProbeResults:
    """Probe the other servers for their view of the cluster.

    Use the addresses from both the stored configuration and MEMBERS, since either may be stale.
    """
    own = RPCHeader(stopped.config.local_id, stopped.address)
    named = [(each["id"], each["address"]) for each in report["members"]]
    transport = stopped.transport or TCPTransport("127.0.0.1:0")
    try:
        if isinstance(transport, WithIdentity):
            transport.identify(own.id, lambda: report["cluster_id"])
        return probe_peers(transport, own, [*stopped.members.items(), *named])
    finally:
        if isinstance(transport, WithClose):
            transport.close()


def check_quorum_lost(stopped: NodeArguments, report: Mapping[str, Any]) -> None:
    """Raise `CantRecoverError` if recovery could create a second cluster (split brain).

    That is the case if this server's configuration is stale, the cluster has a leader or would
    regain its quorum with this server, or a member belongs to another cluster or refuses to talk.
    """
    heard, own = _probe_peers(stopped, report), stopped.config.local_id
    last_resort = (
        "If no leader is elected even then, as when a responding server has lost its data, start"
        " another voter, or stop the other servers and run this again"
    )
    voters = [each["id"] for each in report["members"] if each["suffrage"] == "voter"]
    if later := heard.voters_newer_than(report["members_since"]):
        details = describe_missed_changes(own, stopped.address, *later, had_vote=own in voters)
        raise CantRecoverError(
            f"{own} is out of date, so it was not recovered. {details} {last_resort}"
        )
    living = [name for name in voters if name in heard.voters]
    start = f"Start its service: `raft doctor` says what else is wrong. {last_resort}"
    if living and len({own, *living} & set(voters)) > len(voters) // 2:
        raise CantRecoverError(
            f"recovery is not needed: {own} forms a majority of the voters"
            f" ({', '.join(voters)}) with the servers that are responding"
            f" ({', '.join(living)}). {start}"
        )
    if heard.with_leader:
        raise CantRecoverError(
            f"recovery of {own} is not needed: {heard.with_leader[0]} reports that the cluster"
            f" has a leader. {start}"
        )
    for name, address in heard.foreign:
        # Only trust addresses in MEMBERS: an unrelated server may have reused an old address.
        if stopped.members.get(name) == address:
            raise CantRecoverError(
                f"{name} at {address} belongs to another cluster. If {name} was recovered,"
                f" {_describe_joining(stopped, name)}. Otherwise, stop {name} or correct MEMBERS,"
                " and run this command again"
            )
    if refusal := _describe_refusal(stopped, heard):
        raise CantRecoverError(refusal)
    busy = [name for name, address in heard.busy if _is_current(stopped, name, address)]
    busy_voters = [name for name in voters if name in busy]
    if busy_voters and len({own, *living, *busy} & set(voters)) > len(voters) // 2:
        name = busy_voters[0]
        raise CantRecoverError(
            f"{name} accepts connections but does not answer, so it may be starting, and the"
            f" cluster may regain its majority. Wait for {name} or stop it, and try again."
            f" {_describe_way_out(stopped, name)}"
        )


def check_may_bootstrap(stopped: NodeArguments) -> tuple[str | None, set[ServerID]]:
    """Raise `CantBootstrapError` if an empty server's members already have a cluster.

    The servers of a new cluster may be bootstrapped and started one after another. So allow a
    cluster that has begun with exactly MEMBERS and has never seen this server. Return its id, if
    there is one, and the members that have answered.
    """
    members = Configuration([Server(*each) for each in stopped.members.items()])
    cluster_id = choose_cluster_id(THREADS, members, None)
    heard = _probe_peers(stopped, {"members": [], "cluster_id": cluster_id})
    with_data = [name for name, _ in heard.foreign] + heard.knowing_own_disk
    with_data += [name for name, voters in heard.voters.items() if voters.since > FIRST_INDEX]
    if with_data:
        raise CantBootstrapError(
            f"{stopped.storage} is empty, but {with_data[0]} already belongs to a cluster. If that"
            f" has lost its majority, stop {with_data[0]} and call recover_cluster there. Start"
            " this server without bootstrapping it, and call add_voter if it is not a member"
        )
    if refusal := _describe_refusal(stopped, heard):
        raise CantBootstrapError(refusal)
    return (cluster_id if heard.voters else None), heard.responding


def _describe_refusal(stopped: NodeArguments, heard: ProbeResults) -> str:
    """Describe a member that refuses the handshake, or return "" if there is none."""
    for (name, address), error in heard.refusals.items():
        if _is_current(stopped, name, address):
            return (
                f"{name} may be running, so its cluster may be alive: {error}. Use the cluster's"
                f" secret or certificates, or stop {name}, and try again."
                f" {_describe_way_out(stopped, name)}"
            )
    return ""


def _is_current(stopped: NodeArguments, name: ServerID, address: ServerAddress) -> bool:
    """Return False if MEMBERS overrides a stored address, which another program may have now."""
    listed = stopped.members
    return listed.get(name) == address or not (name in listed or address in listed.values())


def _describe_way_out(stopped: NodeArguments, name: ServerID) -> str:
    step = (
        f"give {name} an unused address in MEMBERS" if stopped.members else "call recover_cluster"
    )
    return f"If {name} is gone and another program has its address, {step}"


def _describe_joining(stopped: NodeArguments, recovered: str) -> str:
    """Return how to join a recovered server, and keep the writes that only this one has."""
    join = (
        f"start this service, and run `raft add {stopped.config.local_id} {stopped.address}` on the"
        f" host of {recovered}. Keep the old folder, which may have writes that {recovered} lacks"
    )
    if not isinstance(stopped.storage, Path):
        return f"rename {describe_storage(stopped)}, {join}"
    names = (f"{stopped.storage.absolute()}.old-{number}" for number in itertools.count(1))
    old = next(name for name in names if not os.path.lexists(name))
    return (
        f"rename {stopped.storage} to {old}, {join}: `raft inspect --log {shlex.quote(old)}` lists"
        " its entries"
    )


def describe_storage(stopped: NodeArguments) -> str:
    """Return the name of a server's data directory, for a message."""
    if isinstance(stopped.storage, Path):
        return str(stopped.storage)
    return f"the data folder of {stopped.config.local_id}"
