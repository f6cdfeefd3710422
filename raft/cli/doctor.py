"""`raft doctor`: diagnose failed elections and stalled commands, and suggest fixes.

Each node reports the problems that it can detect itself (`Raft.explain`). This module adds the
checks that need two samples from one node or a comparison of several nodes, and those of schedules
and runs.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from raft.cli.admin import (
    EXIT_FAILED,
    EXIT_NO_LEADER,
    EXIT_OK,
    EXIT_UNHEALTHY,
    CommandResult,
    check_node_reachable,
    format_write_latency,
)
from raft.client import RaftClient
from raft.encoding.sql_control import MIGRATION_FAILURE
from raft.engine.diagnostics.explain import BACKUP_OVERDUE
from raft.errors import RaftError
from raft.service.operations import advise_on_socket, describe_releases, wait_for
from raft.shared.client.connection import SharedConnection
from raft.shared.inspection import diagnose_functions
from raft.types import Peer, ServerID, ServerSuffrage, one_line

_SAMPLE_INTERVAL = 1.0  # seconds between the two samples of a node's stats
_WRITE_TIMEOUT = 3.0  # seconds to wait for the test write
_QUERY_TIMEOUT = 1.0  # seconds to wait for each query about durable functions
# Report a write that takes more seconds than this. A round trip alone may take 0.35 s.
_SLOW_WRITE_THRESHOLD = 0.5
_MIN_FAULT_TOLERANT_VOTERS = 3  # the fewest voters that can tolerate one failure
_MAX_CLOCK_SKEW = 5.0  # seconds of clock skew tolerated between servers
_OF_THE_CLUSTER = (BACKUP_OVERDUE, MIGRATION_FAILURE)  # findings that all servers report alike


class NodeReport(NamedTuple):
    """Diagnostics collected from one node. Empty `stats` means that the node did not respond."""

    id: str
    troubles: list[str]
    stats: dict[str, str] = {}  # noqa: RUF012 - never mutated
    leader: ServerID = ""
    peers: Sequence[Peer] = ()
    clock_offset: float = 0.0  # seconds by which the node's wall clock is ahead of the local clock
    timeouts: tuple[float, float] = (0.0, 0.0)  # heartbeat_timeout and election_timeout
    # Problems reported by this node's leader, if it was queried.
    leader_problems: Sequence[str] | None = None
    voters: int = 0  # number of voters in the node's configuration
    function_problems: Sequence[str] = ()  # from replicated state, so the same on all nodes

    def is_leader(self) -> bool:
        """Return True if this node considers itself the leader."""
        return bool(self.stats) and self.leader == self.id


def diagnose(_: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Check the cluster's health, diagnose problems and suggest fixes."""
    with ThreadPoolExecutor(len(options.sockets)) as threads:
        views = list(threads.map(_collect_report, options.sockets))
    leader = next((view for view in views if view.leader), None)
    problems = [(view.id, trouble) for view in views for trouble in view.troubles]
    asked = next((view for view in views if view.leader_problems is not None), None)
    if asked is not None and not any(view.is_leader() for view in views):
        # Skip problems that the leader only relays from nodes that were queried directly.
        relayed_prefixes = tuple(f"{view.id} says: " for view in views if view.stats)
        more = [
            trouble
            for trouble in asked.leader_problems or ()
            if not trouble.startswith(relayed_prefixes)
        ]
        problems += [(asked.leader, trouble) for trouble in more]
    common = dict.fromkeys(("", text) for _, text in problems if text.startswith(_OF_THE_CLUSTER))
    problems = [*(each for each in problems if not each[1].startswith(_OF_THE_CLUSTER)), *common]
    problems += [("", trouble) for trouble in compare([view for view in views if view.stats])]
    of_functions = next((view.function_problems for view in views if view.function_problems), ())
    problems += [("", trouble) for trouble in of_functions]
    own = views[0].id if len(views) == 1 else ""
    lines = [one_line(text if who in ("", own) else f"{who}: {text}") for who, text in problems]
    if leader is not None:
        lines.insert(0, f"{leader.leader} leads in term {leader.stats['term']}.")
        if releases := leader.stats.get("releases"):
            lines.insert(1, one_line(f"Releases: {releases}."))
        if not problems:
            lines.append("Nothing is wrong, as far as is known here.")
            if leader.voters < _MIN_FAULT_TOLERANT_VOTERS:
                lines.append("But if one server fails, no command works. Three servers are safe.")
        if asked is None and not any(view.is_leader() for view in views):
            lines.append(f"The leader knows more: run this on the host of {leader.leader}, too.")
    data = {
        "leader": leader.leader if leader is not None else None,
        "troubles": [{"server": who or None, "text": text} for who, text in problems],
    }
    if leader is not None:
        status = EXIT_UNHEALTHY if problems else EXIT_OK
    else:
        status = EXIT_NO_LEADER if any(view.stats for view in views) else EXIT_FAILED
    return CommandResult("\n".join(lines), data, status)


def _is_voter(peer: Peer) -> bool:
    return peer.suffrage is ServerSuffrage.VOTER


