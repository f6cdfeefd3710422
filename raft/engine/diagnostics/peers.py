"""The leader's findings about its peers. See `explain.py` for the rules."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from raft.encoding.health import MAX_CLOCK_SKEW, MAX_LAG_ENTRIES
from raft.engine.determinism.digest_comparison import REPAIR_ADVICE, compare_digests
from raft.engine.diagnostics.members import advise_on_peer, duplicate_ids
from raft.engine.diagnostics.peer_reports import PeerReports
from raft.engine.diagnostics.slow_hosts import slow_hosts
from raft.engine.diagnostics.stats import describe_peers
from raft.engine.services import Services
from raft.errors import ClusterMismatchError, WrongServerError
from raft.status.findings import Finding, Kind
from raft.status.release_state import ReleaseState
from raft.types import Peer, ServerSuffrage, sanitize_for_log
from raft.util.durations import format_duration
from raft.util.network_errors import EXPIRED_ADVICE, RemoteConflictError, RemoteStorageError, advise

BROKEN_LINKS = "broken links"  # the cause of all findings of the kind `CONNECTION`
_LINK_ADVICE = "Check the firewalls and the names of these hosts, and stop no server meanwhile."
# A peer that refuses heartbeats can send no status, so its error has to tell the cause.
_KINDS_OF_REFUSALS: dict[type[BaseException] | None, Kind] = {
    ClusterMismatchError: Kind.SECOND_CLUSTER,
    RemoteConflictError: Kind.LOST_WRITES,
    RemoteStorageError: Kind.DISK_FAILED,
}


def peer_problems(core: Services) -> Iterator[Finding]:
    """Yield the leader's findings about its peers, but not their copies of its failed migration."""
    peers, reports = describe_peers(core), PeerReports(core)
    silent = 0
    for peer in peers:
        if peer.failures:
            silent += peer.suffrage is ServerSuffrage.VOTER
            yield _describe_failing_peer(core, peer, reports)
        elif peer.counts is False and peer.suffrage is not ServerSuffrage.NONVOTER:
            silent += peer.suffrage is ServerSuffrage.VOTER
            yield Finding(
                Kind.LOST_DATA,
                f"{peer.id} has lost some or all of its data, so its vote does not count.",
                steps=[
                    "If its disk is just unmounted, stop its service and mount it. An empty disk"
                    f" counts once it has caught up. Otherwise run `raft remove {peer.id}`, and"
                    f" then `raft add {peer.id} {peer.address}`, both on the host of"
                    f" {core.local_id}."
                ],
                servers=[peer.id],
                cause=f"lost data of {peer.id}",
            )
        elif (peer.lag or 0) > MAX_LAG_ENTRIES:
            # A restore skips indexes, so only those after the last snapshot are surely entries.
            lacks_snapshot = (peer.match_index or 0) < core.state.published().last_snapshot.index
            distance = "a snapshot" if lacks_snapshot else f"{peer.lag:,} entries"
            yield Finding(
                Kind.LAGGING,
                f"{peer.id} is {distance} behind, and catching up ({peer.activity}).",
                servers=[peer.id],
                cause=f"lag of {peer.id}",
            )
    yield from duplicate_ids(core, peers)
    has_staging = any(peer.suffrage is ServerSuffrage.STAGING for peer in peers)
    voters = 1 + sum(peer.suffrage is ServerSuffrage.VOTER for peer in peers)
    if (silent or has_staging) and voters - silent == voters // 2 + 1:
        yield Finding(Kind.NO_SPARE, "If one more server fails, no command works.", servers=[])
    yield from _relayed_problems(core, reports)
    yield from _broken_links(reports)
    yield from _wrong_clocks(reports)
    yield from slow_hosts(core, reports)
    if disputed := core.result_finding:
        yield disputed
    _, odd, silent_ones = compare_digests(core, core.fsm.checks.compared)
    if odd and not set(odd) <= set(disputed.affected() if disputed else ()):
        # True if every server that reported a digest counts as diverged, because no digest is more
        # common than all others.
        is_split = len(odd) + len(silent_ones) == len(peers) + 1
        what = "s of {} differ" if is_split else " of {} differs from that of the others"
        # An outvoted server reports its own repair, which is only a restart.
        outvoted = {i for i, r in core.peer_releases().items() if r.state == ReleaseState.OUTVOTED}
        repair = () if outvoted.issuperset(odd) else REPAIR_ADVICE
        yield Finding(
            Kind.DIVERGED,
            f"The state{what.format(' and '.join(odd))}, as last compared.",
            steps=["Find the command that is not deterministic.", *repair],
            servers=list(odd),
        )


