"""Stand-ins for `Services` and `Peers`, for testing one policy at a time.

A test sets the facts that the policy reads, and looks at what it has appended or asked for. Nothing
runs in the background. Use `ScriptedNode` to test how components work together.
"""

import logging
from dataclasses import replace
from types import SimpleNamespace as Fake

from raft.config import Config
from raft.consensus.disk_loss.own_vote import intended_voters
from raft.consensus.replication.heartbeat import HeartbeatStats
from raft.encoding import sql_control
from raft.engine.releases.labels import ReleaseTracker
from raft.engine.services import Services
from raft.engine.versions.tracker import Versions
from raft.messages import RPCHeader, ServerReport
from raft.status.release_state import ReleaseReport
from raft.testing.manual import ManualRuntime
from raft.testing.script import entries, header, servers
from raft.types import NO_ENTRY, EntryID, Log, Peer

THREE = servers("n1", "n2", "n3")
FIVE = servers("n1", "n2", "n3", "n4", "n5")


class FakeLog:
    def __init__(self, length):
        self.logs = entries(1, terms=[1] * length)

    def last_index(self):
        return len(self.logs)

    def entries(self, first, count, _max_bytes):
        return self.logs[first - 1 :][:count]


class FakeSnapshotter:
    def __init__(self):
        self.busy, self.failure, self.written_bytes, self.requests = False, "", 0, []

    def is_busy(self):
        return self.busy

    def was_taking(self, _since):
        return self.busy

    def request(self, future=None, *, is_interim=False):
        self.requests.append(future)

    take_now = request


class FakePeers:
    """All peers respond, except those in `silent`. Those in `down` also refuse connections.

    `said` has the report of each peer, or None for one that has not responded yet.
    """

    def __init__(self, core):
        self._core = core
        self.said = {i.id: ServerReport() for i in core.membership.latest.servers if i.id != "n1"}
        self.fields = {i: {"match_index": core.raft_log.last_index(), "lag": 0} for i in self.said}
        self.silent, self.down = set(), set()
        self.voters = Fake(excluded=set())
        self.answered_at = float("inf")
        self.kicks = self.heartbeats = 0
        self.got_snapshot = set()
        self.stats, self.disks = {}, {}

    def say(self, peer, **fields):
        self.said[peer], self.disks[peer] = ServerReport(**fields), f"disk-{peer}"

    def reports(self):
        return {i: each for i, each in self.said.items() if each}

    def _reachable(self, only_voters=False):
        voters = intended_voters(self._core.membership.latest)
        return {i for i in self.said if i in voters or not only_voters} - self.silent - self.down

    def reachable_reports(self, only_voters=False):
        return {i: each for i, each in self.reports().items() if i in self._reachable(only_voters)}

    def have_voters_reported(self, since=float("-inf")):
        return self.answered_at > since and self._reachable(True) <= self.reports().keys()

    def counting_servers(self):
        return {"n1", *self._reachable()} - self.voters.excluded

    def responsive_voters(self):
        return self.counting_servers() - {"n1"}

    def heartbeat_stats(self):
        stats = {i: self.stats.get(i, HeartbeatStats(answered_for=1.0)) for i in self.said}
        return {i: stats[i]._replace(report=self.said[i] or ServerReport()) for i in stats}

    def alive(self):
        return sorted({*self.said, *self.silent} - self.down)

    def is_down(self, peer):
        return peer in self.down

    def kick(self):
        self.kicks += 1

    def heartbeat_now(self):
        self.heartbeats += 1

    send_entries, heartbeat_voters = kick, heartbeat_now

    def send_snapshot(self, peer, needs):
        if 0 < needs <= self._core.snapshot.index:
            self.got_snapshot.add(peer)
        return needs <= self._core.snapshot.index

    def states(self):
        failing = self.silent | self.down
        return [
            Peer(i.id, i.address, i.suffrage, failures=int(i.id in failing), **self.fields[i.id])
            for i in self._core.membership.latest.servers
            if i.id in self.said
        ]


class FakeTransfers:
    def __init__(self):
        self.asked, self.current = [], ""

    def target(self):
        return self.current

    def transfer_to(self, peer, _reason):
        self.asked.append(peer.id)

    def hand_over(self, reason):
        self.asked.append(reason)


class FakeCore:
    """Server n1, which has applied its whole log. Its election and shutdown timeouts are 1 s."""

    local_id, metrics, logger = "n1", None, logging.getLogger(__name__)

    def __init__(self, configuration=THREE, length=9, release=""):
        self.runtime = ManualRuntime()
        self.config = Config(local_id="n1", election_timeout=1.0, shutdown_timeout=1.0)
        self.header, self.report = header("n1"), ServerReport()
        self.membership = Fake(latest=configuration, latest_index=1, member_table=dict)
        self.raft_log, self.snapshot = FakeLog(length), NO_ENTRY
        self.raft_log.snapshot_boundary = lambda: self.snapshot
        self.state = Fake(applied_index=length, published=self._published)
        self.state.last_log_index = self.raft_log.last_index
        self.features = Fake(
            sql=None, sessions=None, release=ReleaseTracker(release), supported=Versions()
        )
        self.fsm = Fake(restores=Fake(failure=None), standby=lambda: None, persistent=None)
        self.fsm.timings = Fake(seconds={"snapshot": 0.0, "persist": 0.0, "restore": 0.0})
        self.startup_replay = Fake(is_replaying=lambda: False)
        self.leader_client, self.state.leader_header = Fake(), RPCHeader()
        self.state.leader_report = ServerReport()
        self.snapshotter, self.others = FakeSnapshotter(), FakePeers(self)
        self.peers = self.others.states
        self.own_release, self.sql = ReleaseReport(), sql_control.SQLReport()
        self.appended, self.events = [], []
        self.emit = self.events.append

    def _published(self):
        last = EntryID(1, self.raft_log.last_index())
        return Fake(
            last_snapshot=self.snapshot, last_log=last, configuration=self.membership.latest
        )

    def is_alone(self):
        return not self.membership.latest.has_other_voter("n1")

    def peer_headers(self):
        disks = self.others.disks
        return [replace(header(i), incarnation=disks.get(i, "")) for i in self.peer_reports()]

    def peer_reports(self):
        return self.others.reports()

    peer_releases = Services.peer_releases

    def release_report(self):
        return self.own_release

    def sql_report(self):
        return self.sql

    def dispatch(self, apply):
        log = Log(self.raft_log.last_index() + 1, 1, apply.type, apply.data, apply.extensions)
        self.raft_log.logs.append(log)
        self.appended.append(log)
        return log.index

    def append_no_op(self):
        self.raft_log.logs.append(Log(self.raft_log.last_index() + 1, 1))

    def apply_all(self):
        self.state.applied_index = self.raft_log.last_index()

    def take_snapshot(self):
        self.snapshot = EntryID(1, self.state.applied_index)
