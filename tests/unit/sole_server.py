"""A whole `Raft` node that is its own cluster. It runs in virtual time, on stores in memory."""

from raft import Config, Raft, recover_cluster
from raft.consensus.bootstrap import write_initial_state
from raft.persistent import PersistentFSM
from raft.snapshots import InmemSnapshotStore
from raft.testing.fsm import RecordingFSM
from raft.testing.manual import ManualRuntime
from raft.testing.script import ScriptedStore, ScriptedTransport, servers

ALONE = servers("n1")


class Transport(ScriptedTransport):
    is_closed = False

    def close(self):
        self.is_closed = True


class Machine(RecordingFSM):
    def digest(self):
        return b" ".join(self.commands())


class OnDisk(RecordingFSM, PersistentFSM):
    """Stands for its files too, so a test passes the same object to each start."""

    position, closings = None, 0

    def apply(self, log):
        result = super().apply(log)
        self.position = self.position_after(log)
        return result

    def load_position(self):
        return self.position

    def store_position(self, position):
        self.position = position

    def close(self):
        self.closings += 1


def raiser(error):
    def fail(*_):
        raise error

    return fail


class SoleServer:
    """With a `folder`, the node keeps its record of results across restarts."""

    def __init__(self, folder=None, cluster_id="c1"):
        self.runtime = ManualRuntime()
        self.store = ScriptedStore(self.runtime)
        self.snapshots = InmemSnapshotStore(runtime=self.runtime)
        self.snapshots._results_path = folder and folder / "raft.results"
        self.stores = self.store, self.store, self.snapshots
        write_initial_state(self.store, self.store, ALONE, cluster_id)

    def start(self, fsm=None, transport=Transport, **settings):
        self.fsm, self.transport = fsm or Machine(), transport(self.runtime, "n1:1")
        config = Config(local_id="n1", shutdown_timeout=1.0, **settings)
        self.node = Raft(config, self.fsm, *self.stores, self.transport, runtime=self.runtime)
        self.core = self.node._core
        self.runtime.advance(0.2)
        return self.node

    def stop(self):
        self.node.shutdown().result(60)

    def stop_without_sealing(self):
        self.core.request_shutdown()
        self.stop()

    def run(self, *commands, fsm=None, seals=True, **settings):
        """Start, apply the commands and stop. Return the findings from before the stop."""
        node = self.start(fsm, **settings)
        for command in commands:
            node.apply(command).exception(1)
        findings = " ".join(node.explain())
        (self.stop if seals else self.stop_without_sealing)()
        return findings

    def recover(self, fsm=None, configuration=ALONE, **settings):
        config = Config(local_id="n1", **settings)
        recover_cluster(config, fsm or Machine(), *self.stores, configuration)
