"""Decides what the leader may append, and when.

hashicorp/raft has only the first of these obstacles. A dash means that the obstacle has no effect.

    obstacle             local     forwarded  users' changes  release  version  timers and
                         commands  commands   and transfers   entries  entries  comparisons
    leadership transfer  fail      refused    fail            wait     wait     wait
    user restore         fail      refused    fail            wait     wait     wait
    caretaker            fail      refused    fail            wait     wait     wait
    unhealthy leader     fail      refused    -               -        -        -
    switch of releases   wait      refused    -               -        wait     wait
    migration            wait      refused    -               wait     -        wait

A member sends a refused command again until its caller gives up. In a cluster that uses releases,
local commands also wait through a transfer, because every deployment has one.

All commands that wait are in one queue, where a later obstacle does not fail them. When the wait or
the leadership ends, they return to the front of the inbox, and pass the gate again. An obstacle
also empties the line of the commands that wait for room in the log (`overload/admission.py`).
"""

from dataclasses import dataclass, field

from raft.consensus.inbox import Inbox
from raft.consensus.inbox_messages import Apply
from raft.consensus.restore.user_restore import UserRestores
from raft.consensus.transfer import LeadershipTransfers
from raft.engine.autopilot.handover import CaretakerHandover, HealthHandover
from raft.engine.releases.deployments import Deployments
from raft.engine.versions.upgrades import Upgrades
from raft.errors import NotAppliedError
from raft.messages import ForwardRequest
from raft.types import NO_TERM

NOTHING_COMMITTED = "its new leader has not committed an entry yet"
_MIGRATING = "the servers are rehearsing a migration"


@dataclass(frozen=True)
class AppendGate:
    """The table above, and the local commands that wait. The first six fields are its rows."""

    transfers: LeadershipTransfers
    restores: UserRestores
    caretaker: CaretakerHandover
    health: HealthHandover
    deployments: Deployments
    upgrades: Upgrades
    inbox: Inbox
    held: list[Apply] = field(default_factory=list)

    def rejection(self) -> NotAppliedError | None:
        """Return the error of an obstacle that blocks every kind of entry, or None."""
        return self.transfers.rejection() or self.restores.rejection() or self.caretaker.rejection()

    def write_rejection(self) -> NotAppliedError | None:
        """Return the error for a command or a user's restore, or None."""
        return self.rejection() or self.health.rejection()

    def admit(self, batch: list[Apply]) -> bool:
        """Return True if local commands may be appended now. Otherwise hold or fail them."""
        refusal = self.write_rejection() or self.upgrades.schema_rejection()
        if refusal and not self.deployments.delays_commands():
            for apply in batch:
                apply.fail(refusal)
        elif self.must_hold() or self.held:  # no command may overtake one that waits
            self.held.extend(batch)
        else:
            return True
        return False

    def must_hold(self) -> bool:
        """Return True while an obstacle makes local commands wait."""
        return self.deployments.delays_commands() or self.upgrades.is_holding()

    def is_closed(self) -> bool:
        """Return True while an obstacle fails commands or makes them wait."""
        return self.must_hold() or self.write_rejection() is not None

    def requeue_held(self) -> None:
        """Return the held commands to the inbox, for this role or the next one."""
        if self.held:
            self.inbox.requeue_clients(self.held)
            self.held.clear()
            self.inbox.poke()

    def fail_held(self, error: NotAppliedError) -> None:
        """Fail the held commands, because their obstacle will not end soon."""
        while self.held:
            self.held.pop().fail(error)

    def reason_to_refuse(self, request: ForwardRequest, term: int) -> str:
        """Return why the leader of `term` cannot append a member's commands now, or ""."""
        if error := self.write_rejection():
            return str(error)
        if request.seen_term not in (NO_TERM, term):
            return "the term has changed"
        if reason := self.deployments.rejection(request):
            return reason
        return _MIGRATING if self.upgrades.is_holding() else ""

    def blocks_release_entries(self) -> bool:
        """Return True if no release may be sealed or opened now."""
        # The first migrations of a new cluster wait until a release is open.
        is_migrating = self.upgrades.is_holding() and not self.deployments.is_holding()
        # A backup that is being copied has no label yet, so the first release would invalidate it.
        is_copying = self.restores.is_in_progress() and self.deployments.has_no_release()
        return self.rejection() is not None or is_migrating or is_copying

    def blocks_version_entries(self) -> bool:
        """Return True if no version may be activated now, and no test's clock be recorded."""
        return self.rejection() is not None or self.deployments.is_holding()

    def blocks_timers(self) -> bool:
        """Return True if the state machine's timers and the comparison of results must wait."""
        return self.blocks_version_entries() or self.upgrades.is_holding()

    def describe_obstacle(self, *, has_committed: bool) -> str:
        """Return why a command would be refused or held back now, for operators, or ""."""
        if self.caretaker.is_active:
            return "its leader cannot apply commands, and no other server has taken over"
        if not has_committed:
            return NOTHING_COMMITTED
        if self.deployments.is_holding():
            return self.deployments.describe_backlog() or "it is switching releases"
        if self.upgrades.is_holding():
            return _MIGRATING
        if self.upgrades.schema_rejection():
            return "its database has no schema yet"
        if target := self.transfers.target():
            return f"it is transferring leadership to {target}"
        return str(self.restores.rejection() or self.health.rejection() or "")
