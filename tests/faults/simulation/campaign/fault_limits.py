"""Predicates that keep injected faults within what the library promises to survive.

Individual entries may be corrupted on any server, because that server can still vote for another. A
server whose disk was wiped must not vote until it is rebuilt. A disk is therefore wiped only if the
intact servers form a majority of every configuration that may be in effect.
"""

from collections.abc import Collection, Iterator

from raft.codec import decode_configuration, loads
from raft.consensus.disk_loss.incarnations import INCARNATION_RECORDS_KEY
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.disk import DiskContent
from raft.types import EMPTY_CONFIGURATION, NO_INDEX, Configuration, LogType, ServerID


def has_missing_data(server: SimServer) -> bool:
    """Return True if the server lost its disk or a snapshot, or has an uncommitted user restore."""
    disk = server.disk
    return bool(server.lost) or (
        disk.content.was_replaced or disk.lacks_snapshot() or disk.has_uncommitted_restore()
    )


def is_fully_intact(server: SimServer) -> bool:
    """Return True if the server still has all the data it acknowledged, without corruption."""
    return (
        not has_missing_data(server)
        and not server.disk.is_damaged()
        and all(log.is_intact() for log in server.disk.content.logs.values())
    )


def any_has_missing_data(cluster: SimCluster) -> bool:
    """Return True if any server needs rebuilding or has an uncommitted user restore."""
    return any(has_missing_data(server) for server in cluster.servers.values())


def can_tolerate_loss_of(cluster: SimCluster, victim: SimServer) -> bool:
    """Return True if a majority of every possible configuration is intact without `victim`."""
    whole = [s.id for s in cluster.servers.values() if s is not victim and is_fully_intact(s)]
    return all(
        sum(voter.id in whole for voter in configuration.voters()) * 2 > len(configuration.voters())
        for configuration in possible_configurations(cluster)
    )


def can_elect_leader(cluster: SimCluster, left: Collection[SimServer]) -> bool:
    """Return True if the servers in `left` can elect a leader that has all committed entries.

    The leader needs an intact log that is at least as up to date as those of a majority. A voter
    with corrupt entries votes according to where its log ended before the corruption. With only two
    voters, the corrupt one can always vote, because an entry that the other lacks was never
    committed.
    """
    there = {server.id: server for server in left if not has_missing_data(server)}
    in_force = possible_configurations(cluster)
    return bool(in_force) and any(
        is_fully_intact(leader)
        and all(
            each.has_vote(leader.id)
            and each.quorum()
            <= sum(
                voter.id in there and _would_vote(there[voter.id], leader, each)
                for voter in each.voters()
            )
            for each in in_force
        )
        for leader in there.values()
    )


def _would_vote(voter: SimServer, leader: SimServer, configuration: Configuration) -> bool:
    if voter.disk.last_entry() <= leader.disk.last_entry():
        return True
    logs, index = (
        voter.disk.content.logs.values(),
        _latest_stored_configuration(voter.disk.content)[0],
    )
    return (
        len(configuration.voters()) == 2
        and not is_fully_intact(voter)
        and NO_INDEX < index == _latest_stored_configuration(leader.disk.content)[0]
        and not any(log.type is LogType.CONFIGURATION and log.index > index for log in logs)
    )


def would_detect_disk_loss(cluster: SimCluster, victim: SimServer) -> bool:
    """Return True if disk-loss detection would catch `victim` restarting with an empty disk.

    Every server that counts the victim as a voter must have an incarnation record for it, and must
    know of more than two voters. Otherwise it would accept the empty data directory as that of a
    new cluster. No second cluster may share the network, because an empty server would legitimately
    join it.
    """

    def knows(content: DiskContent) -> bool:
        members = _latest_stored_configuration(content)[1]
        is_recorded = _has_incarnation_record(content, victim.id) and len(members.voters()) > 2
        return is_recorded or not members.has_vote(victim.id)

    others = [server for server in cluster.servers.values() if server is not victim]
    return not cluster.network.foreign_servers and all(knows(each.disk.content) for each in others)


def _has_incarnation_record(content: DiskContent, voter: ServerID) -> bool:
    """Return True if the disk has an incarnation record from the voter's current membership."""
    records = loads(content.values.get(INCARNATION_RECORDS_KEY, b"\x80"))
    since = next((record[2] for record in records if record[0] == voter), None)
    return since is not None and all(
        members.has_vote(voter)
        for index, members in _stored_configurations(content)
        if index > since
    )


def possible_configurations(cluster: SimCluster) -> list[Configuration]:
    """Return every configuration that may be in effect now or may take effect later."""
    committed_index = NO_INDEX
    found: list[tuple[int, Configuration]] = []
    for server in cluster.servers.values():
        if server.lost:
            continue
        if server.node is not None:
            members = server.node._core.membership  # no lock needed: only one task runs at a time
            committed_index = max(committed_index, members.committed_index)
            found.append((members.latest_index, members.latest))
            found.append((members.committed_index, members.committed))
        found.append(_latest_stored_configuration(server.disk.content))
    # A configuration older than a committed one can never take effect again.
    return [configuration for index, configuration in found if index >= max(committed_index, 1)]


def is_stored_as_sole_voter(server: SimServer) -> bool:
    """Return True if the latest configuration on a server's disk has no other voter."""
    _, configuration = _latest_stored_configuration(server.disk.content)
    return [each.id for each in configuration.voters()] == [server.id]


def _latest_stored_configuration(content: DiskContent) -> tuple[int, Configuration]:
    """Return the latest configuration on a disk, with its index.

    It may be in the snapshot, because a crash can leave a stale log next to an installed snapshot.
    """
    return max(
        _stored_configurations(content),
        key=lambda each: each[0],
        default=(NO_INDEX, EMPTY_CONFIGURATION),
    )


def _stored_configurations(content: DiskContent) -> Iterator[tuple[int, Configuration]]:
    """Yield (index, configuration) from the log, newest first, then from the newest snapshot."""
    for log in sorted(content.logs.values(), key=lambda log: log.index, reverse=True):
        if log.type is LogType.CONFIGURATION and log.is_intact():
            yield log.index, decode_configuration(log.data)
    metas = [meta for meta, _ in content.snapshots.values()]
    if newest := max(metas, key=lambda meta: (meta.term, meta.index), default=None):
        yield newest.configuration_index, newest.configuration
