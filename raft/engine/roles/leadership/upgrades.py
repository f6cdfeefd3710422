"""The leader's part in servers with different programs; `engine/fsm/versions.py` has the rest.

Nothing gets into the log that a voter would not know, unless the state uses it already. Non-voters
do not count: they wait for their newer program, and stop nobody. The version of the user's state
machine is raised as soon as all voters know it. That of the shared parts is raised at its first
use, so that an upgrade of the library alone can be taken back.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.compat.shared_format import shared_version_of
from raft.engine.core import Core
from raft.engine.fsm.versions import Versions, known_by, raising
from raft.engine.inbox_messages import Apply
from raft.engine.roles.leadership.peers import Peers
from raft.engine.roles.leadership.timers import Due
from raft.futures import IndexFuture
from raft.messages import RPCHeader
from raft.sessions import OPERATION_MARK
from raft.types import LogType, ServerID

_FIRST = 2  # where the first leadership of a cluster begins, behind the members
_ADVICE = "start it with the program of the other servers, or remove it"


class Upgrades:
    """Which versions the entries of one leadership may need. Main thread only."""

    def __init__(
        self, core: Core, start_index: int, peers: Peers, due: Due, dispatch: Callable[[Apply], int]
    ) -> None:
        self._core = core
        self._start_index = start_index
        self._peers = peers
        self._due = due
        self._dispatch = dispatch
        self._taken = Versions()  # into the log by this leader, since the latest restore

    def begin(self) -> None:
        """Have a new cluster begin with the newest rules: nobody has gone by others."""
        own = self._core.program.knows.own
        if own and self._start_index == _FIRST:
            self._raise(Versions(own=own))

    def on_tick(self) -> None:
        """Raise the version of the user's state machine to what all voters know now."""
        program = self._core.program
        if program.knows.own > (used := max(self._taken.own, program.used().own)):
            known = min(known_by(said).own if said else 0 for said in self._voters().values())
            if known > used:
                self._raise(Versions(own=min(known, program.knows.own)))

    # ---- commands ----

    def refusal(self, sender: RPCHeader, extensions: bytes, command: bytes) -> str:
        """Return why a command must wait; else the log is ready for it, and it must come next.

        Where neither this server nor the sender has shared parts, any data is the user's.
        """
        taken, program = self._taken, self._core.program
        has_parts = program.parts is not None or any(sender.versions[:1])
        sessions = extensions.startswith(OPERATION_MARK)
        shared = has_parts and shared_version_of(command)
        if sessions <= taken.sessions and shared <= taken.shared:
            return ""
        used = program.used()
        if self._core.state.applied_index < self._start_index:
            used = used._replace(shared=min(used.shared, 1))  # a restore may be among the rest
        needed = Versions(sessions, shared)
        if who := self._who_lacks(needed.beyond(used).beyond(taken)):
            if self._core.wanted_shared < shared <= program.knows.shared:
                self._core.wanted_shared = shared
            return who
        # Each leader says that the parts are used: the log of 8be7f14 does not.
        if shared > taken.shared:
            self._raise(Versions(shared=shared if shared > used.shared else 1))
        self._taken = self._taken.join(needed)
        return ""

    def _raise(self, to: Versions) -> None:
        self._dispatch(Apply(*raising(to, self._core.program.used()), IndexFuture()))
        self._taken = self._taken.join(to)

    def _who_lacks(self, needed: Versions) -> str:
        """Return which voter would stop at an entry that needs so much; empty if all go on.

        A silent voter may come back with any program. It holds back what closes the way back.
        """
        if not any(needed):
            return ""
        for server_id, said in self._voters().items():
            if said is None:
                if needed.shared > 1:
                    lacking = Versions(sessions=1).lacks(needed)
                    return f"{server_id} is silent, and may lack {lacking}: {_ADVICE}"
            elif not said.id:
                return f"{server_id} has not answered yet"
            # One of another protocol cannot say what it has.
            elif lacking := known_by(said, if_silent=not said.incarnation).lacks(needed):
                return f"{server_id} has not said that it knows {lacking}: {_ADVICE}"
        return ""

    def _voters(self) -> dict[ServerID, RPCHeader | None]:
        """Return what each voter says of itself; None if it is silent now."""
        core = self._core
        said = {core.local_id: core.header, **self._peers.said_now()}
        return {voter.id: said.get(voter.id) for voter in core.membership.latest.voters()}

    # ---- restores ----

    def plan_restore(self) -> tuple[Callable[[], str], Callable[[], None]]:
        """Return what a restore needs that begins now, when no more commands are taken.

        The first is for the FSM thread, once that holds the backup: which voter could not go on
        from it. The second appends what comes right behind the backup.
        """
        core, parts = self._core, self._core.program.parts
        voters = [said for said in self._voters().values() if said]
        unapplied = core.raft_log.last_index() - core.state.applied_index  # first: it only falls
        token = 0 if parts is None else parts.highest_token(max(0, unapplied))

        def who_lacks() -> str:
            lacking = {said.id: core.program.missing_at(said) for said in voters}
            return next((f"{i} lacks {what}: {_ADVICE}" for i, what in lacking.items() if what), "")

        def follow() -> None:
            self._taken = Versions()
            self.on_tick()
            command = b"" if parts is None else parts.behind_restore(token, self._due.now())
            if command and (who := self.refusal(core.header, b"", command)):
                core.logger.warning("tokens of locks may fall after this restore cause=%s", who)
            elif command:
                self._dispatch(Apply(LogType.COMMAND, command, b"", IndexFuture()))

        return who_lacks, follow
