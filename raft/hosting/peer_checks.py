"""Asks the other members before a stopped server begins a new cluster, to prevent a split brain."""

from __future__ import annotations

import itertools
import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raft.engine.lifecycle.interception import NodeArguments
from raft.errors import RaftError
from raft.interfaces import (
    WithClose,
    WithIdentity,
)
from raft.messages import RPCHeader
from raft.service.peer_probe import ProbeResults, describe_missed_changes, probe_peers
from raft.transport import TCPTransport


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
    """Raise `RaftError` if recovery could create a second cluster (split brain).

    That is the case if this server's configuration is stale, the cluster has a leader or would
    regain its quorum with this server, or a member already belongs to another cluster.
    """
    heard, own = _probe_peers(stopped, report), stopped.config.local_id
    last_resort = (
        "If no leader is elected even then, as when a responding server has lost its data, start"
        " another voter, or stop the other servers and run this again"
    )
    if later := heard.voters_newer_than(report["members_since"]):
        details = describe_missed_changes(own, stopped.address, *later)
        raise RaftError(f"{own} is out of date, so it was not recovered. {details} {last_resort}")
    voters = [each["id"] for each in report["members"] if each["suffrage"] == "voter"]
    living = [name for name in voters if name in heard.voters]
    start = f"Start its service: `raft doctor` says what else is wrong. {last_resort}"
    if living and len({own, *living} & set(voters)) > len(voters) // 2:
        raise RaftError(
            f"recovery is not needed: {own} forms a majority of the voters"
            f" ({', '.join(voters)}) with the servers that are responding"
            f" ({', '.join(living)}). {start}"
        )
    if heard.with_leader:
        raise RaftError(
            f"recovery of {own} is not needed: {heard.with_leader[0]} reports that the cluster"
            f" has a leader. {start}"
        )
    for name, address in heard.foreign:
        # Only trust addresses in MEMBERS: an unrelated server may have reused an old address.
        if stopped.members.get(name) == address:
            raise RaftError(
                f"{name} at {address} belongs to another cluster. If {name} was recovered,"
                f" {_describe_joining(stopped, name)}. Otherwise, stop {name} or correct MEMBERS,"
                " and run this command again"
            )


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
