"""The leader's side of rolling upgrades. See `engine/versions/tracker.py` for the FSM's side.

The leader appends an entry only if the voters consent to the features that the entry needs
(`consent.py`), or if the replicated state already uses those features. Non-voters are not
considered. An outdated non-voter pauses until it is upgraded, and blocks no other server.

The version of the user's state machine is raised as soon as all voters respond and support it. No
command waits for that, so an unreachable voter always holds it back. The version of `raft.shared`
is raised only on first use, so that an upgrade of the library alone can be rolled back.
"""

from collections.abc import Callable

from raft.consensus.inbox_messages import Apply
from raft.consensus.replication.peers import Peers
from raft.encoding.shared_format import shared_version_of
from raft.encoding.sql_control import IMPORT_ID, SEED_BYTES, SEED_PREFIX, SEEDED_RULES
from raft.engine.fsm.timers import LeaderTimers
from raft.engine.services import Services
from raft.engine.versions.consent import Consent
from raft.engine.versions.sql_coordinator import SQLCoordinator
from raft.engine.versions.tracker import (
    Versions,
    advertised_versions,
    is_library_command,
    make_version_entry,
)
from raft.errors import NotAppliedError
from raft.interfaces import PartsFSM
from raft.messages import ProgramInfo
from raft.sessions import OPERATION_PREFIX, encode_limits, opens_session
from raft.types import NO_INDEX, LogType

# The index of the first entry that a new cluster's first leader appends. Index 1 holds the
# bootstrap configuration.
_FIRST_LEADER_START_INDEX = 2
# `Raft.explain` reports a rejected command for this many seconds, unless the cause ends earlier.
_REPORT_SECONDS = 600.0


