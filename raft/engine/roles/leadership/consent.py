"""Decides whether the voters consent to a feature that the replicated state does not use yet.

A server stops applying at the first entry that needs a feature that it lacks. So silence is never
consent, and the leader activates a feature only under these conditions:

1. A majority of the voters responds now, and supports the feature. Whatever program the others
   return with, a majority keeps applying.
2. No voter that responds lacks it.
3. For a new version of `raft.shared`, every unreachable voter supported it when it was last heard
   (`engine/membership/feature_records.py`).

A voter that has lost its data is no part of the majority, and consents only while it responds.
That also holds while it is being readmitted, as a staging server.
"""

from collections.abc import Callable

from raft.engine.core import Core
from raft.engine.disk_loss.incarnations import IncarnationVerdict
from raft.engine.disk_loss.own_vote import intended_voters, is_staging
from raft.engine.fsm.versions import Versions, advertised_versions
from raft.engine.inbox_messages import PeerFeaturesSeen
from raft.engine.roles.leadership.peers import Peers
from raft.messages import RPCHeader
from raft.types import ServerID

_UPGRADE_ADVICE = "upgrade it to the version that the other servers run, or remove it"


def _missing_feature(header: RPCHeader, needed: Versions) -> str:
    # A server that uses another wire protocol has no incarnation, and cannot report its features.
    versions = advertised_versions(header, default_shared=not header.incarnation)
    return versions.describe_missing(needed)


def _describe(needed: Versions) -> str:
    """Name the most specific feature of `needed`. `raft.shared` implies client sessions."""
    return Versions(sessions=bool(needed.shared)).describe_missing(needed)


def _describe_no_majority(absent: list[ServerID], needed: Versions) -> str:
    names = ", ".join(absent)
    return f"too few voters can confirm that they know {_describe(needed)}: start or repair {names}"


