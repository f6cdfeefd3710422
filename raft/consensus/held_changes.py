"""Holds back the membership changes that depend on a server's response.

The leader asks at the address of each new voter and each move. It refuses if a server with another
id, or of another cluster, answers there. The response also matters in these cases:

- The voters that respond would be no majority without that server. A configuration takes effect as
  soon as it is appended, so a wrong address would stop the cluster, and nobody could undo it.
- The server is a member already, and is to have a vote. It may have lost its data since the leader
  last heard from it, and its vote would then be ignored (see `consensus/disk_loss/`).
- A member is to move, but different processes answer at its present and its new address. The change
  would give its place to a second server with its id. A silent address proves nothing: as in Go, a
  program may announce the move first, and then restart the member there.

While a member still answers heartbeats, an answer at its new address must report the same
incarnation and advertised address. A removed server that still runs there with its log counts as
silence. A move to a silent address relies only on heartbeats that were sent after the request.

Nothing is appended for a held change, so it can always fail without an effect. Later changes wait
only for the first attempt to reach the server.

A voter that is down cannot be asked, and waiting for it would block programs that add all servers
at every start. Such a change succeeds, and this leader repeats it if the voter returns wiped.
"""

from dataclasses import replace
from typing import NamedTuple

from raft.consensus.core import Core
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.inbox_messages import ChangeConfiguration
from raft.consensus.replication.peers import Peers
from raft.consensus.voter_probe import VoterProbe
from raft.errors import (
    CatchUpError,
    ClusterMismatchError,
    EnqueueTimeoutError,
    NotAppliedError,
    NoThreadError,
    RaftError,
    WrongServerError,
)
from raft.futures import IndexFuture
from raft.interfaces import WithPreVote
from raft.messages import RPCHeader
from raft.runtime import Deadline
from raft.types import NO_INDEX, ChangeKind, ServerID

# Seconds for which a change without a timeout is held: enough to start a server by hand.
_DEFAULT_HOLD_SECONDS = 300.0
# A server fails to catch up if it does not respond for this many election timeouts.
CATCH_UP_SILENCE_TIMEOUTS = 10.0


class ReleasedChange(NamedTuple):
    """A change that may begin now."""

    message: ChangeConfiguration
    is_wiped: bool  # True if the server is a voter whose vote does not count


def _describe_silence(probe: VoterProbe) -> str:
    message = probe.message
    return f"{message.server_id} does not answer at {message.address} ({probe.error})"


