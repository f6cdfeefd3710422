"""A benchmark node that uses this library, and generates and measures its own load.

It reads requests from stdin and writes responses to stdout, as one JSON value per line. The
Go program in `hashicorp` uses the same protocol.
"""

import argparse
import json
import logging
import os
import resource
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

from raft import Config, Configuration, Log, Raft, Server, SnapshotReader, SnapshotSink
from raft.errors import OutcomeUnknownError
from raft.futures import Future
from raft.interfaces import LogStore
from raft.snapshots import FileSnapshotStore
from raft.stores import SegmentLog
from raft.transport import TCPTransport
from raft.transport.hashicorp import HashicorpTransport
from raftsqlite import SQLiteStore

TIMEOUT = 30.0  # seconds to wait for any one operation
_CHUNK_SIZE = 1 << 20  # bytes per snapshot read or write
_WRITE_INTERVAL = 0.002  # default seconds between the writes of `Writer`

Operation = Callable[[bytes], Any]
"""A function that performs one operation, and blocks until it completes."""
Submit = Callable[[bytes], Callable[[], Any]]
"""A function that submits one operation, and returns a callable that waits for its result."""
Handlers = dict[str, Callable[[dict[str, Any]], Any]]
"""Request handlers by name. Each handler receives the decoded JSON request."""


class CountingFSM:
    """A minimal state machine that counts commands, so that benchmarks measure only the library.

    `snapshot_bytes` pads its snapshots to simulate a large state.
    """

    def __init__(self, snapshot_bytes: int = 0) -> None:
        self.count = 0
        self._padding = snapshot_bytes

    def apply(self, log: Log) -> int:
        """Count a command."""
        self.count += 1
        return self.count

    def query(self, _: bytes) -> int:
        """Return the count."""
        return self.count

    def snapshot(self) -> CountingFSM:
        """Return the state machine itself, which also acts as its own snapshot."""
        return self

    def persist(self, sink: SnapshotSink) -> None:
        """Write the count to `sink`, followed by the padding."""
        sink.write(b"%-20d" % self.count)
        for _ in range(0, self._padding, _CHUNK_SIZE):
            sink.write(bytes(_CHUNK_SIZE))

    def release(self) -> None:
        """Do nothing, because the snapshot holds no resources."""

    def restore(self, reader: SnapshotReader) -> None:
        """Load the count from a snapshot, and discard the padding."""
        self.count = int(reader.read(20))
        while reader.read(_CHUNK_SIZE):
            pass


