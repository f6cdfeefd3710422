"""Check that this checkout decides as a release did, for every command of the shared parts.

A record has random histories with the release's answers and snapshots. A replay must give the same
answers, and reach the same states. Half of the histories continue from the release's snapshot at
each checkpoint.
"""

import io
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import cbor2

from raft import Log, LogType
from raft.shared import SharedMachine
from tests.released.histories import REQUIRED, SESSIONS, History

_HISTORIES, _LENGTH = 4, 3000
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


def record() -> list[Trace]:
    """Generate histories, and fail if they rarely reach one of the outcomes that matter."""
    newest = SharedMachine().fsm.newest
    traces, reached = [], Counter[str]()
    for seed in range(_HISTORIES):
        server = Server()
        history = History(seed, server.handle)
        history.run(_LENGTH, newest)
        traces.append(server.trace)
        reached += history.reached
    rare = [name for name in map(str.strip, REQUIRED.split(",")) if reached[name] < _MIN_REACHED]
    assert not rare, f"the histories rarely reach {rare}"
    server = Server()
    History(0, server.handle).run_to_limits(newest)
    return [*traces, server.trace]


def _first_difference(trace: Trace, *, restores: bool) -> str:
    server, last = Server(), ()
    for event, expected in trace:
        answer = server.handle(*event)
        last = event if event[0] == "apply" else last
        if isinstance(answer, bytes) and event[0] == "snapshot":
            theirs = cbor2.loads(expected)
            if answer != theirs and _state_in(answer) != _state_in(theirs):
                return f"after entry {last[1]}, the state is not that of the release's snapshot"
            if restores:
                server.restore(theirs)
        elif (encoded := server.trace[-1][1]) != expected:
            what = _describe(last) + ("" if event is last else f", then {_describe(event)}")
            was, now = cbor2.loads(expected), cbor2.loads(encoded)
            return f"{what}: was {was!r:.150}, is {now!r:.150}"
    return ""


def check_decisions(_: Path, traces: list[Trace]) -> Iterator[str]:
    for seed, trace in enumerate(traces):
        if difference := _first_difference(trace, restores=seed % 4 >= 2):
            yield f"history {seed}, {difference}"


def _state_in(snapshot: bytes) -> list[Any]:
    """Return the state in a snapshot of any version, in a form that can be compared."""
    server = Server()
    server.restore(snapshot)
    reader = io.BytesIO(server.snapshot())
    sessions, (head, *rows) = _read_table(reader), _read_table(reader)
    # The order of the keys in a part matters, but not the order of the parts.
    return [sessions, head, sorted(rows, key=lambda row: str(row[0]))]


def _read_table(reader: io.BytesIO) -> list[Any]:
    """Read a table of a snapshot: a header line, then lists of rows with their sizes."""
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
