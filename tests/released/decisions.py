"""Check that a release and this checkout decide alike for every command of the shared parts.

Old and new servers apply the same log while a cluster is upgraded, and send each other snapshots.
If they decide differently, their states diverge. The check has three stages:

1. The release generates histories, and records its answers and snapshots.
2. This checkout replays them, and must give the same answers. In half of the histories, it
   continues from the release's snapshot at each checkpoint.
3. The release restores the snapshots of this checkout, and must find its own state in them.

Each stage runs this module in a process of its own, so it uses only names that releases promise.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import cbor2

from raft import Log, LogType
from raft.shared import SharedMachine
from tests.released.histories import REQUIRED, REQUIRED_V4, SESSIONS, History
from tests.released.nodes import ROOT, spawn

# The number of histories and their length, by the release's newest version of the shared parts.
SIZES = {1: (8, 3000), 3: (4, 2000), 4: (4, 3000)}
_MIN_REACHED = 10  # times that each required outcome must occur

Event = tuple[Any, ...]
Trace = list[tuple[Event, Any]]  # each event of a history, with its encoded answer


class Server:
    """Applies events to a `SharedMachine`, as a node does."""

    def __init__(self) -> None:
        self.machine = SharedMachine()
        self.trace: Trace = []

    def handle(self, *event: Any) -> Any:
        """Add an event to the trace, and return its answer or its exception."""
        try:
            answer = getattr(self, event[0])(*event[1:])
            encoded = cbor2.dumps(answer)  # as a client gets it
        except Exception as error:  # noqa: BLE001 - its class counts, and its text may change
            answer, encoded = error, cbor2.dumps(f"raised {type(error).__name__}")
        self.trace.append((event, encoded))
        return answer

    def apply(self, index: int, term: int, data: bytes, extensions: bytes, at: int) -> Any:
        return self.machine.apply(Log(index, term, LogType.COMMAND, data, extensions, at))

    def query(self, question: bytes) -> Any:
        answer = self.machine.query(question)
        name = _decode(question)[0]
        if name == "runs":  # a restore changes their order
            return sorted(answer, key=lambda run: run[0])
        if name == "functions":
            local = {"events": None, "ready_since": None}  # metrics, which a restore changes
            return {function: each | local for function, each in answer.items()}
        if name == "sizes":  # 8be7f14 also lists some empty parts
            return [answer["bytes"], sorted(each for each in answer["keys"].items() if each[1])]
        return answer

    def use(self, version: int) -> None:
        self.machine.fsm.use(version)

    def leader(self) -> list[Any]:
        """Return the commands that a leader writes by itself, which its followers must know."""
        parts, session = self.machine.fsm, SESSIONS[0].encode()
        wake = parts.wake()
        after_restore = [parts.behind_restore(token, 5000) for token in (1, 10)]
        return [wake and wake.command, parts.farewell(session), parts.absence(b"n1"), after_restore]

    def snapshot(self) -> bytes:
        sink = io.BytesIO()
        self.machine.snapshot().persist(sink)
        return sink.getvalue()

    def restore(self, snapshot: bytes) -> None:
        self.machine.restore(io.BufferedReader(io.BytesIO(snapshot)))


# ---- the stages ----


def generate() -> tuple[list[Trace], Counter[str]]:
    """Return the traces of the release, and what they reach if it has durable functions."""
    newest = getattr(SharedMachine().fsm, "newest", 1)
    traces, reached = [], Counter[str]()
    count, length = SIZES[newest]
    for seed in range(count):
        server = Server()
        history = History(seed, server.handle)
        history.run(length, newest)
        traces.append(server.trace)
        reached += history.reached
    if newest >= 3:
        server = Server()
        History(0, server.handle).run_to_limits(newest)
        traces.append(server.trace)
    return traces, reached


def replay(traces: list[Trace]) -> tuple[list[str], list[tuple[str, bytes, bytes]]]:
    """Return the first difference in each history, and the snapshots of both sides until then."""
    found, snapshots = [], []
    for seed, trace in enumerate(traces):
        server, last = Server(), ""
        for event, expected in trace:
            answer = server.handle(*event)
            last = event if event[0] == "apply" else last
            if isinstance(answer, bytes) and event[0] == "snapshot":
                theirs = cbor2.loads(expected)
                snapshots.append((f"history {seed}, after entry {last[1]}", theirs, answer))
                if seed % 4 >= 2:
                    server.restore(theirs)
            elif (encoded := server.trace[-1][1]) != expected:
                what = _describe(last) + ("" if event is last else f", then {_describe(event)}")
                was, now = cbor2.loads(expected), cbor2.loads(encoded)
                found.append(f"history {seed}, {what}: was {was!r:.150}, is {now!r:.150}")
                break
    return found, snapshots


def read_back(snapshots: list[tuple[str, bytes, bytes]]) -> list[str]:
    """Return the first snapshot of this checkout in which the release finds another state."""

    def rewritten(snapshot: bytes) -> list[Any]:
        server = Server()
        server.restore(snapshot)
        reader = io.BytesIO(server.snapshot())
        sessions, (head, *rows) = _read_table(reader), _read_table(reader)
        # The order of the keys in a part matters, but not the order of the parts.
        return [sessions, head, sorted(rows, key=lambda row: str(row[0]))]

    for where, old, new in snapshots:
        if old != new and rewritten(old) != rewritten(new):
            return [f"{where}: the release finds another state in a snapshot of this checkout"]
    return []


def _read_table(reader: io.BytesIO) -> list[Any]:
    """Read a table of a released snapshot: a header line, then lists of rows with their sizes."""
    reader.readline()
    rows = []
    while size := int.from_bytes(reader.read(4)):
        rows += cbor2.loads(reader.read(size))
    return rows


def _decode(data: bytes) -> Any:
    return cbor2.loads(data.partition(b"\n")[2])


def _describe(event: Event) -> str:
    data = {"apply": event[3:4], "query": event[1:2]}.get(event[0], [b""])[0]
    return repr(_decode(data))[:150] if data else event[0]


def _in_process(sources: Path, stage: Any, *arguments: Any) -> Any:
    with spawn(sources, "tests.released.decisions", stage.__name__, text=False) as process:
        out, errors = process.communicate(pickle.dumps(arguments))
    if process.returncode:
        raise RuntimeError(f"{stage.__name__}: {errors.decode().strip().splitlines()[-1]}")
    return pickle.loads(out)


def compare(released: Path) -> tuple[str, list[str]]:
    """Return the figures of the check in a sentence, and the differences that it found."""
    traces, reached = _in_process(released, generate)
    found, snapshots = _in_process(ROOT, replay, traces)
    found += _in_process(released, read_back, snapshots)
    commands = sum(event[0] == "apply" for trace in traces for event, _ in trace)
    figures = f"{commands} commands, {len(snapshots)} snapshots"
    if reached:
        has_v4 = any(event == ("use", 4) for event, _ in traces[0])
        required = f"{REQUIRED}, {REQUIRED_V4}" if has_v4 else REQUIRED
        counts = {name.strip(): reached[name.strip()] for name in required.split(",")}
        found += [
            f"the histories reach {name!r} only {count} times"
            for name, count in counts.items()
            if count < _MIN_REACHED
        ]
        figures += "; " + ", ".join(f"{name} {count}" for name, count in counts.items())
    return figures, found


if __name__ == "__main__":
    result = globals()[sys.argv[1]](*pickle.load(sys.stdin.buffer))
    pickle.dump(result, sys.stdout.buffer)
