"""Decides when the leader opens and seals a release. `engine/releases/labels.py` has the terms.

1. The leader seals when a majority runs another release, or when a clean stop would remove the
   quorum or the last voter that applies commands. From then on it holds commands back. During a
   deployment, a voter with a long backlog does not count, and the stop does not wait for it. The
   removal of that last voter counts as its stop, if the others have a majority for a release.
2. Servers that stand by get each new snapshot. Only the voters get the sealed one at once. Guests
   apply the seal themselves (`effect_log.py`), and need none.
3. Once the other release has restored that, the leader opens it and transfers leadership to it.
   Slower hosts that respond get one election timeout more than the first, and catch up later.
4. A leader of sealed state opens its own release if a majority runs that. No release opens on a
   forked state until a majority has it, because another fork could change the commands that follow.
5. Without such a majority, only the sealed release may reopen. That also undoes a failed switch.

A minority's release never follows another, because it may be code that missed a deployment, and
whose `restore` drops the newer data. The first release restores nothing. If no name has a majority,
it is the leader's, because all hosts would otherwise apply each command with whatever code they
have. That one release applies each command does not depend on this file.

If a node is killed during a switch, writes resume within two election timeouts plus the time to
restore, provided that a running host has the state. A host that loses its power or network is
noticed after two heartbeat timeouts. One that is silent but accepts connections, as when `restore`
holds the GIL, is awaited, also across elections. A switch is given up after 30 election timeouts
without progress. After a stall or a failed snapshot, the leader tries again 120 election timeouts
later, and each further attempt doubles the limit and the wait.
"""

import math
from collections import Counter
from collections.abc import Callable

from raft.consensus.disk_loss.own_vote import intended_voters, is_staging
from raft.consensus.inbox_messages import Apply
from raft.consensus.replication.peers import Peers
from raft.consensus.transfer import LeadershipTransfers
from raft.engine.autopilot.successors import slowness_rank
from raft.engine.fsm.restores import MAX_STALL_TIMEOUTS
from raft.engine.releases.code_name import is_derived_name
from raft.engine.releases.effect_log import EffectLog
from raft.engine.releases.labels import (
    COMPARE_NAMES,
    ENTRY_PREFIX,
    FENCE,
    FORK_SUFFIX,
    SEALED,
    FailedSwitch,
    describe_release,
    find_seal,
    find_sealed_release,
    is_forked_seal,
)
from raft.engine.releases.refreshes import Refreshes
from raft.engine.releases.takeover import must_restore
from raft.engine.services import Services
from raft.engine.versions.tracker import make_release_entry
from raft.errors import LeadershipTransferInProgressError, NotAppliedError
from raft.messages import ForwardRequest, RelayRequest
from raft.status.findings import Finding, Kind
from raft.status.release_state import ReleaseReport, ReleaseState
from raft.types import Peer, ServerID
from raft.util.durations import format_duration

_POLL_INTERVAL = 0.02  # seconds between ticks while commands wait
# Each tick slows a switch's snapshot and restore, so the interval grows to this share of its time.
_POLL_SHARE, _MAX_POLL_INTERVAL = 0.04, 0.08
# After an election, they wait only until the no-op is applied, which usually takes milliseconds.
_NEW_LEADER_POLL_INTERVAL, _NEW_LEADER_SECONDS = 0.002, 0.1
_RETRY_FACTOR = 4  # a failed switch is tried again after this multiple of the stall limit
# Seconds before a switch in which a restarted host's clients are served. They try to reconnect at
# least every half second.
_SWITCH_DELAY = 0.6
_FIRST_START_INDEX = 2  # of a new cluster's first leader
_UNABLE = ReleaseState.FAILED, ReleaseState.OUTVOTED  # such a server takes no state over
_OTHER_CODE_STATES = ReleaseState.STANDBY, ReleaseState.GUEST

Reports = dict[ServerID, ReleaseReport]


def _running(name: str | None, voters: Reports) -> Reports:
    """Return the voters that could serve with the release `name`."""
    return {
        server_id: each
        for server_id, each in voters.items()
        if each.name == name and each.state not in ("", *_UNABLE) and not each.is_stopping
    }


