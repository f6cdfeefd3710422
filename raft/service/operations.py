"""Safety checks and messages for operators, shared by the command line and the web page."""

import os
import re
import shlex
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from raft.client import RaftClient
from raft.errors import (
    EnqueueTimeoutError,
    InvalidConfigurationError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
)
from raft.ipc.discovery import ENDPOINT_ADVICE
from raft.ipc.obstacles import Obstacle, classify
from raft.runtime import THREADS
from raft.status.apply_marker import read_unfinished
from raft.status.findings import Finding, Kind
from raft.types import Configuration, Peer, one_line
from raft.util.variables import read_variable

_POLL_INTERVAL = 0.2  # seconds
_MAX_SUMMARY_NAMESPACES = 8  # maximum number of namespaces named in the one-line size summary


def advise_on_socket(error: Exception) -> str:
    """Return the message of a connection error, followed by advice on how to fix it."""
    return str(diagnose_socket(error)).removesuffix(".")


def diagnose_socket(error: Exception) -> Finding:
    """Return the finding about a node that this process cannot use."""
    text, obstacle, for_embedded_nodes = str(error), classify(error), ""
    if isinstance(error, EnqueueTimeoutError):
        obstacle = Obstacle(error._obstacle)
        if error._without_advice:  # the client's own advice fits only a node that is not running
            text, for_embedded_nodes = error._without_advice, f". {ENDPOINT_ADVICE}"
    if obstacle >= Obstacle.FAILED_HANDSHAKE and not for_embedded_nodes:
        return Finding(Kind.NO_CLIENTS, f"{text}.")
    if obstacle is Obstacle.NO_PERMISSION:
        return Finding(
            Kind.NO_CLIENTS, f"{text}.", steps=["Run this command as the user that runs the node."]
        )
    if obstacle is Obstacle.NOT_RUNNING:
        folder = _find_folder()
        if folder and (unfinished := read_unfinished(Path(folder))):
            cause = unfinished.describe(Path(folder))
            return Finding(Kind.STOPPED, f"{text}. {cause.summary}", cause.steps)
        check = f", and check its data directory with `raft inspect {shlex.quote(folder)}`"
        return Finding(
            Kind.STOPPED,
            f"{text}.",
            steps=[
                "Start the node's service, or run `raft serve` with that service's variables, or"
                " pass the node's address with --socket.",
                "If the node exits right after it starts, read its"
                f" log{check if folder else ''}{for_embedded_nodes}.",
            ],
        )
    return Finding(
        Kind.NO_CLIENTS,
        f"{text}. The node may be overloaded or stuck: check its log.",
        steps=["Run `raft doctor` on another host, which may know the cause."],
    )


def _find_folder() -> str:
    """Return this host's data directory, or "" if the environment does not show where it is."""
    host, folder = (read_variable(os.environ, name) for name in ("HOST", "FOLDER"))
    folder = os.path.expanduser(folder or f"data/{host or 'dev'}")
    return folder if os.path.exists(os.path.join(folder, "raft.db")) else ""


def leader_peers(client: RaftClient) -> list[Peer]:
    """Return the leader's view of its peers, or this node's view if the leader is unreachable."""
    with suppress(RaftError):
        return client.peers(of_leader=True)
    return client.peers()


def format_local_time(at: float) -> str:
    """Format a Unix timestamp as a local date and time."""
    return time.strftime("%Y-%m-%d %X", time.localtime(at))


def check_new_server(
    client: RaftClient, server_id: str, address: str, timeout: float | None = None
) -> None:
    """Raise `NotAppliedError` unless this server answers at `address`, and no other has its id.

    The leader waits `timeout` seconds for an answer, or by default as long as in a catch-up.
    """
    present = live_address(client, server_id)
    if present not in ("", address):
        raise NotAppliedError(
            f"{server_id} is already running at {present}, so the server at {address} needs"
            f" another id. To change the address of {server_id} instead, run `raft move"
            f" {server_id} {address}`"
        )
    try:
        client._request_once("probe_new_server", server_id, address, timeout)
    except OutcomeUnknownError as error:
        raise NotAppliedError(f"{server_id} was not added: {error}") from None


def live_address(client: RaftClient, server_id: str) -> str:
    """Return the address at which a server responds to the leader, or "" if it does not respond."""
    address, leader = client.leader_with_id()
    living = {
        peer.id: peer.address
        for peer in leader_peers(client)
        if peer.match_index is not None and not peer.failures
    }
    return (living | {leader: address}).get(server_id, "")


def wait_for(predicate: Callable[[], bool], seconds: float) -> bool:
    """Poll a predicate until it holds and return True, or return False after `seconds`."""
    until, pause = THREADS.monotonic() + seconds, threading.Event()
    while not predicate():
        if THREADS.monotonic() > until:
            return False
        pause.wait(_POLL_INTERVAL)
    return True


def check_majority(client: RaftClient, leaver: str) -> None:
    """Raise if the voters other than `leaver` could not form a quorum without it.

    The leader checks this too, but this error tells the operator what to do.
    """
    peers = {peer.id: peer for peer in leader_peers(client)}
    check_remaining_quorum(client.get_configuration(), peers, leaver)


def check_remaining_quorum(members: Configuration, peers: Mapping[str, Peer], leaver: str) -> None:
    """Raise if the voters other than `leaver` lack a quorum, according to the given peer status."""
    voters = [server.id for server in members.voters() if server.id != leaver]
    if not voters and members.has_vote(leaver):
        raise InvalidConfigurationError(
            f"{leaver} is the only voter, and a cluster needs at least one. Add another voter"
            " with `raft add` first"
        )
    missing = [
        server_id
        for server_id in voters
        if server_id in peers and (peers[server_id].failures or peers[server_id].counts is False)
    ]
    if missing and len(voters) - len(missing) <= len(voters) // 2:
        raise NotAppliedError(
            f"without {leaver} no command would work, because {', '.join(missing)} cannot"
            f" count toward a quorum of the remaining voters ({', '.join(voters)}). Fix or"
            " remove the unavailable servers first"
        )


def parse_releases(text: str) -> dict[str, dict[str, str]]:
    """Return the release and its state for each server in the statistic `releases`."""
    found = re.findall(r"(.+?) (\S+) ([a-z]+)(?:; |$)", text)
    return {server_id: {"release": name, "state": state} for server_id, name, state in found}


def describe_sizes(sizes: Mapping[str, Any]) -> str:
    """Return a one-line summary of the shared state: its size, and the largest namespaces."""
    size, keys = sizes["bytes"], sizes["keys"]
    largest = sorted(keys, key=lambda part: -keys[part])[:_MAX_SUMMARY_NAMESPACES]
    named = "".join(f", {one_line(str(part))}: {keys[part]}" for part in largest)
    more = f", and {len(keys) - len(largest)} more" if len(keys) > len(largest) else ""
    return f"shared parts: {size / 1e6:.1f} MB{named}{more}"
