"""Decides whether the voters consent to a feature that the replicated state does not use yet.

A server stops applying at the first entry that needs a feature that it lacks. So silence is never
consent, and the leader activates a feature only under these conditions:

1. A majority of the voters responds now, and supports the feature. Whatever program the others
   return with, a majority keeps applying.
2. No voter that responds lacks it.
3. For a version of `raft.shared` above `BASE_SHARED_VERSION`, every voter responds.

A voter that has lost its data is no part of the majority, and consents only while it responds.
That also holds while it is being readmitted, as a staging server.
"""

from collections.abc import Callable

from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.disk_loss.own_vote import intended_voters, is_staging
from raft.consensus.replication.peers import Peers
from raft.engine.services import Services
from raft.engine.versions.tracker import BASE_SHARED_VERSION, Versions, advertised_versions
from raft.messages import RPCHeader, ServerReport
from raft.types import ServerID

_UPGRADE_ADVICE = "upgrade it to the version that the other servers run, or remove it"


def _describe(needed: Versions) -> str:
    """Name the most specific feature of `needed`. `raft.shared` implies client sessions."""
    return Versions(sessions=bool(needed.shared)).describe_missing(needed)


def _describe_no_majority(absent: list[ServerID], needed: Versions) -> str:
    names = ", ".join(absent)
    return f"too few voters can confirm that they know {_describe(needed)}: start or repair {names}"


class Consent:
    """Tracks the features that the voters support, during one term. Main thread only."""

    def __init__(self, core: Services, peers: Peers) -> None:
        self._core = core
        self._peers = peers
        self._term = core.hard_state.term

    def find_objection(self, needed: Versions) -> str:
        """Return why `needed` must not be activated now and what to do, or "" if it may be."""
        if not any(needed):
            return ""
        headers, reports = self._voter_headers(), self.voter_reports()
        for server_id, header in headers.items():
            if header is not None and reports[server_id] is None:
                return f"{server_id} has not answered yet"
            report = reports[server_id] or self._report_before_interruption(server_id)
            if lacking := report and advertised_versions(report.program).describe_missing(needed):
                return f"{server_id} has not said that it knows {lacking}: {_UPGRADE_ADVICE}"
        absent = self._absent(headers)
        if len(headers) - len(absent) < self._core.membership.latest.quorum():
            return _describe_no_majority(absent, needed)
        if needed.shared > BASE_SHARED_VERSION and absent:
            names = ", ".join(absent)
            return f"{_describe(needed)} needs all voters, so {names} must respond or be removed"
        return ""

    def plan_restore_check(self) -> Callable[[], str]:
        """Return a callback that says why the voters could not load a backup, or "" if they can.

        The callback runs on the FSM thread, once the backup is loaded there. A silent voter
        does not prevent the restore, so that a majority can rebuild a lost cluster.
        """
        core, features = self._core, self._core.features
        before, votes = features.in_use(), core.elections.votes_in(self._term)
        headers, reports = self._voter_headers(), self.voter_reports()
        programs = {i: each.program for i, each in reports.items() if each}
        for server_id in [i for i in headers if headers[i] and i not in programs]:
            headers[server_id] = None
            if vote := votes.get(server_id):  # right after the election, its only response
                headers[server_id], programs[server_id] = vote.header, vote.program
        absent = self._absent(headers)
        has_majority = len(headers) - len(absent) >= core.membership.latest.quorum()

        def check() -> str:
            for server_id, program in programs.items():
                if lacking := features.missing_on_peer(program):
                    return f"{server_id} lacks {lacking}: {_UPGRADE_ADVICE}"
            needed = features.in_use().newer_than(before)
            if any(needed) and not has_majority:
                return _describe_no_majority(absent, needed)
            return ""

        return check

    # ---- the voters' latest responses ----

    def _absent(self, headers: dict[ServerID, RPCHeader | None]) -> list[ServerID]:
        """Return the voters that are no part of a majority: unreachable or without their data."""
        return [i for i, h in headers.items() if not h or self._has_lost_data(i, h.incarnation)]

    def voter_reports(self) -> dict[ServerID, ServerReport | None]:
        """Return the latest report of each voter and staging server, or None if it is silent."""
        core = self._core
        said = {core.local_id: core.report, **self._peers.reachable_reports(only_voters=True)}
        return {i: said.get(i) for i in intended_voters(core.membership.latest)}

    def _voter_headers(self) -> dict[ServerID, RPCHeader | None]:
        """Return the latest header of each voter and staging server, or None if unreachable."""
        core = self._core
        said = {core.local_id: core.header, **self._peers.reachable_headers()}
        return {i: said.get(i) for i in intended_voters(core.membership.latest)}

    def _report_before_interruption(self, server_id: ServerID) -> ServerReport | None:
        """Return an unreachable voter's last report, if that is less than a heartbeat timeout old.

        A broken connection or a pause of this process thus does not overrule a voter's objection.
        """
        timeout = self._core.config.heartbeat_timeout
        for peer in self._peers.states():
            if peer.id == server_id and (peer.last_contact or 0.0) < timeout:
                return self._peers.reports().get(server_id)
        return None

    def _has_lost_data(self, server_id: ServerID, incarnation: str) -> bool:
        if server_id == self._core.local_id:
            return False
        if is_staging(self._core.membership.latest, server_id):
            return True
        verdict = self._core.incarnations.verdict(server_id, incarnation)
        return verdict is IncarnationVerdict.ANOTHER or server_id in self._peers.voters.excluded
