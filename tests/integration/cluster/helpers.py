"""Helpers for the cluster tests: apply commands, change leaders or members, and send raw RPCs."""

import time
from collections.abc import Callable, Collection, Iterable
from typing import Any

from raft import ApplyFuture, Config, LeadershipLostError, LogStore, NotLeaderError, Raft, RaftState
from raft.messages import RPCHeader
from raft.observer import FailedHeartbeatObservation, Observation, Observer
from raft.testing.cluster import SCALE, Cluster, Member, wait_for
from raft.transport import InmemTransport

HEARTBEAT = 0.1 * SCALE  # heartbeat timeout of `fast_config`, in seconds
PROPAGATION = 2 * HEARTBEAT + 0.005 * SCALE  # seconds; called "prop" in tests/scenarios.md
WAIT_TIMEOUT = 10.0 * SCALE  # timeout for any future or RPC, in seconds


def apply_all(member: Member, commands: Iterable[bytes]) -> list[ApplyFuture]:
    """Submit all commands at once, wait until they complete, and return their futures."""
    futures = [member.node.apply(command) for command in commands]
    for future in futures:
        future.exception(WAIT_TIMEOUT)
    return futures


def apply_count(member: Member, count: int, prefix: bytes = b"command") -> list[ApplyFuture]:
    """Apply `count` numbered commands and return their futures. Raise if any of them fails."""
    futures = apply_all(member, (prefix + b"-%d" % n for n in range(count)))
    for future in futures:
        future.result(WAIT_TIMEOUT)
    return futures


def hand_over(cluster: Cluster, target: Member | None = None) -> None:
    """Transfer leadership to `target`, or to any follower if `target` is None.

    Wait for the followers to catch up first, because the whole transfer must finish within 0.1 s.
    """
    leader = cluster.leader()
    others = cluster.followers() if target is None else [target]
    cluster.wait_for(
        lambda: all(m.node.last_index() >= leader.node.last_index() for m in others), what="the log"
    )
    if target is None:
        leader.node.leadership_transfer().result(WAIT_TIMEOUT)
    else:
        leader.node.leadership_transfer_to_server(target.id, target.address).result(WAIT_TIMEOUT)


def add_voter(cluster: Cluster, joiner: Member) -> None:
    """Add `joiner` as a voter, retrying if the leader changes in the meantime."""

    def is_added() -> bool:
        added = cluster.leader().node.add_voter(joiner.id, joiner.address)
        if isinstance(added.error(WAIT_TIMEOUT), LeadershipLostError | NotLeaderError):
            return False
        return added.result(0) is None

    cluster.wait_for(is_added, what=f"the vote of {joiner.id}")


def setting(**values: Any) -> Callable[[Config], None]:
    """Return a callback for `Cluster(configure=...)` that sets these `Config` attributes."""

    def configure(config: Config) -> None:
        for name, value in values.items():
            setattr(config, name, value)

    return configure


def stranger(target: Member) -> InmemTransport:
    """Return a transport that belongs to no node and can send RPCs to `target`."""
    transport = InmemTransport("stranger:1", WAIT_TIMEOUT)
    transport.connect(target.address, target.transport)
    return transport


def header_of(member: Member) -> RPCHeader:
    """Return the RPC header that `member` puts on its requests."""
    return RPCHeader(member.id, member.address)


def stays_so(cluster: Cluster, what: str, seconds: float, predicate: Callable[[], bool]) -> None:
    """Poll `predicate` for `seconds`, and assert that it stays true."""
    until = time.monotonic() + seconds
    cluster.wait_for(lambda: not predicate() or time.monotonic() >= until, seconds + 5, what)
    assert predicate(), f"did not stay so: {what}"


def leave_behind_snapshot(cluster: Cluster, behind: Member, commands: Iterable[bytes]) -> None:
    """Disconnect a follower and apply `commands`. Return once only a snapshot can catch it up."""
    leader = cluster.leader()
    cluster.disconnect(behind)
    for future in apply_all(leader, commands):
        future.result(0)
    compact(leader.node, leader.logs, without=[behind.id])
    assert not 0 < leader.logs.first_index() <= behind.logs.last_index() + 1, "too few commands"


def compact(node: Raft, logs: LogStore, without: Collection[str] = ()) -> None:
    """Take a snapshot, and return once the store has lost all but the trailing entries.

    A leader keeps the entries that a reachable peer lacks. So first wait until it has given up on
    the peers in `without`, and until the others have the whole log.
    """
    for peer_id in without:
        _wait_until_unreachable(node, peer_id)
    if node.state() is RaftState.LEADER:
        wait_for(lambda: all(p.lag == 0 or p.id in without for p in node.peers()), what="the peers")
    last = node.last_index()
    wait_for(lambda: min(node.applied_index(), logs.last_index()) >= last, what="the last entry")
    node.snapshot().result(WAIT_TIMEOUT)
    deleted = last - node.reloadable_config().trailing_logs
    wait_for(lambda: not 0 < logs.first_index() <= deleted, what="the compaction")


def _wait_until_unreachable(leader: Raft, peer_id: str) -> None:
    """Wait for a failed heartbeat. Unlike a failure to replicate, no new probe resets that."""
    failed: set[str] = set()

    def note(observation: Observation) -> bool:
        if isinstance(observation.data, FailedHeartbeatObservation):
            failed.add(observation.data.peer_id)
        return False

    leader.register_observer(Observer(None, filter=note))
    wait_for(lambda: peer_id in failed, what=f"a failed heartbeat to {peer_id}")
