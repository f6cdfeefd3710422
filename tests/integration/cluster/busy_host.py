"""A single node with a client, and a state machine that a test can hold up."""

import threading
from concurrent.futures import ThreadPoolExecutor

from raft import RaftClient, ResultTimeoutError
from raft.endpoint import Endpoint
from raft.metrics import InmemSink
from raft.testing.cluster import SCALE, Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT

BRIEFLY = 0.05  # the timeout of a request that must not get its turn
ROWS = [b"row %d" % number for number in range(100)]  # more than a new leader's window


def refuse_early(monkeypatch):
    """Leave a refusal half of a timeout to reach its caller, and return such a timeout.

    The usual margin of at most 0.1 s is too short for a busy test machine.
    """
    monkeypatch.setattr("raft._deadlines._REPLY_SHARE", 0.5)
    monkeypatch.setattr("raft._deadlines.MAX_REPLY_SECONDS", WAIT_TIMEOUT)
    return 0.6 * SCALE


class Gated(RecordingFSM):
    """The command and the query `wait` block until `gate` is set. A `slow` query takes 30 ms."""

    def __init__(self):
        super().__init__()
        self.gate, self.is_waiting, self.work = threading.Event(), threading.Event(), []

    def run(self, request):
        self.work.append(request)
        if request == b"wait":
            self.is_waiting.set()
            self.gate.wait(WAIT_TIMEOUT)
        threading.Event().wait(0.03 if request == b"slow" else 0.0)

    def apply(self, log):
        self.run(log.data)
        return super().apply(log)

    def query(self, question):
        self.run(question)


class Host:
    def __init__(self, stack, path, wrap):
        self.machine, self.sink, self.path = Gated(), InmemSink(), path
        cluster = Cluster(1, make_fsm=lambda: wrap(self.machine), configure=self.configure)
        self.node = stack.enter_context(cluster).leader().node
        self.workload = self.node._core.fsm.workload
        self.endpoint = stack.enter_context(Endpoint(self.node, path))
        self.client = stack.enter_context(RaftClient(path))
        self.pool = stack.enter_context(ThreadPoolExecutor(16))
        stack.callback(self.machine.gate.set)
        self.client.call(b"first", WAIT_TIMEOUT)

    def configure(self, config):
        config.metrics = self.sink

    def block(self, method):
        """Keep the FSM thread busy."""
        self.pool.submit(method, b"wait", WAIT_TIMEOUT)
        assert self.machine.is_waiting.wait(WAIT_TIMEOUT)

    def start_shedding(self):
        """Let a command time out in the log. Only then does a blocked node trust its estimate."""
        runner = self.node._core.fsm
        late = self.node.apply(b"timed out", within=WAIT_TIMEOUT)
        wait_for(late.index, WAIT_TIMEOUT)
        runner.expire(late)  # a short deadline could pass before the command reaches the log
        assert isinstance(late.exception(0), ResultTimeoutError), late.exception(0)
        wait_for(lambda: runner.is_too_far_behind(BRIEFLY), WAIT_TIMEOUT)

    def fill_window(self):
        """Block the node, and send `ROWS`, so that later commands must wait in the line."""
        self.block(self.node.call)
        before = self.node.last_index()
        futures = [self.node.apply(row) for row in ROWS]
        wait_for(
            lambda: self.node.last_index() - before + self.waiting() == len(ROWS), WAIT_TIMEOUT
        )
        assert self.waiting()
        return futures

    def waiting(self):
        return self.node._core.leadership.hooks.commands.waiting()

    def finish(self):
        """Unblock the node. Return the commands that it has then applied after `wait`."""
        self.machine.gate.set()
        self.node.barrier().result(WAIT_TIMEOUT)
        return self.machine.commands()[2:]

    def shed_counts(self):
        counters = [each.counters.items() for each in self.sink.intervals()]
        return {labels for some in counters for (name, labels), _ in some if "fsm.shed" in name}
