"""The reports of quick and slow hosts."""

from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.encoding.health import HostDelays, ServerStatus
from raft.messages import ServerReport

QUICK = 0.0002, 0.002, 0.0005


THROTTLED, SLOW_DISK, LOSSY = (0.03, 0.002, 0.04), (0.0002, 0.05, 0.0005), (0.0002, 0.002, 0.02)


def delays_of(host):
    return None if host[0] is None else HostDelays(*host[:2])


def report_of(host, now=0.0):
    status = ServerStatus("9.9", True, [], {}, delays=delays_of(host))
    data = ServerStatus.add_times(status.encode(), 100.0, now)
    return HeartbeatStats(ServerReport(status=data), now, answered_for=50.0, delay=host[2])
