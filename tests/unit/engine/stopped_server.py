"""A stopped server's stores, which can crash at a chosen write."""

from raft import recover_cluster
from raft.config import Config
from raft.consensus.state import CLUSTER_ID_KEY, HardState
from raft.snapshots import InmemSnapshotStore
from raft.testing.fsm import RecordedSnapshot, RecordingFSM
from raft.testing.manual import ManualRuntime
from raft.testing.script import ScriptedNode, ScriptedStore, configuration_entry, entries, servers

BEFORE, AFTER, OTHER = servers("n1", "n2", "n3"), servers("n1", "n4"), servers("n1", "n5")
VOTE = HardState(4, "n2", "n2:1")


class CrashError(BaseException):
    """The process dies here."""


class Crashes:
    """Dies before the write of a given number, 0 for never."""

    def __init__(self, at=0):
        self.at = at
        self.writes = []

    def __call__(self, name):
        self.writes.append(name)
        if len(self.writes) == self.at:
            raise CrashError(name)


class ScriptedSnapshots(InmemSnapshotStore):
    """Tells when a snapshot becomes visible, and counts those thrown away."""

    before_write = staticmethod(lambda _: None)
    cancelled = 0

    def create(self, *arguments, **more):
        sink = super().create(*arguments, **more)
        publish, discard = sink.close, sink.cancel

        def close():
            if not sink._done:
                self.before_write("snapshot")
            publish()

        def cancel():
            self.cancelled += 1
            discard()

        sink.close, sink.cancel = close, cancel
        return sink


class Site:
    """The stores of one stopped server."""

    def __init__(self, *, snapshot=True, log=None, vote=VOTE, cluster_id=b"c1"):
        self.runtime = ManualRuntime()
        self.store = ScriptedStore(self.runtime)
        self.snapshots = ScriptedSnapshots(runtime=self.runtime)
        if snapshot:
            sink = self.snapshots.create(1, 3, 1, BEFORE, 1)
            RecordedSnapshot(entries(2, terms=(1, 1))).persist(sink)
            sink.close()
        if log is None:
            log = [configuration_entry(1, 1, BEFORE), *entries(2, terms=(1, 1, 1, 2, 2))]
        if log:
            self.store.store_logs(log)
        if vote is not None:
            vote.save(self.store)
        if cluster_id is not None:
            self.store.set(CLUSTER_ID_KEY, cluster_id)
        self.store.writes.clear()

    def recover(self, configuration=AFTER, *, fsm=None, crash_at=0, **more):
        crashes = Crashes(crash_at)
        self.store.before_write = self.snapshots.before_write = crashes
        try:
            recover_cluster(
                Config(local_id="n1"),
                fsm or RecordingFSM(),
                self.store,
                self.store,
                more.pop("snapshots", self.snapshots),
                configuration,
                **more,
            )
        finally:
            self.store.before_write = self.snapshots.before_write = lambda _: None
        return crashes.writes

    def node(self):
        return ScriptedNode(store=self.store, snapshots=self.snapshots, runtime=self.runtime)

    def contents(self):
        store = self.store
        snapshots = [(m.index, m.term, m.configuration) for m in self.snapshots.list()]
        return (dict(store._logs), dict(store._values), dict(store._integers), snapshots)

    def cluster_id(self):
        return self.store.get(CLUSTER_ID_KEY).decode()
