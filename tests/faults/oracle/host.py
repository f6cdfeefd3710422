"""A process that executes attempts for the oracle.

No node runs. Each process applies the same log to a state machine of its own, and the log clock
jumps to the next timer whenever no run is ready. The process reads pickled `Turn` records from its
standard input, and answers each with a `TurnResult`.
"""

import linecache
import logging
import pickle
import random
import re
import sys
from pathlib import Path
from typing import Any

import cbor2

import raft.shared
from raft.runtime import THREADS
from raft.shared.durable.replay.execution import Attempt
from raft.shared.fsm.machine import SharedFSM
from raft.shared.fsm.run_store import RunRecord
from raft.types import Log, LogType
from tests.faults.oracle import world
from tests.faults.oracle.protocol import Turn, TurnResult

_RUNS_PREFIX = b"\0raft.shared 3\n"
_WORKER = -1
_WORKER_TTL = 10**18  # nanoseconds; outlasts all jumps of the clock
_API = "step", "step_key", "sleep", "wait_for", "receive", "changed", "RunFailedError"


class Node:
    """Stands in for a `Raft` node."""

    def __init__(self) -> None:
        self.fsm = SharedFSM()
        self.fsm.use(self.fsm.newest)
        self.log: list[tuple[bytes | int, Any]] = []  # commands or clock jumps, with their results
        self.keyspace = self.fsm.keyspace
        self.runs = self.fsm.runs.store.runs

    def call(self, command: bytes | int, timeout: float | None = None) -> Any:
        result, index = None, len(self.log) + 1
        if isinstance(command, int):
            self.keyspace.clock = self.keyspace.clock._replace(now=command)
        else:
            stamp = 1_700_000_000 * 10**9 + 1000 * index
            result = self.fsm.apply(Log(index, 1, LogType.COMMAND, command, b"", stamp))
        self.log.append((command, result))
        return result

    def query(self, question: bytes, timeout: float | None = None, **_: object) -> Any:
        return self.fsm.query(question)

    def send(self, *command: Any) -> Any:
        return self.call(_RUNS_PREFIX + cbor2.dumps(command))


class Host:
    """A server, a worker and a client for one run of a program."""

    def __init__(self) -> None:
        self._node, self._path = Node(), ""

    def _load(self, path: str) -> None:
        def child(*args: Any) -> Any:
            return raft.shared.step(world.act_in_child, *args)

        self._path, self._shared = path, raft.shared.Shared(self._node)
        children = child, world.bill, world.queued
        self._functions = {f.__name__: self._shared.durable(f, tries=world.TRIES) for f in children}
        names = {name: getattr(raft.shared, name) for name in _API} | self._functions
        names["clock"] = lambda: self._node.keyspace.clock.now / 1e9
        main = world.load(path, Path(path).read_text(), names)
        self._functions["main"] = self._shared.durable(main, tries=world.TRIES)

    def take_turn(self, turn: Turn) -> TurnResult:
        """Catch up with the log, and execute one attempt."""
        node = self._node
        for command, expected in turn.entries:
            if (result := node.call(command)) != expected:
                return TurnResult([], [], 0, ("diverged", (command, expected, result)), False)
        if turn.path != self._path:
            self._load(turn.path)
        world.effects[:], self._slow_waits, known = turn.effects, turn.slow_waits, len(node.log)
        if not known:
            node.send("work", _WORKER, "", dict.fromkeys(self._functions, 0), _WORKER_TTL, 0, [])
            self._functions["main"].start(*world.arguments()).answer("early", "early")
        run = self._shared.run(min(node.runs))
        if all(each.state != "ready" for each in node.runs.values()):
            self._end_wait(run)
        world.import_plugin()
        if turn.is_new_process:
            del sys.modules[world.PLUGIN]
        random.seed(len(node.log))  # for the pauses between tries, and for timestamps
        if (claimed := node.send("next", _WORKER, None)) is not True:
            self._attempt(RunRecord(*claimed), turn.max_records)
        record = node.runs[run.number]
        end = None if record.state == "ready" or record.alarm else _describe_end(run.look())
        effects = world.effects[len(turn.effects) :]
        return TurnResult(node.log[known:], effects, self._slow_waits, end, bool(record.error))

    def _end_wait(self, run: Any) -> None:
        """Send what the run waits for, or move the clock to the next timer. See `plain.Inputs`."""
        record = self._node.runs[run.number]
        name = record.awaits.removeprefix("answer ")
        self._slow_waits += "slow" in name
        if name == "go" or name.startswith("review"):
            run.answer(name, "go" if name == "go" else "no")
        elif name == "cancel":
            run.cancel(cleanup=True)
        elif "inbox" in name:
            sent = sum("inbox" in each for each in record.answers)
            run.send("inbox", sent + 1)
            run.send("inbox", sent + 2)
        elif "slow" in name and self._slow_waits % 2 == 0:
            run.send("slow", self._slow_waits)
        else:
            timers = [each.due for each in self._node.runs.values() if each.state == "waiting"]
            self._node.call(min(filter(None, timers)))
            if name.startswith("late"):
                run.answer(name, "too late")

    def _attempt(self, record: Any, max_records: float) -> None:
        """Execute a run, and stop like a worker in a deployment after `max_records` commands."""
        node, function = self._node, self._functions[record.function]
        limit = len(node.log) + max_records

        def is_stopping() -> bool:
            return len(node.log) >= limit

        now = THREADS.elapsed() + 3600  # so that a slow machine causes no renewal of the lease
        parts = self._shared._parts
        attempt = Attempt(record, function, now, parts, _reraise, is_stopping)
        parts.apply_run_command(attempt.execute())


def _reraise(error: Exception) -> None:
    raise error


def _describe_end(info: Any) -> tuple[str, Any] | None:
    if re.search("StepError|waits for other code", info.why):
        return "stopped", info.why
    if info.state == "failed":
        return "failed", "cancelled" if "cancelled" in info.why else world.classify(info.result)
    return ("done", info.result) if info.state == "done" else None


def main() -> None:
    """Take turns until the input ends."""
    logging.disable()
    host = Host()
    while sys.stdin.buffer.peek(1):
        turn = pickle.load(sys.stdin.buffer)
        if turn.is_first:
            linecache.clearcache()
            host = Host()
        pickle.dump(host.take_turn(turn), sys.stdout.buffer)
        sys.stdout.flush()


if __name__ == "__main__":
    main()