class Consent:
    """Tracks the features that the voters support, during one term. Main thread only."""

    def __init__(self, core: Core, peers: Peers) -> None:
        self._core = core
        self._peers = peers
        self._term = core.hard_state.term
        # The peers whose feature records this leader has merged, and their incarnations.
        self._reporters: dict[ServerID, str] = core.membership.member_table()

    # ---- keeping the feature records ----

    def begin(self) -> None:
        """Take over the feature records. Call this before the term's first entry or request."""
        core, records = self._core, self._core.feature_records
        if records.encoded:
            records.begin_term(self._term, core.raft_log.last().term)
            records.record(core.header, self._term)

    def on_peer_features(self, message: PeerFeaturesSeen) -> None:
        """Record a peer's versions, and merge its feature records."""
        if message.term != self._term:
            return
        records, header = self._core.feature_records, message.header
        is_news = records.record(header, self._term)
        if message.records and self._core.membership.latest.has_vote(header.id):
            is_news |= records.merge_report(message.records)
            self._reporters[header.id] = header.incarnation
        self.record_reachable(is_news=is_news)

    def record_reachable(self, *, is_news: bool = False) -> None:
        """Record the versions of the reachable servers, and send any news to all peers."""
        core = self._core
        for header in (core.header, *self._peers.reachable_headers().values()):
            # After a membership change, a header lacks its incarnation until the next response.
            if header.incarnation or not header.versions:
                is_news |= core.feature_records.record(header, self._term)
        if is_news:
            self._peers.send_records()

    # ---- deciding ----

    def find_objection(self, needed: Versions) -> str:
        """Return why `needed` must not be activated now and what to do, or "" if it may be."""
        if not any(needed):
            return ""
        headers = self.voter_headers()
        for server_id, reachable in headers.items():
            header = reachable or self._header_before_interruption(server_id)
            if reachable is not None and not reachable.id:
                return f"{server_id} has not answered yet"
            if header is not None and (lacking := _missing_feature(header, needed)):
                return f"{server_id} has not said that it knows {lacking}: {_UPGRADE_ADVICE}"
        absent = self._absent(headers)
        if len(headers) - len(absent) < self._core.membership.latest.quorum():
            return _describe_no_majority(absent, needed)
        if needed.shared > 1:
            for server_id, header in headers.items():
                if header is None and (objection := self._absent_objection(server_id, needed)):
                    return objection
        return ""

    def _absent_objection(self, server_id: ServerID, needed: Versions) -> str:
        """Return why an unreachable voter does not consent, or "" if it does."""
        record, what = self._core.feature_records.get(server_id), _describe(needed)
        verdict = self._core.incarnations.verdict(server_id, record.incarnation)
        if self._has_lost_data(server_id, record.incarnation):
            return (
                f"{server_id} has lost its data and is silent, so it cannot agree to {what}: start"
                f" it, or run `raft remove {server_id}`"
            )
        advice = f"start it, or run `raft remove {server_id}`"
        if not record.incarnation or verdict is not IncarnationVerdict.KNOWN:
            return (
                f"{server_id} is silent, and no server remembers whether it knows {what}: {advice}"
            )
        if record.shared < needed.shared:
            return f"{server_id} is silent, and last said that it lacks {what}: {_UPGRADE_ADVICE}"
        if record.term < self._term and not self._has_records_of_majority():
            return (
                f"{server_id} is silent, and too few voters confirm that it knows {what}: {advice}"
            )
        return ""

    def _has_records_of_majority(self) -> bool:
        """Return True if this leader has merged the feature records of a majority of the voters."""
        core, latest = self._core, self._core.membership.latest
        intact = [i for i, each in self._reporters.items() if not self._has_lost_data(i, each)]
        return sum(map(latest.has_vote, {core.local_id, *intact})) >= latest.quorum()

    def plan_restore_check(self) -> Callable[[], str]:
        """Return a callback that says why the voters could not load a backup, or "" if they can.

        The callback runs on the FSM thread, once the backup is loaded there. A voter that was never
        heard does not prevent the restore, so that a majority can rebuild a lost cluster.
        """
        core, features = self._core, self._core.features
        before, votes = features.in_use(), core.feature_records.vote_headers(self._term)
        # Right after the election, a voter's only response may be its vote.
        headers = {
            i: header if header is None or header.id or header.address else votes.get(i)
            for i, header in self.voter_headers().items()
        }
        absent = self._absent(headers)
        has_majority = len(headers) - len(absent) >= core.membership.latest.quorum()
        records = {i: core.feature_records.get(i) for i in absent}

        def check() -> str:
            for server_id, header in headers.items():
                if header is not None and (lacking := features.missing_on_peer(header)):
                    return f"{server_id} lacks {lacking}: {_UPGRADE_ADVICE}"
            needed = features.in_use().newer_than(before)
            if any(needed) and not has_majority:
                return _describe_no_majority(absent, needed)
            for server_id, record in records.items():
                if record.incarnation and max(1, record.shared) < needed.shared:
                    return f"{server_id} lacks {_describe(needed)}: {_UPGRADE_ADVICE}"
            return ""

        return check

    # ---- the voters' latest responses ----

    def _absent(self, headers: dict[ServerID, RPCHeader | None]) -> list[ServerID]:
        """Return the voters that are no part of a majority: unreachable or without their data."""
        return [i for i, h in headers.items() if not h or self._has_lost_data(i, h.incarnation)]

    def voter_headers(self) -> dict[ServerID, RPCHeader | None]:
        """Return the latest header of each voter and staging server, or None if unreachable."""
        core = self._core
        said = {core.local_id: core.header, **self._peers.reachable_headers()}
        return {i: said.get(i) for i in intended_voters(core.membership.latest)}

    def _header_before_interruption(self, server_id: ServerID) -> RPCHeader | None:
        """Return an unreachable voter's last header, if that is less than a heartbeat timeout old.

        A broken connection or a pause of this process thus does not overrule a voter's objection.
        """
        timeout = self._core.config.heartbeat_timeout
        for peer, header in zip(self._peers.states(), self._peers.headers(), strict=True):
            if peer.id == header.id == server_id and (peer.last_contact or 0.0) < timeout:
                return header
        return None

    def _has_lost_data(self, server_id: ServerID, incarnation: str) -> bool:
        if server_id == self._core.local_id:
            return False
        if is_staging(self._core.membership.latest, server_id):
            return True
        verdict = self._core.incarnations.verdict(server_id, incarnation)
        return verdict is IncarnationVerdict.ANOTHER or server_id in self._peers.voters.excluded