class Upgrades:
    """Decides which feature versions the leader's entries may require. Main thread only."""

    def __init__(
        self,
        core: Services,
        start_index: int,
        peers: Peers,
        timers: LeaderTimers,
        dispatch: Callable[[Apply], int],
    ) -> None:
        self._core = core
        self._start_index = start_index
        self.consent = Consent(core, peers)
        self._peers = peers
        self._timers = timers
        self._dispatch = dispatch
        # The feature versions required by the entries that this leader has appended since the last
        # user restore.
        self._appended_versions = Versions()
        # The features that the latest rejected command needed, and the time of that rejection.
        self._rejected, self._rejected_at = Versions(), 0.0
        core.activation_blocker = ""
        self.sql: SQLCoordinator | None = None
        if (control := core.features.sql) is not None:
            self.sql = SQLCoordinator(
                core,
                control,
                self.consent,
                peers,
                dispatch,
                self._append_version_entry,
                self._active,
            )

    def _active(self) -> Versions:
        """Return the versions that are active at the end of the log, as far as they are known."""
        return self._appended_versions.join(self._core.features.in_use())

    def uses_shared_parts(self) -> bool:
        """Return True if `raft.shared` is in use, even if this leader has yet to apply that."""
        return self._active().shared > 0

    def is_holding(self) -> bool:
        """Return True while commands must wait, because a `SQLiteFSM` is about to migrate."""
        return self.sql is not None and self.sql.is_holding()

    def read_floor(self) -> float:
        """Return an index that reads must wait for, so that a `SQLiteFSM` has its schema."""
        return NO_INDEX if self.sql is None else self.sql.read_floor()

    def schema_rejection(self) -> NotAppliedError | None:
        """Return the error for commands if a `SQLiteFSM` has failed to get its first schema."""
        reason = self.sql and self.sql.refusal()
        return NotAppliedError(reason) if reason else None

    def first_entries(self) -> list[Apply]:
        """Start a new cluster at the newest FSM version that its electors support.

        The leader appends the result in one batch with its no-op. A successor that had the no-op
        alone would not know that the cluster is new. For a `SQLiteFSM`, see `SQLCoordinator.begin`.

        No entry uses a lower version, so the leader does not wait for the other voters. A server
        that uses another wire protocol cannot report its version.
        """
        core = self._core
        if self._start_index != _FIRST_LEADER_START_INDEX or self.sql is not None:
            return []
        votes = core.elections.votes_in(core.state.term).values()
        versions = [each.program.own for each in votes if each.program]
        own = min([core.features.supported.own, *versions])
        return [self._next_version_entry(Versions(own=own))] if own else []

    def on_tick(self) -> None:
        """Raise the version of the user's state machine to the highest that all voters support."""
        self._update_blocker()
        if self.sql is not None:
            self.sql.on_tick()
            return
        features = self._core.features
        if features.supported.own > (used := self._active().own):
            known = min(
                advertised_versions(said.program).own if said else 0
                for said in self.consent.voter_reports().values()
            )
            if known > used:
                self._append_version_entry(Versions(own=min(known, features.supported.own)))

    def _update_blocker(self) -> None:
        """Publish why the latest rejected command would still be rejected, for `Raft.explain`."""
        core = self._core
        if core.runtime.monotonic() - self._rejected_at > _REPORT_SECONDS:
            self._rejected = Versions()
        needed = self._rejected.newer_than(self._active())
        core.activation_blocker = self.consent.find_objection(needed)
        if not core.activation_blocker:
            self._rejected = Versions()

    # ---- commands ----

    def admit_command(self, sender: ProgramInfo | None, extensions: bytes, command: bytes) -> str:
        """Check that the voters can apply a command. Return "" if so, or the reason to reject it.

        When it accepts a command, this method may append an entry that raises a feature version.
        The caller must therefore append the command next.

        If neither this server nor the sender uses `raft.shared`, every command is treated as user
        data.
        """
        refusal = "" if self.sql is None else self.sql.refusal()
        if refusal and not (is_library_command(command) or opens_session(extensions)):
            return refusal
        appended, features = self._appended_versions, self._core.features
        has_shared_fsm = features.shared_fsm is not None or bool(sender and sender.shared)
        sessions = extensions.startswith(OPERATION_PREFIX)
        shared = has_shared_fsm and shared_version_of(command)
        if sessions <= appended.sessions and shared <= appended.shared:
            return ""
        used = features.in_use()
        if self._core.state.applied_index < self._start_index:
            # Entries from earlier terms are still unapplied, and a restore among them could lower
            # the version.
            used = used._replace(shared=min(used.shared, 1))
        needed = Versions(sessions, shared)
        if reason := self.consent.find_objection(needed.newer_than(used).newer_than(appended)):
            self._rejected, self._rejected_at = needed, self._core.runtime.monotonic()
            if self._core.required_shared_version < shared <= features.supported.shared:
                self._core.required_shared_version = shared
            return reason
        # Each leader appends an entry that marks `raft.shared` as in use, because a log written by
        # 0.0.3 has no such entry.
        if shared > appended.shared:
            self._append_version_entry(Versions(shared=shared if shared > used.shared else 1))
        self._appended_versions = self._appended_versions.join(needed)
        self._update_blocker()
        return ""

    def session_limits(self, sender: ProgramInfo | None) -> bytes:
        """Return the data of a command that opens a session: the limit of its sender's wrapper."""
        if sender is None or not sender.max_sessions:  # it has no wrapper
            return b""
        sessions = self._core.features.sessions
        return encode_limits(sender.max_sessions, 0 if sessions is None else sessions._legacy_limit)

    def missing_on_peer(self, program: ProgramInfo | None) -> str:
        """Describe a feature that a peer lacks and the log needs, even in an unapplied entry."""
        return advertised_versions(program).describe_missing(self._active())

    def _append_version_entry(self, to: Versions) -> None:
        self._dispatch(self._next_version_entry(to))

    def _next_version_entry(self, to: Versions) -> Apply:
        """Return the entry that activates `to`, which the caller must append."""
        self._appended_versions = self._appended_versions.join(to)
        kind, data, extensions = make_version_entry(to)
        if to.rules >= SEEDED_RULES:
            extensions += SEED_PREFIX + self._core.runtime.random_bytes(SEED_BYTES).hex().encode()
        return Apply(kind, data, extensions)

    # ---- restores ----

    def plan_restore(self, source_id: str) -> tuple[Callable[[], str], Callable[[], None]]:
        """Return two callbacks that keep feature versions consistent across `Raft.restore`.

        Call this only once the leader is rejecting new commands.

        The first callback runs on the FSM thread after the backup is loaded. It returns a message
        that says why the cluster cannot use the backup, or "" if it can. The
        second callback appends the entries that must directly follow the backup.
        """
        core, shared_fsm = self._core, self._core.features.shared_fsm
        find_unsupported_voter = self.consent.plan_restore_check()
        sql_steps = self.sql and self.sql.plan_restore(is_import=source_id == IMPORT_ID)
        # Count the unapplied entries before reading the highest fencing token. That count can only
        # shrink, so the computed token remains an upper bound.
        unapplied = core.raft_log.last_index() - core.state.applied_index
        token = 0 if shared_fsm is None else self._highest_token(shared_fsm, max(0, unapplied))

        def append_followup_entries() -> None:
            self._appended_versions = Versions()
            if sql_steps:
                sql_steps[1]()
            self.on_tick()
            command = (
                b"" if shared_fsm is None else shared_fsm.behind_restore(token, self._timers.now())
            )
            if command and (who := self.admit_command(core.report.program, b"", command)):
                core.logger.warning(
                    "lock fencing tokens may decrease after this restore cause=%s", who
                )
            elif command:
                self._dispatch(Apply(LogType.COMMAND, command))

        def check() -> str:
            return find_unsupported_voter() or (sql_steps[0]() if sql_steps else "")

        return check, append_followup_entries

    def _highest_token(self, shared_fsm: PartsFSM, unapplied: int) -> int:
        """Return the highest fencing token after the last `unapplied` entries have been applied.

        An entry may issue many tokens, counting up from its timestamp. The active versions cannot
        tell whether one does, because the entry that activates a version may be unapplied too. So
        this examines the entries, but only those in memory.
        """
        raft_log, token = self._core.raft_log, shared_fsm.highest_token(unapplied)
        last = raft_log.last_index()
        first = max(last - unapplied, raft_log.snapshot_boundary().index) + 1
        logs = map(raft_log.cached, range(first, last + 1))
        if extra := sum(shared_fsm.extra_tokens(None if log is None else log.data) for log in logs):
            return max(token, self._timers.now() // 1000 + unapplied) + extra
        return token