def _describe_failing_peer(core: Services, peer: Peer, reports: PeerReports) -> Finding:
    """Describe a failing peer: it is in another cluster, rejects entries, or is unreachable."""
    is_silent, seconds = reports.is_silent(peer), peer.last_contact or 0.0
    kind = _KINDS_OF_REFUSALS.get(reports.of(peer.id).error, Kind.REFUSING)
    what = (
        "runs in a second cluster" if kind is Kind.SECOND_CLUSTER else "does not accept log entries"
    )
    if is_silent and seconds >= core.config.heartbeat_timeout:
        what = f"has been missing for {format_duration(seconds)}"
    error, steps = advise_on_peer(
        core, peer.id, peer.last_error or "no answer", is_silent=is_silent
    )
    found = Finding(kind, f"{peer.id} {what}: {error}", steps, [peer.id], f"failure of {peer.id}")
    if is_silent:
        return replace(found, kind=Kind.UNREACHABLE)
    if reports.of(peer.id).error is WrongServerError:
        steps = [f"If {peer.id} is permanently lost, run `raft remove {peer.id}`."]
    steps = steps or [f"Run `raft doctor` on the host of {peer.id}."]
    return replace(found, steps=steps, text=str(found))


def join_findings(findings: Iterable[Finding]) -> str:
    """Return findings as one line of text."""
    return "  ".join(" ".join(str(each).split()) for each in findings)


def _relayed_problems(core: Services, reports: PeerReports) -> Iterator[Finding]:
    """Yield what the peers report: their own findings, or a feature that they lack."""
    absent = {peer.id for peer in reports.peers if peer.failures}
    common = None if core.features.sql is None else core.features.sql.failure
    for peer, report in core.peer_reports().items():
        status = reports.statuses.get(peer)
        found = () if status is None else status.findings
        yield from (each.reported_by(peer) for each in found if each.kind == Kind.FORECAST)
        problems = [each for each in found if each.kind != Kind.FORECAST]
        if common and [each.summary for each in problems] == [common.sanitized().summary]:
            continue
        verb = "said last" if peer in absent else "says"
        text = f"{peer} {verb}: {sanitize_for_log(join_findings(problems))}"
        yield from (replace(each, text=text, reporter=peer) for each in problems)
        if not problems and (lacking := core.features.missing_on_peer(report.program)):
            summary = f"{peer} lacks {lacking}, which is in use."
            yield Finding(Kind.WRONG_CODE, summary, ["Upgrade its application."], [peer])


def link_advice(error: str) -> str:
    """Return what to do about an error with which one server fails to connect to another."""
    return f"{EXPIRED_ADVICE} Stop no server meanwhile." if "expired" in error else _LINK_ADVICE


def _broken_links(reports: PeerReports) -> Iterator[Finding]:
    if links := reports.broken_links():
        listed = ", and ".join(f"from {source} to {target}" for source, target in links)
        error, _ = advise(next(iter(links.values())))
        ends = [set(each) for each in links]
        servers = sorted(set.intersection(*ends) or set.union(*ends))
        summary = f"The next election may fail, because no new connection opens {listed}: {error}"
        yield Finding(Kind.CONNECTION, summary, [link_advice(error)], servers, BROKEN_LINKS)


def _wrong_clocks(reports: PeerReports) -> Iterator[Finding]:
    """Yield a finding for each clock that is far from the median. Of two, either may be wrong."""
    offsets = reports.clock_offsets()
    median = sorted(offsets.values())[len(offsets) // 2]
    agreeing = sorted(i for i in offsets if abs(offsets[i] - median) <= MAX_CLOCK_SKEW)
    for server_id, offset in offsets.items():
        if abs(skew := offset - median) > MAX_CLOCK_SKEW:
            yield Finding(
                Kind.CLOCK,
                f"The clock of {server_id} is {format_duration(abs(skew))}"
                f" {'ahead of' if skew > 0 else 'behind'} that of {' and '.join(agreeing)}.",
                steps=["Synchronize the clocks, because commands get the time of the leader."],
                servers=[server_id] if len(offsets) > 2 else list(offsets),
                cause="clocks",
            )
