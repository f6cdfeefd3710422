"""Applies commands to a `SharedFSM` without a node."""

import io
from typing import Any

from raft.encoding.values import dump_value
from raft.interfaces import take_fsm_snapshot
from raft.shared.fsm import commands as c
from raft.shared.fsm import retired
from raft.shared.fsm.commands import RUNS_PREFIX, V1_PREFIX
from raft.shared.fsm.machine import SharedFSM
from raft.shared.fsm.run_commands import (
    CANCEL_STEP,
    message_signal,
)
from raft.shared.fsm.run_store import RunRecord
from raft.types import Log, LogType

SECOND = 10**9


def packed(table: Any) -> bytes:
    sink = io.BytesIO()
    take_fsm_snapshot(table).persist(sink)
    return sink.getvalue()


TTL = 15 * SECOND
MOSTS = {"f": 1, "g": 0}


def make_table():
    table = SharedFSM()
    table.use(3)
    return table


class Machine:
    """A table of version 3, and the log that it applies."""

    def __init__(self):
        self.table, self.index, self.now = make_table(), 0, 1_700_000_000 * SECOND
        self.tick()

    def apply(self, data, after=0.0, session="n1/1-aa"):
        self.index, self.now = self.index + 1, self.now + round(after * SECOND)
        self.log = Log(
            self.index, 1, LogType.COMMAND, data, f"once/{session}/1/1".encode(), self.now
        )
        return self.table.apply(self.log)

    def do(self, *command, **how):
        return self.apply(RUNS_PREFIX + dump_value(command), **how)

    def tick(self, after=0.0):
        self.apply(V1_PREFIX + dump_value(["delete", "", [], None]), after)

    def leave(self, *who, after=0.0):
        self.apply(V1_PREFIX + dump_value(["leave", *who]), after)

    def ask(self, *question):
        return self.table.query(V1_PREFIX + dump_value(question))

    def start(self, function="g", key="", digest=b"", remember=0, parent=0):
        return self.do("start", function, key, digest, b"", 0, 0, remember, parent)

    def take(self, worker=-1, home=0, **how):
        self.do("work", worker, "me", MOSTS, TTL, home, list(self.table.runs.store.runs), **how)
        found = self.do("next", worker, None)
        return RunRecord(*found) if isinstance(found, list) else None

    def report(self, run, state, delay=SECOND, awaits="", alarm="", result=b""):
        return self.do(
            "report", run.number, run.version, state, delay, 1, awaits, alarm, result, ""
        )

    def run(self, number):
        return self.table.runs.store.runs.get(number)


DAY = 86400 * SECOND


class MachineV4(Machine):
    def __init__(self):
        super().__init__()
        self.table.use(4)

    def send(self, command, **how):
        return self.apply(c.encode(command), **how)

    def stop(self, number):
        return self.send(c.StopRun(number, b"cancelled", "cancelled", DAY))

    def interrupt(self, number):
        return self.send(c.InterruptRun(number, b"cancelled", "cancelled", DAY))

    def record(self, run, name="charge", position=0):
        return self.send(c.RecordStep(run.number, run.version, position, name, b"v"))

    def begin(self, function="g", **how):
        self.start(function, **how)
        return self.take()

    def steps(self, run):
        return [name for name, _, _ in self.run(run.number).steps]


def restored(table):
    other = SharedFSM()
    other.use(4)
    other.restore(io.BufferedReader(io.BytesIO(packed(table))))
    return other


def draw_command(chance, runs, now):
    """Return a command of either version that probably applies to one of `runs`."""
    pick, nobody = chance.choice, [RunRecord(1, "", "", b"", 0, 0)]
    number = pick(runs or nobody).number
    owned = pick([each for each in runs if each.worker] or nobody)
    signal = pick(["answer a", message_signal("m", 1), message_signal("m", 2), f"run {number}"])
    worker, delay = pick([-1, -2]), pick([0, SECOND, 20 * SECOND])
    state = pick(["ready", "waiting", "waiting", "done", "failed"])
    wait = pick([("", ""), ("", "sleep"), (signal, "timeout")])
    start = c.StartRun(pick("fg"), pick(["", "x"]), b"", b"", pick([0, SECOND]), 0, SECOND, number)
    at = now - now % (5 * SECOND)
    due = pick("fg"), pick(["every 5", "other"]), str(at), dump_value([[], {}, at]), at
    frequent = [
        start,
        c.RenewWorker(worker, "me", MOSTS, TTL, 0, pick([[], [owned.number]])),
        c.ClaimRun(worker, None),
        c.ClaimRun(worker, None),
        c.RecordStep(owned.number, owned.taken, len(owned.steps), pick(["", "s"]), b"v"),
        c.ReportRun(owned.number, owned.taken, state, delay, 1, *wait, b"r", ""),
    ]
    rare = [
        c.ExchangeWork(worker, [frequent[-2]], pick([[], [frequent[-1]]]), pick([0, 3])),
        c.EnableV4(),
        c.SignalRun(number, signal, b"v"),
        c.SignalWaitingRun(number, signal, b"v"),
        *[c.SendMessage(number, "m", b"v", pick([b"", b"k", b"l"]))] * 2,
        retired.CancelRun(number, b"c", "c", delay),
        *[c.StopRun(pick([number, owned.number]), b"c", "c", delay)] * 2,
        *[c.InterruptRun(pick([number, owned.number]), b"c", "c", delay)] * 2,
        c.RetryRun(number, pick([None, 0])),
        c.RewindRun(number, pick([0, 1]), b"n"),
        c.DeleteRun(number, pick([False, True])),
        c.RemoveWorker(worker),
        retired.StartScheduledRun(*due),
        c.ReportDueTime(*due, at + 5 * SECOND, "UTC", 0, pick([False, True]), worker),
        c.RemoveSchedule(pick("fg")),
    ]
    return pick(frequent * 3 + rare)


def check_invariants(store):
    runs = store.runs.values()
    assert sum(bool(run.worker) for run in runs if run.function == "f") <= MOSTS["f"]
    assert store.bytes == sum(run.estimated_size() for run in runs)
    for run in runs:
        assert not run.worker or run.worker in store.workers
        assert not run.cancel_pending or run.state == "running"
        assert [name for name, _, _ in run.steps].count(CANCEL_STEP) <= 1