class HeldChanges:
    """The held changes of one leader, in the order of their arrival. Main thread only."""

    def __init__(self, core: Core, peers: Peers) -> None:
        self._core = core
        self._peers = peers
        self.probes: list[VoterProbe] = []
        # The one probe that asks for all held changes of a server. It may outlive its own change.
        self._asking: dict[ServerID, VoterProbe] = {}
        self._reported: dict[VoterProbe, str] = {}  # why each change is held, once that is logged
        self._unverified: dict[ServerID, ChangeConfiguration] = {}  # of voters that were down

    def must_hold(self, message: ChangeConfiguration) -> bool:
        """Return True if the server must be asked before the change can begin."""
        core = self._core
        if message.server_id == core.local_id:
            can_ask = isinstance(core.transport, WithPreVote)
            return can_ask and self._is_move(message) and message.address != core.header.address
        return message.kind is ChangeKind.ADD_VOTER or self._is_move(message)

    def _is_move(self, message: ChangeConfiguration) -> bool:
        server = self._core.membership.latest.server(message.server_id)
        return server is not None and message.address not in ("", server.address)

    def hold(self, message: ChangeConfiguration) -> None:
        """Start asking the server of a change. Call `supersede` first.

        A repeated change takes over the asking from the equal ones that are held. It cannot rely on
        their attempts instead, because those began before it, and so may predate a wipe.
        """
        seconds = message.deadline.remaining() or _DEFAULT_HOLD_SECONDS
        if message.catch_up or message.server_id in self._peers.voters.excluded:
            seconds = min(seconds, CATCH_UP_SILENCE_TIMEOUTS * self._core.config.election_timeout)
        probe = VoterProbe(self._core, message, Deadline(self._core.runtime, seconds))
        try:
            probe.start(earlier=self._probes_of(message.server_id))
        except NoThreadError as error:
            message.fail(NotAppliedError(f"cannot ask {message.server_id} now: {error}"))
        else:
            self._stop_asking(message.server_id)
            self._asking[message.server_id] = probe
            self.probes.append(probe)

    def _probes_of(self, server_id: ServerID) -> list[VoterProbe]:
        return [probe for probe in self.probes if probe.message.server_id == server_id]

    def _stop_asking(self, server_id: ServerID) -> None:
        if server_id in self._asking:
            self._asking.pop(server_id).stop()

    def is_asking(self) -> bool:
        """Return True during a first attempt. Later changes wait for that, to keep their order."""
        return len(self._asked()) < len(self.probes)

    def _asked(self) -> list[VoterProbe]:
        """Return the probes whose first attempt has ended, for a move at both addresses."""
        return [i for i in self.probes if i.has_result() and not self._awaits_heartbeats(i)]

    def pop_released(self) -> ReleasedChange | None:
        """Remove and return the first change that may begin. Fail those that never can."""
        for probe in self._asked():
            message = probe.message
            is_wiped = self._is_wiped(probe)
            if error := self._wrong_server_error(probe) or self._second_server_error(probe):
                self._fail(probe, error)
            elif probe.incarnation is None and (is_wiped or self._needs_response(probe)):
                self._report(probe)
            elif is_wiped and self._core.incarnations.is_distrusted(message.server_id):
                refusal = (
                    f"the vote of {message.server_id} does not count, because its log has"
                    " contradicted committed entries. Keep its data directory, and run"
                    " `raft doctor`"
                )
                self._fail(probe, NotAppliedError(refusal))
            else:
                self._remove(probe)
                if not self._core.membership.latest.has_vote(message.server_id):
                    self._peers.voters.forget(message.server_id, unless=probe.incarnation)
                elif probe.incarnation is None and message.kind is ChangeKind.ADD_VOTER:
                    self._unverified[message.server_id] = message
                return ReleasedChange(message, is_wiped)
        return None

    def _wrong_server_error(self, probe: VoterProbe) -> RaftError | None:
        """Return an error if a server with another id, or of another cluster, has answered."""
        if not isinstance(probe.error, WrongServerError | ClusterMismatchError):
            return None
        message = probe.message
        has_vote = self._core.membership.latest.has_vote(message.server_id)
        is_repeat = has_vote and not self._is_move(message)
        if is_repeat and not self._is_wiped(probe) and not self._needs_response(probe):
            return None
        error_type = CatchUpError if message.catch_up and not has_vote else NotAppliedError
        return error_type(f"{message.server_id} was not added: {probe.error}")

    def _second_server_error(self, probe: VoterProbe) -> RaftError | None:
        """Return an error if different processes answer at a member's present and new address."""
        running = self._running_member(probe)
        if probe.incarnation is None or running is None or probe.has_reached(running):
            return None
        server_id = probe.message.server_id
        return NotAppliedError(
            f"{server_id} is running at {self._core.state.address_of(server_id)}, and the server at"
            f" {probe.message.address} has another data directory. Give that server another id, or"
            " stop the one that it replaces"
        )

    def _running_member(self, probe: VoterProbe) -> RPCHeader | None:
        """Return the header of a member that is to move, but has answered at its present address.

        Earlier answers prove nothing, because it may just have been stopped for the move. A wiped
        voter is not protected, because the intact data directory may be at the new address.
        """
        message = probe.message
        if not self._is_move(message) or message.server_id in self._peers.voters.excluded:
            return None
        return self._peers.header_since(message.server_id, probe.since)

    def _awaits_heartbeats(self, probe: VoterProbe) -> bool:
        """Return True until new heartbeats show who is running, as far as a move depends on it.

        A move to a silent address needs a majority of the others. If that address answers, the
        question is whether the member also answers at its present one.
        """
        if not self._is_move(probe.message):
            return False
        if probe.incarnation is None:
            return not self._peers.have_answered_since(probe.since)
        server_id = probe.message.server_id
        last = self._peers.reachable_headers().get(server_id)
        if last is None or probe.has_reached(last):
            return False
        return self._peers.header_since(server_id, probe.since) is None

    def _report(self, probe: VoterProbe) -> None:
        if probe not in self._reported:
            self._reported[probe] = text = _describe_silence(probe)
            self._core.held_changes = tuple(dict.fromkeys(self._reported.values()))
            self._core.logger.warning("holding a membership change reason=%s", text)

    def pop_repeats(self) -> list[ChangeConfiguration]:
        """Return the changes to make again, because their voter has returned without its data."""
        unverified, excluded = self._unverified, self._peers.voters.excluded
        due = [each for each in unverified if each in excluded]
        forever = Deadline(self._core.runtime, None)
        return [
            replace(
                unverified.pop(each), prev_index=NO_INDEX, future=IndexFuture(), deadline=forever
            )
            for each in due
        ]

    def _needs_response(self, probe: VoterProbe) -> bool:
        latest, message = self._core.membership.latest, probe.message
        if message.server_id == self._core.local_id:
            return False  # a leader dials the others, so it keeps its majority at any address
        if message.catch_up and probe.has_met_removed_server():
            return True  # or a mistyped id would stay as a non-voter, and occupy the address
        if latest.has_vote(message.server_id):
            return message.catch_up or self._is_needed_for_quorum(message)
        gets_vote = message.kind is ChangeKind.ADD_VOTER and not message.catch_up
        return gets_vote and self._is_needed_for_quorum(message)

    def _is_needed_for_quorum(self, message: ChangeConfiguration) -> bool:
        """Return True if the other responding voters would be no majority after the change."""
        others = {each.id for each in self._core.membership.latest.voters()} - {message.server_id}
        return 2 * len(others & self._peers.storing_servers()) <= len(others) + 1

    def _is_wiped(self, probe: VoterProbe) -> bool:
        core, server_id = self._core, probe.message.server_id
        if probe.message.kind is not ChangeKind.ADD_VOTER or server_id == core.local_id:
            return False
        if not core.membership.latest.has_vote(server_id):
            return False
        if probe.incarnation is None:
            return server_id in self._peers.voters.excluded
        return core.incarnations.verdict(server_id, probe.incarnation) is IncarnationVerdict.ANOTHER

    def supersede(self, later: ChangeConfiguration) -> None:
        """Fail the held changes that `later` contradicts, so that they cannot undo it."""
        self._unverified.pop(later.server_id, None)
        for probe in self._probes_of(later.server_id):
            held = probe.message
            if (held.kind, held.address) != (later.kind, later.address):
                text = f"a later change of {held.server_id} has replaced this one"
                self._fail(probe, NotAppliedError(text))

    def expire(self) -> None:
        """Fail the changes whose server has not responded in time."""
        for probe in self._asked():
            if not probe.deadline.is_over():
                continue
            silent = _describe_silence(probe)
            cure = "Nothing was changed. Start it or correct the address, and add it again"
            error: RaftError
            if probe.incarnation is not None:
                error = EnqueueTimeoutError("timed out waiting for a stable configuration")
            elif probe.message.catch_up or self._is_wiped(probe):
                error = CatchUpError(f"{silent}, so its vote may not count. {cure}")
            else:
                error = EnqueueTimeoutError(
                    f"{silent}, and the others would be no majority. {cure}"
                )
            self._fail(probe, error)

    def deadlines(self) -> list[Deadline]:
        """Return the deadlines at which to call `expire`."""
        return [each.deadline for each in self._asked()]

    def fail_all(self, error: RaftError) -> None:
        while self.probes:
            self._fail(self.probes[0], error)

    def _fail(self, probe: VoterProbe, error: RaftError) -> None:
        self._remove(probe)
        probe.message.fail(error)

    def _remove(self, probe: VoterProbe) -> None:
        self.probes.remove(probe)
        self._reported.pop(probe, None)
        self._core.held_changes = tuple(dict.fromkeys(self._reported.values()))
        if not self._probes_of(probe.message.server_id):
            self._stop_asking(probe.message.server_id)
