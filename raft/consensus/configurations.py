"""Cluster configurations and single-server membership changes (thesis 4.1).

Only one change may be in progress at a time. A configuration takes effect as soon as its entry is
appended.
"""

from dataclasses import replace
from typing import Any
from weakref import WeakValueDictionary

from raft.codec import decode_configuration
from raft.errors import (
    ConfigurationChangedError,
    InvalidConfigurationError,
    UnsupportedProtocolError,
)
from raft.types import (
    EMPTY_CONFIGURATION,
    NO_INDEX,
    ChangeKind,
    Configuration,
    Log,
    LogType,
    Server,
    ServerAddress,
    ServerID,
    ServerSuffrage,
    check_address,
    check_configuration,
)

VOTER = ServerSuffrage.VOTER
NONVOTER = ServerSuffrage.NONVOTER
STAGING = ServerSuffrage.STAGING

# The latest removals that are remembered, to tell an operator that a removed server still runs.
_MAX_REMOVED_ADDRESSES = 64


def configuration_of(log: Log) -> Configuration | None:
    """Return the configuration in a log entry, or None if it is not a configuration entry.

    Raises:
        UnsupportedProtocolError: the entry is a peer list from a protocol version below 3. Such
            lists contain addresses but no server IDs.
    """
    if log.type is LogType.COMMAND:
        return None  # fast path for the common case, because comparing enums is slow
    if log.type in (LogType.ADD_PEER_DEPRECATED, LogType.REMOVE_PEER_DEPRECATED):
        raise UnsupportedProtocolError(
            f"entry {log.index} is a membership change in the format of protocol versions below 3,"
            " which is not supported. Upgrade the source cluster to protocol version 3, and take"
            " a snapshot there first"
        )
    return decode_configuration(log.data) if log.type is LogType.CONFIGURATION else None


def next_configuration(
    current: Configuration,
    current_index: int,
    kind: ChangeKind,
    server_id: ServerID,
    address: ServerAddress = "",
    prev_index: int = NO_INDEX,
) -> Configuration:
    """Return the configuration that results from applying one change to `current`.

    A change that has no effect returns an equal configuration.

    Raises:
        ConfigurationChangedError: `prev_index` is given and differs from `current_index`.
        InvalidConfigurationError: the result is invalid, for example because it has no voter.
    """
    if prev_index > NO_INDEX and prev_index != current_index:
        raise ConfigurationChangedError(
            f"configuration changed since {prev_index} (latest is {current_index}):"
            " get the current configuration and retry the change"
        )
    changed = Configuration(_changed_servers(current, kind, server_id, address))
    try:
        check_configuration(changed)
        if kind in (ChangeKind.ADD_VOTER, ChangeKind.ADD_NONVOTER):
            # Validate only the new address. It is too late to reject an existing member's address.
            check_address(address)
    except ValueError as exc:
        raise InvalidConfigurationError(str(exc)) from exc
    return changed


def _changed_servers(
    current: Configuration, kind: ChangeKind, server_id: ServerID, address: ServerAddress
) -> list[Server]:
    if kind is ChangeKind.REMOVE_SERVER:
        return [each for each in current.servers if each.id != server_id]
    servers = list(current.servers)
    if kind in (ChangeKind.ADD_VOTER, ChangeKind.ADD_NONVOTER) and not current.server(server_id):
        servers.append(Server(server_id, address, NONVOTER))
    return [_changed_server(i, kind, address) if i.id == server_id else i for i in servers]


def _changed_server(server: Server, kind: ChangeKind, address: ServerAddress) -> Server:
    if kind is ChangeKind.ADD_VOTER:
        return Server(server.id, address, VOTER)
    if kind is ChangeKind.ADD_NONVOTER:
        # An existing voter keeps its vote. Demotion is a separate kind of change.
        return replace(server, address=address)
    if kind is ChangeKind.DEMOTE_VOTER:
        return replace(server, suffrage=NONVOTER)
    if server.suffrage is STAGING:  # PROMOTE
        return replace(server, suffrage=VOTER)
    return server


class _MemberTable[T](dict[ServerID, T]):
    """A dict that allows weak references."""


