"""Names a host whose processor, disk or link is much slower than those of the voters.

Each server measures its own processor and disk, and the leader measures the links by its
heartbeats. A slow link of the leader looks like a slow network, so it is not named. The finding is
a forecast, because a small host may be intended. It moves neither leadership nor clients.
"""

import math
from collections.abc import Callable, Iterator

from raft.encoding.health import HostDelays
from raft.engine.diagnostics.peer_reports import PeerReports
from raft.engine.services import Services
from raft.status.findings import Finding, Kind
from raft.util.system import processor_seconds

_SLOW_FACTOR = 4  # times the delay of the median of the other voters
# For each cause: the shortest delay that is reported, in seconds, what it delays, and the advice.
_CAUSES = {
    "processor": (0.012, "its process waits", "Check its CPU quota or credits, and its swapping."),
    "disk": (0.025, "a write takes", "Check whether its volume has run out of IOPS."),
    "link": (0.012, "its answers are late by", "Check its link for lost packets and congestion."),
}
_SAMPLE_WEIGHT = 0.1
_MAX_SAMPLE = HostDelays(processor=0.05, disk=0.5)  # so that one pause does not make a host slow
_MEASURING_SECONDS = 10.0  # after an election, before the heartbeats say enough
# The threads of a process that uses this share of a core wait for each other, and not for the host.
# Its delays are unknown until the leader's average of its heartbeats has recovered.
_BUSY_SHARE, _BUSY_SECONDS = 0.6, 20.0


class DelayMeter:
    """Keeps `OwnStatus.delays` current. Monitor thread only."""

    def __init__(
        self, core: Services, processor_time: Callable[[], float] = processor_seconds
    ) -> None:
        self._core, self._processor_time = core, processor_time
        self._processor = self._disk = 0.0
        self._busy_until = -math.inf

    def sleep(self, longest: float) -> bool:
        """Sleep for a little less than `longest`, and take a sample. Return False at shutdown."""
        core = self._core
        # A fixed interval would keep in step with the period of a CPU quota.
        seconds = longest * (1.0 - core.runtime.random() / 5)
        began, used = core.runtime.monotonic(), self._processor_time()
        last_index = core.state.last_log_index()
        if core.main_exited.wait(seconds):
            return False
        now = core.runtime.monotonic()
        if self._processor_time() - used > _BUSY_SHARE * (now - began):
            self._busy_until = now + _BUSY_SECONDS
        else:
            lateness = min(max(0.0, now - began - seconds), _MAX_SAMPLE.processor)
            self._processor += _SAMPLE_WEIGHT * (lateness - self._processor)
            if core.state.last_log_index() != last_index:
                write = min(core.disk.average_write_seconds, _MAX_SAMPLE.disk)
                self._disk += _SAMPLE_WEIGHT * (write - self._disk)
        is_busy = now < self._busy_until
        core.status.delays = None if is_busy else HostDelays(self._processor, self._disk)
        return True


def processor_advice(core: Services) -> list[str]:
    """Return a first step against a backlog if this process waits for a processor, or none."""
    least, _, advice = _CAUSES["processor"]
    delays = core.status.delays
    is_waiting = delays is not None and delays.processor >= least
    return [f"Its process waits for a processor. {advice}"] if is_waiting else []


def _has_successor(core: Services) -> bool:
    """Return True if another voter applies commands, and does not stand by."""
    unable = {i for i, each in core.peer_releases().items() if not each.can_apply()}
    voters = {each.id for each in core.state.published().configuration.voters()}
    return bool(voters - unable - {core.local_id})


def slow_hosts(core: Services, reports: PeerReports) -> Iterator[Finding]:
    """Yield the leader's forecast about each slow host, with the likeliest cause."""
    hosts = {i: each.delays for i, each in reports.current().items()}
    hosts[core.local_id] = core.status.delays
    measured = {i: each._asdict() for i, each in hosts.items() if each is not None}
    if core.runtime.monotonic() - core.state.leader_since >= _MEASURING_SECONDS:
        for server_id, delays in measured.items():
            # A host that waits for a processor answers late on any link.
            if server_id != core.local_id and delays["processor"] < _CAUSES["processor"][0] / 2:
                delays["link"] = reports.of(server_id).delay
    members = core.state.published().configuration
    voters = {i: each for i, each in measured.items() if members.has_vote(i)}
    for server_id, delays in measured.items():
        for cause, delay in delays.items():
            least, effect, advice = _CAUSES[cause]
            others = sorted(d[cause] for i, d in voters.items() if i != server_id and cause in d)
            if not others or delay < max(least, _SLOW_FACTOR * others[len(others) // 2]):
                continue
            summary = (
                f"Forecast: {server_id} is much slower than the other servers, probably because of"
                f" its {cause}: {effect} {1000 * delay:.0f} ms or more on average."
            )
            steps = [advice]
            if server_id == core.local_id and _has_successor(core):
                steps.insert(0, "It leads, so it may slow all hosts down. Run `raft transfer`.")
            yield Finding(Kind.FORECAST, summary, steps, [server_id], f"{cause} of {server_id}")
            break
