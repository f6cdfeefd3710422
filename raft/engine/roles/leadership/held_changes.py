"""Holds back the membership changes that depend on a server's response.

There are two kinds:

- The voters that respond would be no majority without that server. A configuration takes effect as
  soon as it is appended, so a wrong address would stop the cluster, and nobody could undo it.
- The server is a member already, and is to have a vote. It may have lost its data since the leader
  last heard from it, and its vote would then be ignored (see `engine/disk_loss/`).

Nothing is appended for a held change, so it can always fail without an effect.

A voter that is down cannot be asked, and waiting for it would block programs that add all servers
at every start. Such a change succeeds, and this leader repeats it if the voter returns wiped.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from raft.engine.core import Core
from raft.engine.disk_loss.incarnations import IncarnationVerdict
from raft.engine.inbox_messages import ChangeConfiguration
from raft.engine.roles.leadership.peers import Peers
from raft.engine.roles.leadership.voter_probe import VoterProbe
from raft.errors import (
    CatchUpError,
    ClusterMismatchError,
    EnqueueTimeoutError,
    NotAppliedError,
    NoThreadError,
    RaftError,
)
from raft.futures import IndexFuture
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
        self._reported: dict[VoterProbe, str] = {}  # why each change is held, once that is logged
        self._unverified: dict[ServerID, ChangeConfiguration] = {}  # of voters that were down

    def must_hold(self, message: ChangeConfiguration) -> bool:
        """Return True if the server must be asked before the change can begin."""
        latest, server_id = self._core.membership.latest, message.server_id
        if server_id == self._core.local_id:
            return False
        if message.kind is ChangeKind.ADD_VOTER:
            return latest.server(server_id) is not None or self._is_needed_for_quorum(message)
        is_voter_moved = message.kind is ChangeKind.ADD_NONVOTER and latest.has_vote(server_id)
        return is_voter_moved and self._is_needed_for_quorum(message)

    def hold(self, message: ChangeConfiguration) -> None:
        """Start asking the server of a change."""
        seconds = message.deadline.remaining() or _DEFAULT_HOLD_SECONDS
        if message.catch_up or message.server_id in self._peers.voters.excluded:
            seconds = min(seconds, CATCH_UP_SILENCE_TIMEOUTS * self._core.config.election_timeout)
        probe = VoterProbe(self._core, message, Deadline(self._core.runtime, seconds))
        try:
            probe.start()
        except NoThreadError as error:
            message.fail(NotAppliedError(f"cannot ask {message.server_id} now: {error}"))
        else:
            self.probes.append(probe)

    def is_asking(self) -> bool:
        """Return True during a first attempt. Later changes wait for that, to keep their order."""
        return not all(probe.has_result() for probe in self.probes)

    def pop_released(self) -> ReleasedChange | None:
        """Remove and return the first change that may begin. Fail those that never can."""
        for probe in [each for each in self.probes if each.has_result()]:
            message = probe.message
            is_wiped = self._is_wiped(probe)
            if probe.incarnation is None and (is_wiped or self._needs_response(message)):
                self._keep_waiting(probe)
            elif is_wiped and (refusal := self._readmission_refusal(message)):
                self._fail(probe, NotAppliedError(refusal))
            else:
                self._remove(probe)
                if not self._core.membership.latest.has_vote(message.server_id):
                    self._peers.voters.forget(message.server_id, unless=probe.incarnation)
                elif probe.incarnation is None and message.kind is ChangeKind.ADD_VOTER:
                    self._unverified[message.server_id] = message
                return ReleasedChange(message, is_wiped)
        return None

    def _keep_waiting(self, probe: VoterProbe) -> None:
        server_id = probe.message.server_id
        if isinstance(probe.error, ClusterMismatchError):  # waiting cannot help
            self._fail(probe, NotAppliedError(f"{server_id} was not added: {probe.error}"))
        elif probe not in self._reported:
            self._reported[probe] = text = _describe_silence(probe)
            self._core.held_changes = tuple(self._reported.values())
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

    def _needs_response(self, message: ChangeConfiguration) -> bool:
        return message.catch_up or self._is_needed_for_quorum(message)

    def _is_needed_for_quorum(self, message: ChangeConfiguration) -> bool:
        """Return True if the other responding voters would be no majority after the change."""
        others = {each.id for each in self._core.membership.latest.voters()} - {message.server_id}
        return 2 * len(others & self._peers.counting_servers()) <= len(others) + 1

    def _is_wiped(self, probe: VoterProbe) -> bool:
        core, server_id = self._core, probe.message.server_id
        if probe.message.kind is not ChangeKind.ADD_VOTER:
            return False
        if not core.membership.latest.has_vote(server_id):
            return False
        if probe.incarnation is None:
            return server_id in self._peers.voters.excluded
        return core.incarnations.verdict(server_id, probe.incarnation) is IncarnationVerdict.ANOTHER

    def _readmission_refusal(self, message: ChangeConfiguration) -> str:
        """Return why a voter that does not count cannot be made to count, and the cure, or ""."""
        core, server_id, address = self._core, message.server_id, message.address
        present = core.state.address_of(server_id)
        if core.incarnations.is_distrusted(server_id):
            return (
                f"the vote of {server_id} does not count, because its log has contradicted"
                " committed entries. Keep its data directory, and run `raft doctor`"
            )
        if present != address and server_id in self._peers.counting_servers():
            return (
                f"{server_id} is running at {present}, and the server at {address} has another data"
                " directory. Give that server another id, or stop the one that it replaces"
            )
        return ""

    def supersede(self, later: ChangeConfiguration) -> None:
        """Fail the held changes that `later` contradicts, so that they cannot undo it."""
        self._unverified.pop(later.server_id, None)
        for probe in list(self.probes):
            held = probe.message
            is_same = (held.kind, held.address) == (later.kind, later.address)
            if held.server_id == later.server_id and not is_same:
                text = f"a later change of {held.server_id} has replaced this one"
                self._fail(probe, NotAppliedError(text))

    def expire(self) -> None:
        """Fail the changes whose server has not responded in time."""
        for probe in [each for each in self.probes if each.has_result()]:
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

    def deadlines(self) -> list[float]:
        """Return the times at which to call `expire`."""
        deadlines = [each.deadline.at for each in self.probes if each.has_result()]
        return [at for at in deadlines if at is not None]

    def fail_all(self, error: RaftError) -> None:
        """Fail all held changes with `error`."""
        while self.probes:
            self._fail(self.probes[0], error)

    def _fail(self, probe: VoterProbe, error: RaftError) -> None:
        self._remove(probe)
        probe.message.fail(error)

    def _remove(self, probe: VoterProbe) -> None:
        self.probes.remove(probe)
        self._reported.pop(probe, None)
        self._core.held_changes = tuple(self._reported.values())
        probe.stop()
