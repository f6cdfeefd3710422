"""The leader's side of rolling upgrades. See `engine/fsm/versions.py` for the FSM's side.

The leader appends an entry only if every voter supports the features that the entry needs, or if
the replicated state already uses those features. Non-voters are not considered. An outdated
non-voter pauses until it is upgraded, and blocks no other server.

The version of the user's state machine is raised as soon as all voters support it. The version of
`raft.shared` is raised only on first use, so that an upgrade of the library alone can be rolled
back.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.compat.shared_format import shared_version_of
from raft.engine.core import Core
from raft.engine.fsm.versions import Versions, advertised_versions, make_version_entry
from raft.engine.inbox_messages import Apply
from raft.engine.roles.leadership.peers import Peers
from raft.engine.roles.leadership.timers import LeaderTimers
from raft.futures import IndexFuture
from raft.messages import RPCHeader
from raft.sessions import OPERATION_PREFIX
from raft.types import LogType, ServerID

# The index of the first entry that a new cluster's first leader appends. Index 1 holds the
# bootstrap configuration.
_FIRST_LEADER_START_INDEX = 2
_UPGRADE_ADVICE = "upgrade it to the version that the other servers run, or remove it"


class Upgrades:
    """Decides which feature versions the leader's entries may require. Main thread only."""

    def __init__(
        self,
        core: Core,
        start_index: int,
        peers: Peers,
        timers: LeaderTimers,
        dispatch: Callable[[Apply], int],
    ) -> None:
        self._core = core
        self._start_index = start_index
        self._peers = peers
        self._timers = timers
        self._dispatch = dispatch
        # The feature versions required by the entries that this leader has appended since the last
        # user restore.
        self._appended_versions = Versions()

    def begin(self) -> None:
        """Start a new cluster at the newest FSM version, since no entry uses an older one."""
        own = self._core.features.supported.own
        if own and self._start_index == _FIRST_LEADER_START_INDEX:
            self._append_version_entry(Versions(own=own))

    def on_tick(self) -> None:
        """Raise the version of the user's state machine to the highest that all voters support."""
        program = self._core.features
        if program.supported.own > (used := max(self._appended_versions.own, program.in_use().own)):
            known = min(
                advertised_versions(said).own if said else 0
                for said in self._voter_headers().values()
            )
            if known > used:
                self._append_version_entry(Versions(own=min(known, program.supported.own)))

    # ---- commands ----

    def admit_command(self, sender: RPCHeader, extensions: bytes, command: bytes) -> str:
        """Check that every voter can apply a command. Return "" if so, or the reason to reject it.

        When it accepts a command, this method may append an entry that raises a feature version.
        The caller must therefore append the command next.

        If neither this server nor the sender uses `raft.shared`, every command is treated as user
        data.
        """
        appended, program = self._appended_versions, self._core.features
        has_parts = program.shared_fsm is not None or any(sender.versions[:1])
        sessions = extensions.startswith(OPERATION_PREFIX)
        shared = has_parts and shared_version_of(command)
        if sessions <= appended.sessions and shared <= appended.shared:
            return ""
        used = program.in_use()
        if self._core.state.applied_index < self._start_index:
            # Entries from earlier terms are still unapplied, and a restore among them could lower
            # the version.
            used = used._replace(shared=min(used.shared, 1))
        needed = Versions(sessions, shared)
        if reason := self._find_unsupported_voter(needed.newer_than(used).newer_than(appended)):
            if self._core.required_shared_version < shared <= program.supported.shared:
                self._core.required_shared_version = shared
            return reason
        # Each leader appends an entry that marks `raft.shared` as in use, because a log written by
        # release 0.0.3 has no such entry.
        if shared > appended.shared:
            self._append_version_entry(Versions(shared=shared if shared > used.shared else 1))
        self._appended_versions = self._appended_versions.join(needed)
        return ""

    def _append_version_entry(self, to: Versions) -> None:
        self._dispatch(Apply(*make_version_entry(to, self._core.features.in_use()), IndexFuture()))
        self._appended_versions = self._appended_versions.join(to)

    def _find_unsupported_voter(self, needed: Versions) -> str:
        """Return a message naming a voter that may not support `needed`, or "" if there is none.

        An unreachable voter may return with any version, so it blocks upgrades that cannot be
        rolled back.
        """
        if not any(needed):
            return ""
        for server_id, header in self._voter_headers().items():
            if header is None:
                if needed.shared > 1:
                    lacking = Versions(sessions=1).describe_missing(needed)
                    return f"{server_id} is silent, and may lack {lacking}: {_UPGRADE_ADVICE}"
            elif not header.id:
                return f"{server_id} has not answered yet"
            # A server that uses another wire protocol cannot report its features.
            elif lacking := advertised_versions(
                header, default_shared=not header.incarnation
            ).describe_missing(needed):
                return f"{server_id} has not said that it knows {lacking}: {_UPGRADE_ADVICE}"
        return ""

    def _voter_headers(self) -> dict[ServerID, RPCHeader | None]:
        """Return the latest header of each voter, or None for a voter that is unreachable."""
        core = self._core
        said = {core.local_id: core.header, **self._peers.reachable_headers()}
        return {voter.id: said.get(voter.id) for voter in core.membership.latest.voters()}

    # ---- restores ----

    def plan_restore(self) -> tuple[Callable[[], str], Callable[[], None]]:
        """Return two callbacks that keep feature versions consistent across `Raft.restore`.

        Call this only once the leader is rejecting new commands.

        The first callback runs on the FSM thread after the backup is loaded. It returns a message
        that names a voter that would be unable to load the backup, or "" if there is none. The
        second callback appends the entries that must directly follow the backup.
        """
        core, parts = self._core, self._core.features.shared_fsm
        voters = [said for said in self._voter_headers().values() if said]
        # Count the unapplied entries before reading the highest fencing token. That count can only
        # shrink, so the computed token remains an upper bound.
        unapplied = core.raft_log.last_index() - core.state.applied_index
        token = 0 if parts is None else parts.highest_token(max(0, unapplied))

        def find_unsupported_voter() -> str:
            lacking = {said.id: core.features.missing_on_peer(said) for said in voters}
            return next(
                (f"{i} lacks {what}: {_UPGRADE_ADVICE}" for i, what in lacking.items() if what), ""
            )

        def append_followup_entries() -> None:
            self._appended_versions = Versions()
            self.on_tick()
            command = b"" if parts is None else parts.behind_restore(token, self._timers.now())
            if command and (who := self.admit_command(core.header, b"", command)):
                core.logger.warning(
                    "lock fencing tokens may decrease after this restore cause=%s", who
                )
            elif command:
                self._dispatch(Apply(LogType.COMMAND, command, b"", IndexFuture()))

        return find_unsupported_voter, append_followup_entries