class Membership:
    """The committed and the latest cluster configuration. Owned by the main thread.

    Invariants: `committed_index <= latest_index`, and at most one configuration is uncommitted.
    """

    def __init__(self) -> None:
        self.committed = EMPTY_CONFIGURATION
        self.committed_index = NO_INDEX
        self.latest = EMPTY_CONFIGURATION
        self.latest_index = NO_INDEX
        self._tables: WeakValueDictionary[int, _MemberTable[Any]] = WeakValueDictionary()
        # For each server, the index of the configuration that last made it a voter.
        self._voting_since: dict[ServerID, int] = self.member_table()
        self._removed: dict[ServerAddress, ServerID] = {}  # oldest first

    def member_table(self) -> dict[ServerID, Any]:
        """Return a new dict, which loses the keys of non-members whenever a change is committed.

        Use it for whatever the main thread keeps about each server, so that it leaves with them.
        """
        table = _MemberTable[Any]()
        self._tables[id(table)] = table
        return table

    def voting_since(self, server_id: ServerID) -> int:
        """Return the index of the entry that last made a server a voter.

        Return 0 if that entry is unknown, for example because it was compacted.
        """
        return self._voting_since.get(server_id, NO_INDEX)

    def removed_from(self, address: ServerAddress) -> ServerID:
        """Return the server that was last removed at an address, unless it is a member again.

        Return "" if there is none, or if its removal is too old to be known.
        """
        server_id = self._removed.get(address, "")
        return "" if self.latest.server(server_id) else server_id

    def _set_latest(self, index: int, configuration: Configuration) -> None:
        for server in self.latest.servers:
            if configuration.server(server.id) is None:
                self._removed.pop(server.address, None)
                self._removed[server.address] = server.id
        self._removed = dict(list(self._removed.items())[-_MAX_REMOVED_ADDRESSES:])
        for server in configuration.voters():
            if not self.latest.has_vote(server.id):
                self._voting_since[server.id] = index
        self.latest, self.latest_index = configuration, index

    def is_stable(self) -> bool:
        """Return True if the latest configuration is committed."""
        return self.latest_index == self.committed_index

    def may_lead(self, server_id: ServerID) -> bool:
        """Return True if a server is a voter in the latest or the committed configuration.

        A server may campaign until its removal is committed. It may be the only server left that
        has the entry that removes it, and so the only one that can commit that entry (thesis
        4.2.2).
        """
        return self.latest.has_vote(server_id) or self.committed.has_vote(server_id)

    def eligible_leaders(self) -> tuple[ServerID, ...]:
        voters = (*self.latest.voters(), *self.committed.voters())
        return tuple(dict.fromkeys([server.id for server in voters]))

    def append(self, index: int, configuration: Configuration) -> None:
        """Adopt a configuration that was just stored, and mark the previous one as committed.

        This is safe because a leader appends a configuration only after the previous one is
        committed.
        """
        self.committed, self.committed_index = self.latest, self.latest_index
        self._set_latest(index, configuration)

    def append_as_leader(self, index: int, configuration: Configuration) -> None:
        """Adopt a configuration that this node has appended as leader."""
        self._set_latest(index, configuration)

    def commit(self, commit_index: int) -> bool:
        """Apply a new commit index. Return True if it commits the latest configuration."""
        if self.is_stable() or commit_index < self.latest_index:
            return False
        self.committed, self.committed_index = self.latest, self.latest_index
        for table in self._tables.values():
            for server_id in [each for each in table if self.latest.server(each) is None]:
                del table[server_id]
        return True

    def truncate(self, first: int) -> None:
        """Revert to the committed configuration if truncating at `first` removes the latest one."""
        if first <= self.latest_index:
            self.latest, self.latest_index = self.committed, self.committed_index

    def restore(self, index: int, configuration: Configuration) -> None:
        """Adopt a snapshot's configuration as the committed one.

        If the log has a later configuration, that one remains the latest. Do nothing if a later
        configuration is already committed, because a new leader may send an old snapshot.
        """
        if index < self.committed_index:
            return
        self.committed, self.committed_index = configuration, index
        if self.latest_index <= index:
            self.latest, self.latest_index = configuration, index

    def reset(self, index: int, configuration: Configuration) -> None:
        """Replace all state with a snapshot's configuration, after the log was discarded."""
        self._voting_since.clear()
        self.committed, self.committed_index = configuration, index
        self.latest, self.latest_index = configuration, index