def _blocked(summary: str, *steps: str) -> Finding:
    return Finding(Kind.SWITCH_BLOCKED, summary, list(steps), servers=[])


def _advise_on_names(voters: Reports) -> list[str]:
    """Return the step that finds out why derived names differ, if they do."""
    names = {each.name for each in voters.values() if is_derived_name(each.name)}
    return [COMPARE_NAMES] if len(names) > 1 else []


class Deployments:
    """Moves the cluster to the release that a majority of the voters runs. Main thread only."""

    def __init__(
        self,
        core: Services,
        peers: Peers,
        transfers: LeadershipTransfers,
        dispatch: Callable[[Apply], int],
        is_busy: Callable[[], bool],
        fail_held: Callable[[NotAppliedError], None],
        effect_log: EffectLog | None = None,
    ) -> None:
        self._core, self._peers, self._transfers = core, peers, transfers
        self._dispatch, self._is_busy, self._fail_held = dispatch, is_busy, fail_held
        self._release, self._effect_log = core.features.release, effect_log
        self._decided_at = core.raft_log.last_index() + 1  # the no-op, or the latest own entry
        self._is_new_cluster = self._decided_at == _FIRST_START_INDEX
        self._label: str | None = None  # at the end of the log; unknown until the no-op is applied
        self._ticked_at = self._progress_at = core.runtime.monotonic()
        self._label_at = self._ticked_at  # the election, or this leader's latest change of `_label`
        self._progress: set[object] = set()
        self._snapshot_asked_at = -math.inf
        self._refreshes = Refreshes(core)
        self._leaving_until = -math.inf  # renewed while this server's removal waits for the seal
        self._successor_asked_at: dict[ServerID, float] = core.membership.member_table()
        self._stop_asked_at: dict[ServerID, float] = core.membership.member_table()
        self._switch_at = math.inf  # when to seal for a majority's release, or to open the first
        self._hand_over_at = math.inf  # when to stop waiting for the slower hosts of a switch
        self._sealed = ""  # the sealed release, once it is known
        self._predecessor = core.state.leader_report.release
        core.release_finding = None

    # ---- for the leader's other work ----

    def is_holding(self) -> bool:
        """Return True while no command may be appended, because the log may end sealed."""
        release = self._release
        if not release.is_used:
            return False
        if release.is_forked or self._label not in ("", release.own):
            return True
        return release.is_stopping and self._stops_without_seal()

    def _stops_without_seal(self) -> bool:
        """Return True while a sole voter with state on disk stops, which a seal would copy.

        It applies its whole log instead, so that any code can take the state over. It seals if the
        next release's `restore` may have to convert the state.
        """
        core = self._core
        is_on_disk = self._release.is_stopping and core.fsm.persistent is not None
        return is_on_disk and core.code is not None and core.is_alone() and not must_restore(core)

    def has_no_release(self) -> bool:
        """Return True if the log is known to end with neither an open nor a sealed release."""
        return self._label == ""

    def describe_backlog(self) -> str:
        """Return a reason if commands wait for entries of earlier terms to be applied, or ""."""
        core = self._core
        if self._label is not None or core.state.applied_index >= self._decided_at - 1:
            return ""
        return f"the new leader {core.local_id} is still applying a backlog of commands"

    def delays_commands(self) -> bool:
        """Return True while local commands must wait for an open release or for another leader."""
        successor = self._transfers.target()
        if self._core.fsm.restores.failure is None:
            return self.is_holding() or bool(self._label and successor)
        # A leader that has opened its successor's release stands by before that transfer ends.
        asked_at = self._successor_asked_at.get(successor, -math.inf)
        return self._ticked_at < asked_at + self._core.config.election_timeout

    def deadline(self) -> float:
        """Return when `on_tick` is due, apart from the leader's usual ticks."""
        if not self._release.is_used or not self.delays_commands():
            return math.inf
        waited = self._ticked_at - self._label_at
        if self._label is None and waited < _NEW_LEADER_SECONDS:
            return self._ticked_at + _NEW_LEADER_POLL_INTERVAL
        grown = min(_POLL_SHARE * waited, _MAX_POLL_INTERVAL) if self._label == SEALED else 0.0
        return self._ticked_at + max(_POLL_INTERVAL, grown)

    def label_for_restore(self) -> str | None:
        """Return the label for a user's snapshot, or None while no release is open."""
        if self._label is None:
            self.on_tick()
        return None if self.is_holding() else self._label or ""

    def rejection(self, request: ForwardRequest) -> str:
        """Return why a member's commands cannot be appended now, or ""."""
        if self.is_holding():
            awaited = self._core.release_finding or ""
            switch = f"the cluster is switching releases. {awaited}".rstrip(". ")
            return self.describe_backlog() or switch
        sender, program = request.header.id, request.program
        has_other_code = self._label and self._label != (program and program.release)
        # Unless it is a guest, such a member would wait in vain for its own state machine. It soon
        # stands by, and relays.
        if has_other_code and not isinstance(request, RelayRequest):
            is_guest = self._effect_log is not None and self._effect_log.welcomes(sender, program)
            if not is_guest:
                return f"the cluster runs release {self._label}, and {sender} does not"
        return ""

    def reason_to_keep_vote(self) -> str:
        """Return why this leader must stay a voter, or "" if another has the current state."""
        own = self._core.local_id
        if not self._release.is_used:
            return ""
        for server_id, each in self._voters().items():
            is_active = each.state == ReleaseState.ACTIVE and each.name == self._label
            is_active |= self._label == "" and each.can_apply()
            if server_id != own and (is_active or self._is_ready(each)):
                return ""
        return (
            f"{own} is the only voter that has the current state. Wait for another to catch up, and"
            " see `raft doctor` if none does"
        )

    def prepare_to_leave(self) -> bool:
        """Pass the state on to the release of the other voters. Return False if that cannot work.

        The release stays sealed only while this is called again and again.
        """
        core, voters = self._core, self._voters()
        others = {i: each for i, each in voters.items() if i != core.local_id}
        remaining = len(core.membership.latest.voters()) - 1
        names = {each.name for each in others.values()} - {self._release.own}
        has_heirs = any(2 * len(_running(name, others)) > remaining for name in names)
        is_stuck = self._label == SEALED and (self._snapshot_failure() or self._has_stalled(voters))
        can_leave = has_heirs and not is_stuck
        until = core.runtime.monotonic() + core.config.election_timeout
        self._leaving_until = until if can_leave else -math.inf
        return can_leave

    def reason_not_ready(self, server_id: ServerID, report: ReleaseReport) -> str | None:
        """Return why a rollout must wait for a standby or guest: "" if not, None if unknown.

        It must wait until a standby server has the state, once its release is due to apply. It must
        also wait while the new hosts disagree about their name.
        """
        if report.state == ReleaseState.OUTVOTED:
            return ""
        members = self._core.membership.latest
        reports = self._reports() | {server_id: report}
        voters = {i: each for i, each in reports.items() if self._counts(i)}
        if server_id in (rivals := self._rival_voters(voters)):
            return f"{' and '.join(rivals)} run different new releases"
        if report.state == ReleaseState.GUEST:
            return "" if self._label is not None and self._peers.have_voters_reported() else None
        alike = [i for i, each in reports.items() if each.state and each.name == report.name]
        if report.name == self._label or sum(map(members.has_vote, alike)) >= members.quorum():
            return f"the switch to {describe_release(report.name)} is not complete"
        if not self._peers.have_voters_reported() or self.is_holding():
            return None
        if self._core.snapshotter.failure:  # so no switch can succeed
            return f"the last snapshot of {self._core.local_id} has failed"
        return ""

    def may_stop(self, server_id: ServerID, report: ReleaseReport) -> bool:
        """Return True if the state can reach other code without a server that wants to stop."""
        asked_at = self._stop_asked_at.setdefault(server_id, self._core.runtime.monotonic())
        self._peers.heartbeat_voters()  # only responses update the reports
        # An older report may come from a server that has gone since.
        is_informed = self._peers.have_voters_reported(asked_at)
        self.on_tick()
        has_label = self._release.is_used and self._label != ""
        if may_stop := not has_label or (is_informed and self._is_dispensable(server_id, report)):
            del self._stop_asked_at[server_id]
        return may_stop

    def _is_dispensable(self, server_id: ServerID, report: ReleaseReport) -> bool:
        if self._core.fsm.restores.failure:  # a caretaker cannot seal, so the asker must lead
            return not report.can_apply()
        if self._stops_without_seal() and self._label != SEALED:
            return self._core.state.applied_index >= self._core.raft_log.last_index()
        voters = self._voters()
        is_counted = server_id not in voters or voters[server_id].is_stopping
        if self._is_busy() or not (
            is_counted and self._is_settled() and self._peers.have_voters_reported()
        ):
            return False
        is_sending = self._label == SEALED and not self._snapshot_failure()
        if is_sending and self._has_stalled(voters) and not self._core.snapshotter.is_busy():
            return True  # a voter cannot take the snapshot, which stays on this server's disk
        has_heir = any(self._is_ready(i) and not i.is_stopping for i in voters.values())
        lagging = self._lagging(voters) if has_heir else set()
        awaited = [each for i, each in voters.items() if i not in lagging]
        return not is_sending or all(i.state in _UNABLE or self._is_ready(i) for i in awaited)

    # ---- the reports ----

    def _reports(self, *, only_voters: bool = True) -> Reports:
        said = self._peers.reachable_reports(only_voters=only_voters)
        own = self._core.release_report()
        if self._ticked_at < self._leaving_until:
            own = own._replace(is_stopping=True)
        return {i: each.release for i, each in said.items()} | {self._core.local_id: own}

    def _voters(self) -> Reports:
        """Return the reports of the voters that respond, and that have not lost their data."""
        return {i: each for i, each in self._reports().items() if self._counts(i)}

    def _counts(self, server_id: ServerID) -> bool:
        has_vote = self._core.membership.latest.has_vote(server_id)
        return has_vote and server_id not in self._peers.voters.excluded

    def _is_settled(self) -> bool:
        core = self._core
        return core.state.applied_index >= self._decided_at and not core.fsm.restores.failure

    def _is_ready(self, report: ReleaseReport) -> bool:
        return report.state == ReleaseState.SEALED and report.progress >= self._decided_at

    def _rival_voters(self, voters: Reports) -> list[ServerID]:
        """Return the voters with new derived names, if those differ and no release has a majority.

        The code may read a per-host setting, and then the remaining hosts would get further names.
        A name that this server has run too is no sign of that, as in a rollback.
        """
        if self._label in (None, "", SEALED):
            return []
        earlier = {self._label, *(self._release.changes.keys() - {self._release.own})}
        names = {i: each.name for i, each in voters.items()}
        new = {
            i: name for i, name in names.items() if is_derived_name(name) and name not in earlier
        }
        largest = max(Counter(names.values()).values(), default=0)
        has_majority = largest >= self._core.membership.latest.quorum()
        return sorted(new) if len(set(new.values())) > 1 and not has_majority else []

    def _lagging(self, voters: Reports) -> set[ServerID]:
        """Return the staying followers whose backlog takes longer than passing the state on."""
        seconds = self._core.fsm.timings.seconds
        passing_on = seconds["snapshot"] + seconds["persist"] + seconds["restore"]
        limit = self._core.config.election_timeout + passing_on
        behind = {i for i, each in self._peers.reports().items() if each.replay_seconds > limit}
        active = {i for i, each in voters.items() if each.state == ReleaseState.ACTIVE}
        return {i for i in behind & active if not voters[i].is_stopping}

    def _snapshot_failure(self) -> str:
        snapshotter, newest = self._core.snapshotter, self._core.state.published().last_snapshot
        is_missing = not snapshotter.is_busy() and newest.index < self._release.since
        return snapshotter.failure if is_missing and self._needs_sealed_snapshot() else ""

    def _needs_sealed_snapshot(self) -> bool:
        """Return False if the voters get the sealed state by applying the log, as guests do."""
        return self._effect_log is None or any(each.needs for each in self._reports().values())

    # ---- deciding ----

    def on_tick(self) -> None:
        """Send the snapshots, append the entry or start the transfer that is due."""
        if not self._release.is_used:
            return
        core = self._core
        self._ticked_at = core.runtime.monotonic()
        core.relay_server.expire()
        if self._effect_log is not None:
            self._effect_log.on_tick()
        self._send_snapshots()
        if self._is_settled():
            self._label = self._release.label if self._label is None else self._label
            if not self._is_busy():
                core.release_finding = self._decide(self._voters())
        if self._label == SEALED:
            self._peers.send_entries()  # the commit index
            self._peers.heartbeat_voters()  # `has_news` would take another round trip

    def _decide(self, voters: Reports) -> Finding | None:
        """Take the next step, if one is due. Return what it waits for, or None."""
        release = self._release
        is_foreign = self._label == release.label and self._label not in ("", SEALED, release.own)
        if is_foreign or release.is_forked:
            release.led_term = self._core.hard_state.term  # a sole voter may have moved on
            self._append(SEALED)  # this leader has taken the release over
            return None
        if not self._label:
            return self._adopt_if_due(voters)
        neutral_count = sum(each.is_neutral for each in voters.values())
        if self._release.is_neutral and neutral_count >= self._core.membership.latest.quorum():
            self._append("")  # the same code goes on, so there is nothing to seal
            return None
        return self._end_seal_if_due(voters) if self._label == SEALED else self._seal_if_due(voters)

    def _send_snapshots(self) -> None:
        """Send each new snapshot to the servers that stand by, which compacts their logs too."""
        core, newest = self._core, self._core.raft_log.snapshot_boundary().index
        if self._label == SEALED and not (self._is_settled() and newest >= self._release.since):
            # Only a snapshot of the sealed state is of any use.
            is_missing = self._is_settled() and self._needs_sealed_snapshot()
        else:
            # Commands wait for the voters' copies, so non-voters get theirs after the switch.
            reports = self._reports(only_voters=self._label == SEALED).items()
            unserved = [each for i, each in reports if not self._peers.send_snapshot(i, each.needs)]
            heirs = [each for each in unserved if each.state != ReleaseState.OUTVOTED]
            is_missing = any(self._label in ("", each.name) for each in heirs)
            if not self.is_holding():
                self._refreshes.on_tick(unserved)
        is_due = self._ticked_at > self._snapshot_asked_at + self._stall_limit
        if is_missing and is_due and not core.snapshotter.is_busy():
            self._snapshot_asked_at = self._ticked_at
            core.snapshotter.take_now(is_interim=True)

    def _adopt_if_due(self, voters: Reports) -> Finding | None:
        """Open the first release once all voters have a name, or those that lack one are gone."""
        members, own = self._core.membership.latest, self._release.own
        if not own:
            return None
        is_new = self._is_new_cluster and len(voters) >= members.quorum()
        asked = voters if is_new else intended_voters(members)
        heard = voters | {i: each for i, each in self._reports().items() if is_staging(members, i)}
        lacking = [i for i in asked if not heard.get(i, ReleaseReport()).name]
        counts = Counter(each.name for each in voters.values())
        majority = next((name for name in counts if counts[name] >= members.quorum()), "")
        # A voter that is only restarting may return without a name, and would then stand by.
        lacks_only_silent = majority and heard.keys().isdisjoint(lacking)
        later = self._ticked_at + self._stall_limit
        self._switch_at = min(self._switch_at, later) if lacks_only_silent else math.inf
        if lacking and self._ticked_at < self._switch_at:
            return _blocked(
                "Changed code could still change earlier writes, because the voters have never"
                " all run a release.",
                f"Start {', '.join(lacking)} with release {majority or own} too.",
            )
        if majority in ("", own):
            self._dispatch(Apply(*make_release_entry(FENCE)))
            self._append(own)
        elif heirs := _running(majority, voters):
            self._dispatch(Apply(*make_release_entry(FENCE)))
            self._hand_over(majority, heirs)
        return None

    def _seal_if_due(self, voters: Reports) -> Finding | None:
        """Seal the release for a switch or before its last stop, or else report a deployment."""
        is_switch = self._majority_release(voters) not in (None, self._release.own)
        # Without the delay, one request would wait for both its node's restart and the switch.
        soon = self._ticked_at + _SWITCH_DELAY
        self._switch_at = min(self._switch_at, soon) if is_switch else math.inf
        is_due = self._ticked_at >= self._switch_at
        is_last_chance = self._is_ending(voters) and (
            is_switch or self._peers.have_voters_reported()
        )
        if is_due or is_last_chance:
            self._append(SEALED)
            return None
        return self._describe_standby_voters(voters)

    def _is_ending(self, voters: Reports) -> bool:
        """Return True if the stopping voters leave no majority, or no host of this release.

        While a voter stands by, a lagging host is no heir: commands would wait for its backlog,
        even after the stopping host has returned with the next release.
        """
        own, quorum = self._release.own, self._core.membership.latest.quorum()
        staying = [each for each in voters.values() if not each.is_stopping]
        if len(staying) == len(voters) or self._stops_without_seal():
            return False
        running = _running(own, voters)
        heirs = {i for i, each in running.items() if each.state == ReleaseState.ACTIVE}
        if any(each.state == ReleaseState.STANDBY and each.name != own for each in staying):
            heirs -= self._lagging(voters)
        return len(staying) < quorum or not heirs

    def _describe_standby_voters(self, voters: Reports) -> Finding | None:
        own, quorum = self._release.own, self._core.membership.latest.quorum()
        others = {
            server_id: each.name
            for server_id, each in voters.items()
            if each.state in _OTHER_CODE_STATES and each.name != own and not each.is_stopping
        }
        if not others:
            return None
        name, until, reason, _ = self._release.failed_switch
        if name is not None and name in others.values() and self._ticked_at < until:
            return _blocked(
                f"The switch to {describe_release(name)} has failed, because {reason}. Release"
                f" {own} goes on, and tries again in {format_duration(until - self._ticked_at)}.",
                f"Keep it on {self._core.local_id}.",
                f"If its `snapshot` is broken, deploy the fix there with RAFT_RELEASE={own}."
                + " Set that on the other hosts too." * is_derived_name(own),
            )
        # A name does not say whether its release is the next one or the previous one.
        verbs = {i: "stands by" if not voters[i].can_apply() else "is a guest" for i in others}
        standing = " and ".join(
            f"{i} {verbs[i]} with {describe_release(others[i])}" for i in others
        )
        summary = f"The cluster runs release {own}, while {standing}."
        if rivals := self._rival_voters(voters):
            return Finding(
                Kind.SWITCH_BLOCKED,
                f"{summary} Deploying to another host could leave no release with a majority.",
                steps=[COMPARE_NAMES, f"Deploy one release to {' and '.join(rivals)} first."],
                servers=rivals,
            )
        return Finding(
            Kind.DEPLOYMENT,
            summary,
            steps=[
                "Finish the deployment or the rollback, so that all hosts run one release. A"
                f" release takes over once {quorum} voters run it.",
                *_advise_on_names(voters),
            ],
            servers=list(others),
        )

    def _majority_release(self, voters: Reports) -> str | None:
        """Return the release that a majority runs, unless a switch to it has just failed."""
        abandoned, until, *_ = self._release.failed_switch
        for name in {each.name for each in voters.values()}:
            if len(_running(name, voters)) >= self._core.membership.latest.quorum():
                return None if name == abandoned and self._ticked_at < until else name
        return None

    def _sealed_release(self, voters: Reports) -> str | None:
        """Return the sealed release, or None if that is unknown, since snapshots do not name it."""
        if not self._sealed:
            reported = max(each.sealed if self._is_ready(each) else "" for each in voters.values())
            previous = self._predecessor  # which may have stopped before it could answer
            if previous.state == ReleaseState.SEALED and previous.progress >= self._release.since:
                reported = reported or previous.sealed
            self._sealed = reported or find_sealed_release(self._core.raft_log, self._release.since)
        return self._sealed or None

    def _end_seal_if_due(self, voters: Reports) -> Finding | None:
        quorum = self._core.membership.latest.quorum()
        if self._release.is_stopping or sum(not i.is_stopping for i in voters.values()) < quorum:
            return _blocked("The release is sealed, because servers are stopping. Commands wait.")
        name, sealed = self._majority_release(voters), self._sealed_release(voters)
        if name is None and not self._peers.have_voters_reported():
            return None
        expected = voters
        if name is None and sealed == self._release.own:
            # Any other leader hands over to the sealed release, so that the server that gives a
            # switch up is the one that would seal again.
            expected = self._add_busy_voters(voters)
            name = self._majority_release(expected)
        if name is None and _running(sealed, voters):
            name = sealed
        if name is None:
            return self._await_majority(voters, sealed)
        if self._must_pass_fork_on(voters):
            return self._await_holders(voters, sealed)
        if name == self._release.own:
            self._append(name)
            return None
        return self._pass_state_on(name, sealed, _running(name, expected), voters)

    def _must_pass_fork_on(self, voters: Reports) -> bool:
        """Return True while the sealed state is forked, and no majority has it."""
        if sum(map(self._is_ready, voters.values())) >= self._core.membership.latest.quorum():
            return False
        seal = find_seal(self._core.raft_log, self._release.since)
        return seal is not None and is_forked_seal(seal)

    def _await_holders(self, voters: Reports, sealed: str | None) -> Finding:
        """Return that commands wait for the forked state, and refuse them once that is stuck."""
        summary = "Commands wait until a majority has restored the state of the replay."
        failure = self._snapshot_failure()
        if not (failure or self._has_stalled(voters)):
            return _blocked(summary)
        step = "Run `raft doctor` on the other hosts."
        if failure:
            summary += f" Its snapshot has failed: {failure}."
            step = f"If `snapshot` is broken, deploy a fix with RAFT_RELEASE={sealed} on all hosts."
        finding = _blocked(summary, step)
        self._fail_held(LeadershipTransferInProgressError(str(finding)))
        return finding

    def _add_busy_voters(self, voters: Reports) -> Reports:
        """Add the busy voters as servers of another release, if that gives it a majority.

        A long `restore` may silence a server. If the old release reopened for that reason, it would
        seal again as soon as the server is back, and so on forever. A new leader has no report from
        such a server, but one of those that respond belongs to any majority.
        """
        busy = [i for i in self._peers.alive() if self._counts(i)]
        for name in sorted({each.name for each in voters.values()} - {self._release.own}):
            expected = dict.fromkeys(busy, ReleaseReport(name, ReleaseState.STANDBY)) | voters
            if self._majority_release(expected) == name:
                return expected
        return voters

    def _pass_state_on(
        self, name: str, sealed: str | None, heirs: Reports, voters: Reports
    ) -> Finding:
        """Hand over to the `heirs`, which run `name`, once they have the state, or give up."""
        quorum = self._core.membership.latest.quorum()
        ready = {i: each for i, each in heirs.items() if i in voters and self._is_ready(each)}
        waiting = ", ".join(i for i in heirs if i not in ready)
        can_go_back = name != sealed and _running(sealed, voters)
        soon = self._ticked_at + self._core.config.election_timeout
        self._hand_over_at = min(self._hand_over_at, soon) if ready else math.inf
        # A silent heir may be gone, or run other code, so it does not count for the majority.
        is_overdue = self._ticked_at >= self._hand_over_at and heirs.keys() <= voters.keys()
        if can_go_back and (failure := waiting and self._snapshot_failure()):
            self._abandon(name, f"its snapshot has failed: {failure}")
        elif can_go_back and self._has_stalled(voters):
            self._abandon(name, f"it made no progress for {format_duration(self._stall_limit)}")
        elif len(ready) >= (1 if name == sealed or is_overdue else quorum):
            self._hand_over(name, ready)
        step = f"for {waiting} to restore the state" if waiting else "for a new leader"
        if waiting and self._core.snapshotter.is_busy():
            step = f"for {self._core.local_id} to save the state"
        return _blocked(
            f"Commands wait, because the switch to {describe_release(name)} waits {step}."
        )

    def _await_majority(self, voters: Reports, sealed: str | None) -> Finding:
        """Return what commands wait for, and refuse them once no restart explains the wait."""
        members, servers = self._core.membership.latest, []
        for server in members.voters():
            report = voters.get(server.id)
            if report is None or report.is_stopping or report.state == ReleaseState.OUTVOTED:
                servers.append(f"{server.id} is unavailable")
            else:
                has_failed = report.state == ReleaseState.FAILED
                verb = "cannot restore the state with" if has_failed else "runs"
                servers.append(f"{server.id} {verb} {describe_release(report.name)}")
        way_back = f", or release {sealed} on one" if sealed else ""
        finding = _blocked(
            f"Commands wait, because no release has a majority: {'; '.join(servers)}.",
            f"Deploy one release on {members.quorum()} voters{way_back}.",
            *_advise_on_names(voters),
        )
        if self._has_stalled(voters):
            self._fail_held(LeadershipTransferInProgressError(str(finding)))
        return finding

    def _hand_over(self, name: str, ready: Reports) -> None:
        """Transfer leadership to one of the `ready` servers, which run the release `name`."""
        core, asked = self._core, self._successor_asked_at
        heartbeats = self._peers.heartbeat_stats()

        def rank(peer: Peer) -> tuple[float, int, int]:
            slowness = slowness_rank(peer, heartbeats[peer.id])
            return asked.get(peer.id, -math.inf), -peer.priority, slowness

        target = min((peer for peer in core.peers() if peer.id in ready), key=rank)
        if self._ticked_at > asked.get(target.id, -math.inf) + core.config.election_timeout:
            asked[target.id] = self._ticked_at
            if name and not name == self._sealed == ready[target.id].sealed:
                # The target would hand leadership back if a slow host of its majority did not
                # respond in time, or if it did not know that it can reopen.
                self._append(name)
            self._transfers.transfer_to(target, f"runs {describe_release(name)}")

    @property
    def _stall_limit(self) -> float:
        """The seconds without progress after which a switch is given up.

        Each failure doubles it, because one long call of `snapshot` or `restore` shows no progress.
        """
        timeouts = MAX_STALL_TIMEOUTS * 2.0**self._release.failed_switch.failures
        return timeouts * self._core.config.election_timeout

    def _has_stalled(self, voters: Reports) -> bool:
        """Return True if no snapshot has been written, sent or read any further for too long."""
        steps = {
            self._core.snapshotter.written_bytes,
            *((peer.id, peer.activity) for peer in self._core.peers()),  # with the percentage sent
            *((i, each.name, each.state, each.progress) for i, each in voters.items()),
            tuple(i for i, each in voters.items() if not each.is_stopping),
        }
        if not steps <= self._progress:  # a transfer that fails again and again is no progress
            self._progress |= steps
            self._progress_at = self._ticked_at
        return self._ticked_at > self._progress_at + self._stall_limit

    def _abandon(self, name: str, reason: str) -> None:
        retry_at = self._ticked_at + _RETRY_FACTOR * self._stall_limit
        failures = self._release.failed_switch.failures + 1
        self._release.failed_switch = FailedSwitch(name, retry_at, reason, failures)
        self._core.logger.error("failed to switch releases release=%s reason=%s", name, reason)

    def _append(self, label: str) -> None:
        core, own = self._core, self._label or self._release.own
        if own == SEALED:
            own = self._release.sealed or self._release.own
        suffix = FORK_SUFFIX * self._release.is_forked
        text = f"{SEALED} {own}{suffix}" if label == SEALED else label
        entry = Apply(*make_release_entry(ENTRY_PREFIX + text.encode()))
        self._label, self._decided_at = label, self._dispatch(entry)
        self._label_at = core.runtime.monotonic()
        self._progress.clear()
        if self._effect_log is not None:  # the entry itself causes no snapshot
            self._snapshot_asked_at = -math.inf
        self._switch_at = self._hand_over_at = math.inf
        self._sealed = own if label == SEALED else ""
        if label == SEALED:
            core.logger.info("sealing release=%s", own)
        elif label:
            core.logger.info("opening release=%s", label)
        elif self._release.is_neutral:
            core.logger.info("no application code runs here, so the cluster stops using releases")
        else:
            core.logger.warning("the code has no release name, so the cluster stops using releases")
