"""Why there is no leader: how this node's campaigns went, for the log and for `Raft.stats`.

A lost round says who gave its vote and what became of each other request. That is said at once, and
then at most every ten seconds: without a quorum a candidate loses one round after the other.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raft.engine.context import World
from raft.messages import RPCHeader
from raft.runtime import Runtime, Throttle, backoff
from raft.types import Configuration, ServerID

HAS_FORGOTTEN = "another data directory, or another history, than before"
"""Why no vote of a server counts that has lost its disk (departure 21)."""

_PERIOD = 10.0  # seconds between two warnings
_LONGEST_PAUSE = 600.0  # seconds that a non-voter gets nothing after it has ended a leadership
_LONGEST_REASON = 500  # characters; peers may send anything


@dataclass(frozen=True, slots=True)
class LostRound:
    """One round of a candidate that nobody won in time."""

    votes: int
    voters: int
    refusals: Mapping[ServerID, str]  # of each voter that gave no vote, why

    def __str__(self) -> str:
        count = f"{self.votes} of {self.voters} votes"
        reasons = ", ".join(f"{peer} {reason}" for peer, reason in self.refusals.items())
        return f"{count}: {reasons}" if reasons else count


class Elections:
    """What a node remembers from one candidacy or leadership to the next.

    Only the main thread writes; any thread may read.
    `last` says nothing while a leader is known.
    """

    def __init__(self, world: World) -> None:
        self._log, runtime = world.logger, world.runtime
        self._runtime = runtime
        self._throttle = Throttle(runtime, _PERIOD)
        self.last: LostRound | None = None
        self.rounds = 0  # of all candidacies: a late answer to an earlier one must not count
        # The servers that a sole voter still waits for (`engine/disk_loss/startup_probe.py`).
        self.unheard: tuple[ServerID, ...] = ()
        self.deposers = Deposers(runtime)
        # The latest candidate that is not a member, or not at its address, and when it asked.
        self.outsider: tuple[RPCHeader, float] = RPCHeader(), 0.0
        self.transfer_candidacy = False  # set by TimeoutNow, for the next round only (3.10)
        self.stalls = 0  # leaderships of this node in a row that committed nothing
        self.rest_until = 0.0  # after a stall, this node does not campaign before this time
        # For each preferred server: when it was last given the leadership, and for how many seconds
        # it must be healthy before it gets it again.
        self.handed_over: dict[ServerID, tuple[float, float]] = {}

    def begin_transfer_candidacy(self) -> None:
        """Let the next round skip the pre-vote and depose the leader, which has asked for it."""
        self.transfer_candidacy = True

    def end_transfer_candidacy(self) -> None:
        """Make further rounds ordinary ones."""
        self.transfer_candidacy = False

    def note_stall(self, shortest: float, longest: float) -> float:
        """Count a leadership that committed nothing, and return the seconds to leave to others.

        The pause doubles with each stall in a row, from `shortest` up to `longest`.
        """
        self.stalls += 1
        pause = backoff(shortest, self.stalls, longest)
        self.rest_until = self._runtime.monotonic() + pause
        return pause

    def note_commit(self) -> None:
        """End the series of stalls, because an entry was committed."""
        self.stalls = 0

    def lost(
        self,
        configuration: Configuration,
        granted: Collection[ServerID],
        reasons: Mapping[ServerID, str],
        *,
        is_warned_of: bool,
    ) -> None:
        """Note that a round was lost; `reasons` of those who refused or could not be asked."""
        voters = [server.id for server in configuration.voters()]
        refusals = {
            peer: _in_one_line(reasons.get(peer, "")) or "no answer"
            for peer in voters
            if peer not in granted
        }
        self.last = LostRound(len(voters) - len(refusals), len(voters), refusals)
        is_loud = is_warned_of and self._throttle.admits()
        say = self._log.warning if is_loud else self._log.debug
        say("election timeout reached, restarting election: %s", self.last)


class Deposers:
    """Servers without a vote that have ended leaderships of this node, by newer terms (§5.1).

    They are non-voters, and voters that came back empty (departure 21). An honest one has
    campaigned before, or heard a later leader. The next leader is in a later term, and ends that.
    One that lies could end every leadership. So its terms are not believed for a while, twice as
    long each time. Main thread only.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._times: dict[ServerID, int] = {}
        self._until: dict[ServerID, float] = {}

    def note(self, server_id: ServerID, pause: float) -> float:
        """Count a leadership that a server has ended; return for how many seconds it is doubted.

        That is 0 the first time, then `pause`, doubling up to ten minutes.
        """
        times = self._times[server_id] = self._times.get(server_id, 0) + 1
        seconds = 0.0 if times == 1 else backoff(pause, times - 1, _LONGEST_PAUSE)
        self._until[server_id] = self._runtime.monotonic() + seconds
        return seconds

    def is_doubted(self, server_id: ServerID) -> bool:
        """Tell whether a newer term of a server counts for nothing yet."""
        return self._runtime.monotonic() < self._until.get(server_id, 0.0)


def _in_one_line(reason: str) -> str:
    return " ".join(reason.split())[:_LONGEST_REASON]
