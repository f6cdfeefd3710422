"""What may be done to a cluster without breaking more than the library promises to survive.

Single entries may be spoiled anywhere: such a server votes, and others lead. An emptied disk,
whether its server is back or not, leaves one that must not vote until it is rebuilt. So disks are
emptied only while those that are whole make a majority of every configuration that may be in force.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from raft.codec import decode_configuration, loads
from raft.engine.disk_loss.incarnations import NOTES_KEY
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.disk import Content
from raft.types import EMPTY_CONFIGURATION, NO_INDEX, Configuration, LogType, ServerID


def is_lacking(server: SimServer) -> bool:
    """Tell whether a server has lost more than single entries, or may have to give some back."""
    disk = server.disk
    return bool(server.lost) or (
        disk.content.was_replaced or disk.lacks_snapshot() or disk.has_unsettled()
    )


def is_whole(server: SimServer) -> bool:
    """Tell whether a server has all that it ever acknowledged, and may say so."""
    return (
        not is_lacking(server)
        and not server.disk.is_damaged()
        and all(log.is_intact() for log in server.disk.content.logs.values())
    )


def is_any_lacking(cluster: SimCluster) -> bool:
    """Tell whether a server is to be rebuilt, or a user restore not known to be committed."""
    return any(is_lacking(server) for server in cluster.servers.values())


def may_harm(cluster: SimCluster, victim: SimServer) -> bool:
    """Tell whether one more server may be harmed: a majority of the others stays whole."""
    whole = [s.id for s in cluster.servers.values() if s is not victim and is_whole(s)]
    return all(
        sum(voter.id in whole for voter in configuration.voters()) * 2 > len(configuration.voters())
        for configuration in configurations(cluster)
    )


def can_go_on(cluster: SimCluster, left: Collection[SimServer]) -> bool:
    """Tell whether these servers can elect one of them, and so have all that is committed.

    It has a whole log, which ends no earlier than those of a majority. The others may have damaged
    entries: they vote by where their logs once ended. Of two voters, though, a damaged one knows
    that what the other lacks was never committed.
    """
    there = {server.id: server for server in left if not is_lacking(server)}
    in_force = configurations(cluster)
    return bool(in_force) and any(
        is_whole(leader)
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
    logs, index = voter.disk.content.logs.values(), _latest_on_disk(voter.disk.content)[0]
    return (
        len(configuration.voters()) == 2
        and not is_whole(voter)
        and NO_INDEX < index == _latest_on_disk(leader.disk.content)[0]
        and not any(log.type is LogType.CONFIGURATION and log.index > index for log in logs)
    )


def may_forget(cluster: SimCluster, victim: SimServer) -> bool:
    """Tell whether everybody who may count on a server's vote knows by which directory it counts.

    One that has neither counted on it nor heard of anybody who has takes an emptied directory for
    that of a new cluster, and so does one that believes to be one of two: the limits of departure
    21, emptied voters. Nor may there be strangers: a blank server rightly joins those that take it
    for a member of theirs.
    """

    def knows(content: Content) -> bool:
        members = _latest_on_disk(content)[1]
        is_noted = _has_heard_of(content, victim.id) and len(members.voters()) > 2
        return is_noted or not members.has_vote(victim.id)

    others = [server for server in cluster.servers.values() if server is not victim]
    return not cluster.network.strangers and all(knows(each.disk.content) for each in others)


def _has_heard_of(content: Content, voter: ServerID) -> bool:
    """Tell whether a disk has a note on a voter, of the time since that one last got its vote."""
    notes = loads(content.values.get(NOTES_KEY, b"\x80"))
    since = next((note[2] for note in notes if note[0] == voter), None)
    return since is not None and all(
        members.has_vote(voter) for index, members in _on_disk(content) if index > since
    )


def configurations(cluster: SimCluster) -> list[Configuration]:
    """Return every configuration that may be in force, or come into force."""
    committed_index = NO_INDEX
    found: list[tuple[int, Configuration]] = []
    for server in cluster.servers.values():
        if server.lost:
            continue
        if server.node is not None:
            members = server.node._core.membership  # nobody is inside between switch points
            committed_index = max(committed_index, members.committed_index)
            found.append((members.latest_index, members.latest))
            found.append((members.committed_index, members.committed))
        found.append(_latest_on_disk(server.disk.content))
    # One that is older than a committed one is history.
    return [configuration for index, configuration in found if index >= max(committed_index, 1)]


def _latest_on_disk(content: Content) -> tuple[int, Configuration]:
    """Return the latest configuration. A crash may leave an old log beside a leader's snapshot."""
    return max(_on_disk(content), key=lambda each: each[0], default=(NO_INDEX, EMPTY_CONFIGURATION))


def _on_disk(content: Content) -> Iterator[tuple[int, Configuration]]:
    """Yield the configurations in the log, the latest first, and that of the newest snapshot."""
    for log in sorted(content.logs.values(), key=lambda log: log.index, reverse=True):
        if log.type is LogType.CONFIGURATION and log.is_intact():
            yield log.index, decode_configuration(log.data)
    metas = [meta for meta, _ in content.snapshots.values()]
    if newest := max(metas, key=lambda meta: (meta.term, meta.index), default=None):
        yield newest.configuration_index, newest.configuration