def _collect_report(address: str) -> NodeReport:
    try:
        with RaftClient(address) as client:
            client._allow_reserve()
            check_node_reachable(client)
            before = client.stats()
            # Stop sampling early if the term advances twice, which shows repeated elections.
            # Otherwise wait the full interval, so that a lack of progress indicates a stall.
            wait_for(
                lambda: int(client.stats()["term"]) > int(before["term"]) + 1, _SAMPLE_INTERVAL
            )
            stats, clock = client.stats(), time.time()
            peers, leader = client.peers(), client.leader_with_id()[1]
            settings, voters = client.reloadable_config(), client.get_configuration().voters()
            troubles = [*client.explain(), *_check_progress(before, stats, peers)]
            of_leader: Sequence[str] | None = None
            if leader == stats["server_id"]:
                troubles += _check_write_latency(client)
            elif leader:
                # The leader may be unreachable from this node.
                with suppress(RaftError, TimeoutError):
                    of_leader = client.explain(of_leader=True)
            stats["releases"] = describe_releases(client, stats)
            of_functions = _check_functions(client, stats) if leader else []
    except (RaftError, TimeoutError) as error:
        return NodeReport(address, [f"{advise_on_socket(error)}."])
    ahead = float(stats["wall_clock"]) - clock
    timeouts = settings.heartbeat_timeout, settings.election_timeout
    report = NodeReport(
        stats["server_id"], troubles, stats, leader, peers, ahead, timeouts, of_leader, len(voters)
    )
    return report._replace(function_problems=of_functions)


def _check_functions(client: RaftClient, stats: dict[str, str]) -> list[str]:
    """Return the problems of schedules and runs, if the node has the shared primitives."""
    if "shared" in stats:
        with suppress(RaftError, TimeoutError):  # other checks explain why queries fail
            connection = SharedConnection(client, _QUERY_TIMEOUT)
            return list(diagnose_functions(connection, float(stats["wall_clock"])))
    return []


def _check_write_latency(client: RaftClient) -> Iterator[str]:
    """Time a test write, and yield its latency breakdown if it is slow."""
    with suppress(RaftError, TimeoutError):  # other checks explain why writes fail
        times = client.time_write(_WRITE_TIMEOUT)
        if times.applied > _SLOW_WRITE_THRESHOLD:
            yield format_write_latency(times)


def _check_progress(
    before: dict[str, str], after: dict[str, str], peers: Sequence[Peer]
) -> Iterator[str]:
    """Yield problems found by comparing two samples: repeated elections or a stalled commit."""
    if int(after["term"]) > int(before["term"]) + 1:  # a single election is normal
        yield (
            f"The term has grown from {before['term']} to {after['term']} within a second: servers"
            " keep starting elections. Look for a slow disk, or a bad network."
        )
    elif before["state"] == after["state"] == "Leader":
        committed = int(after["commit_index"])
        lacking = [
            peer.id for peer in peers if _is_voter(peer) and (peer.match_index or 0) <= committed
        ]
        if int(before["last_log_index"]) > committed and lacking:
            yield (
                f"Entry {committed + 1} has waited for a majority for more than a second, with all"
                f" that came after it. It is not stored by {', '.join(lacking)}."
            )


def compare(views: Sequence[NodeReport]) -> Iterator[str]:
    """Yield problems found by comparing nodes, such as two leaders or clock skew."""
    leaders = sorted(
        (view for view in views if view.is_leader()), key=lambda v: int(v.stats["term"])
    )
    for old, new in pairwise(leaders):
        if old.stats["cluster_id"] == new.stats["cluster_id"]:
            yield (
                f"{old.id} and {new.id} both claim to lead. {new.id} has the later term. {old.id}"
                " cannot commit, and will step down when it detects that it has no quorum."
            )
    running = {view.id for view in views}
    for view in views:
        for peer in view.peers:
            if peer.failures and peer.id in running:
                yield (
                    f"{peer.id} runs, but {view.id} does not reach it at {peer.address}. Look at"
                    " the network between them, firewalls included."
                )
    for one, other in pairwise(sorted(views, key=lambda view: view.clock_offset)):
        if other.clock_offset - one.clock_offset > _MAX_CLOCK_SKEW:
            yield (
                f"The clock of {other.id} is {other.clock_offset - one.clock_offset:.0f} s ahead of"
                " that of"
                f" {one.id}. Correct it: certificates and sessions depend on it."
            )
    yield from _compare_timeouts(views)
    clusters = {view.stats["cluster_id"]: view.id for view in views if view.stats["cluster_id"]}
    if len(clusters) > 1:
        yield (
            f"{' and '.join(clusters.values())} belong to different clusters. One of them has a"
            " wrong folder or address, or was once started alone."
        )


def _compare_timeouts(views: Sequence[NodeReport]) -> Iterator[str]:
    if len({view.timeouts for view in views}) > 1:
        found = "; ".join(f"{v.id}: {v.timeouts[0]:g} and {v.timeouts[1]:g} s" for v in views)
        # Every server accepts the longest ones, whatever its `leader_lease_timeout`.
        heartbeat, election = map(max, zip(*(view.timeouts for view in views), strict=True))
        yield (
            f"heartbeat_timeout and election_timeout differ ({found}), so the servers do not agree"
            " on when a leader is missing. Use the same on all: `raft config set-all"
            f" heartbeat_timeout={heartbeat} election_timeout={election}` changes them until the"
            " next restart; to make that permanent, set them in RAFT_CONFIG, or in your own Config."
        )