def make_parser() -> argparse.ArgumentParser:
    """Return a parser for the command-line options that the Go program has too."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--node", required=True)
    parser.add_argument("--addresses", type=json.loads, required=True)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--snapshot-bytes", type=int, default=0)
    parser.add_argument("--joins", action="store_true", help="wait to be added to a cluster")
    return parser


def main(
    kind_of_store: type[SQLiteStore] = SQLiteStore, more: Callable[[Raft], Handlers] = lambda _: {}
) -> None:
    """Run one node until stdin closes. `more` returns additional request handlers."""
    parser = make_parser()
    parser.add_argument("--one-core", action="store_true")
    parser.add_argument(
        "--segment-log", action="store_true", help="use SegmentLog instead of SQLite"
    )
    parser.add_argument("--go", action="store_true", help="speak the protocol of hashicorp/raft")
    parser.add_argument("--lease-reads", action="store_true")
    parser.add_argument("--keep-log", action="store_true", help="take snapshots only on request")
    parser.add_argument("--window", type=int, default=Config("").max_inflight_appends)
    parser.add_argument("--log", action="store_true", help="write log messages to a file")
    parser.add_argument("--switch-interval", type=float, default=sys.getswitchinterval())
    options = parser.parse_args()
    sys.setswitchinterval(options.switch_interval)
    addresses: dict[str, str] = options.addresses
    first = min(addresses)
    # Pin the process as docs/performance.md recommends. The first node becomes the leader, so it
    # gets a core to itself.
    if options.one_core:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[0] if options.node == first else cores[-1]})
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    configuration = Configuration([Server(i, a) for i, a in addresses.items()])
    options.folder.mkdir(parents=True, exist_ok=True)
    if options.log:
        form = "%(asctime)s %(levelname)s %(message)s"
        logging.basicConfig(filename=options.folder / "log", level=logging.INFO, format=form)
    with ExitStack() as opened:
        store = opened.enter_context(kind_of_store(options.folder / "raft.db"))
        logs: LogStore = store
        if options.segment_log:
            logs = opened.enter_context(SegmentLog(options.folder / "log", store))
        snapshots = FileSnapshotStore(options.folder, retain=1)
        kind = HashicorpTransport if options.go else TCPTransport
        transport = kind(addresses[options.node], unprotected=True)  # as the Go servers are
        config = Config(
            options.node, lease_reads=options.lease_reads, max_inflight_appends=options.window
        )
        if options.keep_log:
            config.snapshot_threshold = 1 << 40
        fsm = CountingFSM(options.snapshot_bytes)
        with Raft(config, fsm, logs, store, snapshots, transport) as node:
            if options.node == first and not options.joins:
                node.bootstrap_cluster(configuration).result(5)
            operations: dict[str, Operation] = {
                "apply": lambda command: node.apply(command, TIMEOUT).result(TIMEOUT),
                "call": lambda command: node.call(command, TIMEOUT),
                "verify_leader": lambda _: node.verify_leader().result(TIMEOUT),
                "barrier": lambda _: node.read_barrier().result(TIMEOUT),
                "lease": lambda _: node.read_barrier(lease=True).result(TIMEOUT),
            }
            handlers: Handlers = {"count": lambda _: fsm.count, "paced": partial(send_paced, node)}
            serve_requests(
                lambda: node.wait_for_leader(TIMEOUT)[1],
                operations,
                lambda command: partial(node.apply(command, TIMEOUT).result, TIMEOUT),
                control_handlers(node) | handlers | more(node),
            )


class BusyThread:
    """A CPU-bound application thread that competes with the node for the GIL."""

    def __init__(self) -> None:
        self._stopped = threading.Event()

    def begin(self) -> None:
        """Start the thread, which spins until `end` is called."""
        self._stopped.clear()
        threading.Thread(target=self._run, daemon=True).start()

    def end(self) -> None:
        """Signal the thread to stop."""
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.is_set():
            sum(range(1000))


class Writer:
    """A background thread that writes continuously. Its writes succeed only on the leader."""

    def __init__(self, node: Raft) -> None:
        self._node = node
        self._stopped = threading.Event()
        self._pause = _WRITE_INTERVAL
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.acknowledged = self.unknown = 0

    def begin(self, pause: float = _WRITE_INTERVAL) -> None:
        """Start writing, and wait `pause` seconds after each write completes."""
        self._pause = pause
        self._thread.start()

    def end(self) -> list[int]:
        """Stop writing, and wait for the last write to complete.

        Return the number of acknowledged writes, and the number with an unknown outcome.
        """
        self._stopped.set()
        self._thread.join()
        return [self.acknowledged, self.unknown]

    def _run(self) -> None:
        while not self._stopped.wait(self._pause):
            error = self._node.apply(b"x", 1.0).exception()
            self.acknowledged += error is None
            self.unknown += isinstance(error, OutcomeUnknownError)


def control_handlers(node: Raft) -> Handlers:
    """Return the request handlers that the benchmarks and the interop and WAN tests use."""

    def write(order: dict[str, Any]) -> str:
        try:
            error = node.apply(bytes(order.get("bytes", 1)), 0).exception(order.get("seconds", 1.0))
        except TimeoutError:
            return "unknown"
        if error is None:
            return "acknowledged"
        return "unknown" if isinstance(error, OutcomeUnknownError) else "refused"

    def changed(future: Future[Any]) -> str:
        return str(future.exception(TIMEOUT) or "")

    def restore(_: dict[str, str]) -> str:
        node.restore(*node.snapshot().open())
        return ""

    writer, computation = Writer(node), BusyThread()
    return {
        "write": write,
        "applied": lambda _: node.applied_index(),
        "term": lambda _: node.current_term(),
        "compute": lambda _: computation.begin(),
        "rest": lambda _: computation.end(),
        "snapshot": lambda _: changed(node.snapshot()),
        "transfer": lambda order: changed(
            node.leadership_transfer_to_server(order["id"], order["address"])
        ),
        "add": lambda order: changed(node.add_voter(order["id"], order["address"])),
        "follow": lambda order: changed(node.add_nonvoter(order["id"], order["address"])),
        "restore": restore,
        "remove": lambda order: changed(node.remove_server(order["id"])),
        "begin": lambda order: writer.begin(order.get("pause", _WRITE_INTERVAL)),
        "end": lambda _: writer.end(),
    }


def serve_requests(
    leader: Callable[[], str],
    operations: dict[str, Operation],
    begin: Submit,
    others: Mapping[str, Callable[[dict[str, Any]], Any]] = MappingProxyType({}),
) -> None:
    """Handle JSON requests from stdin until it closes, and print each response."""
    for line in sys.stdin:
        request = json.loads(line)
        if request["do"] == "leader":
            answer: Any = leader()
        elif request["do"] in others:
            answer = others[request["do"]](request)
        elif request["do"] == "usage":
            used = resource.getrusage(resource.RUSAGE_SELF)
            answer = {"cpu": used.ru_utime + used.ru_stime, "switches": used.ru_nvcsw}
        elif request["do"] == "callers":
            operation = operations[request.get("operation") or "apply"]
            answer = measure_callers(
                operation, request["count"], request["seconds"], request["bytes"]
            )
        else:
            answer = measure_outstanding(
                begin, request["count"], request["seconds"], request["bytes"]
            )
        print(json.dumps(answer), flush=True)


def measure_callers(
    operation: Operation, count: int, seconds: float, size: int
) -> dict[str, float]:
    """Measure throughput and latency with `count` threads that make blocking calls in a loop."""
    command = b"x" * size
    waits: list[list[float]] = [[] for _ in range(count)]
    began = time.monotonic()

    def caller(own: list[float]) -> None:
        last = time.monotonic()
        while last - began < seconds:
            operation(command)
            now = time.monotonic()
            own.append(now - last)
            last = now

    threads = [threading.Thread(target=caller, args=[own]) for own in waits]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return summarize([wait for own in waits for wait in own], time.monotonic() - began)


def measure_outstanding(begin: Submit, count: int, seconds: float, size: int) -> dict[str, float]:
    """Measure throughput and latency with one thread that keeps `count` commands in flight."""
    command = b"x" * size
    waits: list[float] = []
    pending: deque[tuple[float, Callable[[], Any]]] = deque()

    def take(answers: int) -> None:
        for _ in range(answers):
            sent, wait = pending.popleft()
            wait()
            waits.append(time.monotonic() - sent)

    began = time.monotonic()
    while time.monotonic() - began < seconds:
        while len(pending) < count:
            pending.append((time.monotonic(), begin(command)))
        take(count // 4)
    take(len(pending))
    return summarize(waits, time.monotonic() - began)


def send_paced(node: Raft, order: dict[str, Any]) -> int:
    """Start writes or reads at a fixed rate, wait for all of them, and return their number."""
    command, count = b"x" * order["bytes"], order["count"]
    is_read = order["operation"] == "read"
    start = node.read_barrier if is_read else partial(node.apply, command, TIMEOUT)
    began, futures = time.monotonic(), []
    for number in range(count):
        if (delay := began + number / count * order["seconds"] - time.monotonic()) > 0.0:
            time.sleep(delay)
        futures.append(start())
    for future in futures:
        future.result(TIMEOUT)
    return len(futures)


def summarize(latencies: list[float], elapsed: float) -> dict[str, float]:
    """Return the operations per second, and the latency percentiles in milliseconds."""
    latencies.sort()
    found = {"rate": len(latencies) / elapsed}
    for name, part in (("p50", 0.5), ("p99", 0.99), ("p999", 0.999), ("longest", 1.0)):
        found[name] = latencies[int(part * (len(latencies) - 1))] * 1e3
    return found


if __name__ == "__main__":
    main()
