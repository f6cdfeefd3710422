"""Executes the attempts of a run one at a time, without a node, threads or real time."""

from raft.runtime import THREADS
from raft.shared import Shared, step_key
from raft.shared.durable.checks.source import read_application
from raft.shared.durable.replay.execution import Attempt
from raft.shared.fsm.commands import ClaimRun, RenewWorker
from raft.shared.fsm.machine import SharedFSM
from raft.shared.fsm.run_store import RunRecord
from raft.types import Log, LogType

_WORKER = -1


def record_no_fingerprints(monkeypatch):
    """Let runs begin as under 0.9.0, so that other arguments cause only a warning."""
    monkeypatch.setattr("raft.shared.durable.replay.history.has_fingerprints", lambda _: False)


class Driver:
    """A state machine, a client and a worker for one run."""

    def __init__(self):
        self.fsm, self._index = SharedFSM(), 0
        self.fsm.use(self.fsm.newest)
        self.shared = Shared(self)
        self.findings, self.acts, self.keys = [], [], []

    def call(self, command, timeout=None):
        self._index += 1
        stamp = 1_700_000_000 * 10**9 + 1000 * self._index
        return self.fsm.apply(Log(self._index, 1, LogType.COMMAND, command, b"", stamp))

    def query(self, question, timeout=None, **_):
        return self.fsm.query(question)

    def steps(self):
        """Return two steps that note their calls: `act`, and `fail`, which first raises."""

        def act(what, *_):
            self.acts.append(what)
            self.keys.append(step_key())
            return what

        def fail(what, times, error=ConnectionError):
            if self.acts.count(act(what)) <= times:
                raise error(what)
            return what

        return act, fail

    def deploy(self, function, *, is_wrapped=True, **options):
        """Define the function. The wrapper lets any function replace it, but hides annotations."""
        code = (lambda *args: function(*args)) if is_wrapped else function
        self._function = self.shared.durable(code, name="f", **options)
        read_application([self._function])

    def start(self, function, *args, **options):
        self.deploy(function, **options)
        self._send(RenewWorker(_WORKER, "", {"f": 0}, 10**18, 0, []))
        self.run = self._function.start(*args)
        return self.run

    def _send(self, command):
        return self.shared._parts.apply_run_command(command)

    @property
    def record(self):
        return self.fsm.runs.store.runs[self.run.number]

    def claim(self):
        """Take the run, after moving the clock to its timer."""
        if self.record.state == "waiting":
            keyspace = self.fsm.keyspace
            keyspace.clock = keyspace.clock._replace(now=self.record.due)
        return RunRecord(*self._send(ClaimRun(_WORKER, None)))

    def attempt(self, stop_after=None):
        """Execute one attempt. The worker stops once the run has `stop_after` records."""

        def is_stopping():
            return len(self.record.steps) == stop_after

        run, parts = self.claim(), self.shared._parts
        attempt = Attempt(run, self._function, THREADS.elapsed() + 3600, parts, print, is_stopping)
        attempt.on_finding = self.findings.append
        if (report := attempt.execute()) is not None:
            self._send(report)
        return self.run.look()

    def finish(self):
        """Execute attempts until the run ends, or waits for a signal or for other code."""
        for _ in range(100):
            info = self.attempt()
            is_stuck = "other code" in info.why or (info.state == "waiting" and not self.record.due)
            if is_stuck or info.state in ("done", "failed"):
                return info
        raise AssertionError("the run does not end")

    def execute(self, function, *args, **options):
        self.start(function, *args, **options)
        return self.finish()

    def strip_marks(self):
        """Make the run's records look as if a worker of 0.1.0 had written them."""
        steps = tuple((name, at, data and b"\x82\x00\xf6") for name, at, data in self.record.steps)
        self.fsm.runs.store.put(self.record._replace(steps=steps))

    def kinds(self):
        return [finding.kind for finding in self.findings]
