"""Microbenchmarks for each stage of the write path: `make bench-parts`.

    make bench-parts ARGS=--benchmark-save=before
    make bench-parts ARGS=--benchmark-compare

Each benchmark processes 64 commands, so divide by 64 to get the cost per command. Every command
passes through these stages, so a regression in any of them slows all writes.
"""

from pathlib import Path
from queue import SimpleQueue
from threading import Thread

from pytest_benchmark.fixture import BenchmarkFixture

from raft.codec import decode_message, encode_message
from raft.engine.inbox import Inbox
from raft.engine.inbox_messages import Apply
from raft.engine.replication.commitment import Commitment
from raft.futures import STANDALONE, ApplyFuture
from raft.messages import AppendEntriesRequest, RPCHeader
from raft.runtime import THREADS, Deadline
from raft.types import Configuration, Log, LogType, Server
from raftsqlite import SQLiteStore

COUNT = 64
COMMAND = b"x" * 100
TIMEOUT = 10.0  # seconds
REQUEST = AppendEntriesRequest(
    RPCHeader("n1", "10.0.0.1:7000"),
    3,
    1000,
    3,
    tuple(Log(1001 + i, 3, LogType.COMMAND, COMMAND).sealed() for i in range(COUNT)),
    1000,
)


def test_futures(benchmark: BenchmarkFixture) -> None:
    def answer() -> None:
        for _ in range(COUNT):
            future = ApplyFuture()
            future.respond(1)
            future.result()

    benchmark(answer)


def test_waking(benchmark: BenchmarkFixture) -> None:
    """Measure waking blocked callers, which dominates the cost of a command at high concurrency."""
    waiting = SimpleQueue[ApplyFuture]()

    def call() -> None:
        is_over = False
        while not is_over:
            future = ApplyFuture()
            waiting.put(future)
            is_over = future.result(TIMEOUT)

    def answer(*, is_last: bool = False) -> None:
        futures = [waiting.get(timeout=TIMEOUT) for _ in range(COUNT)]
        STANDALONE.wake_chain.pause()
        for future in futures:
            future.respond(is_last)
        STANDALONE.wake_chain.resume()

    callers = [Thread(target=call, name="caller", daemon=True) for _ in range(COUNT)]
    for caller in callers:
        caller.start()
    benchmark(answer)
    answer(is_last=True)
    for caller in callers:
        caller.join(TIMEOUT)


def test_inbox(benchmark: BenchmarkFixture) -> None:
    inbox, deadline = Inbox(THREADS, COUNT), Deadline(THREADS, None)

    def hand_over() -> None:
        for _ in range(COUNT):
            inbox.submit(Apply(LogType.COMMAND, COMMAND, b"", ApplyFuture()), deadline)
        assert len(inbox.take_applies(COUNT, 1 << 20)) == COUNT

    benchmark(hand_over)


def test_encoding(benchmark: BenchmarkFixture) -> None:
    benchmark(encode_message, REQUEST)


def test_decoding(benchmark: BenchmarkFixture) -> None:
    assert benchmark(decode_message, *encode_message(REQUEST)) == REQUEST


def test_checksums(benchmark: BenchmarkFixture) -> None:
    assert benchmark(lambda: all(log.is_intact() for log in REQUEST.entries))


def test_commitment(benchmark: BenchmarkFixture) -> None:
    servers = [Server(name, f"{name}:1") for name in ("n1", "n2", "n3")]
    commitment = Commitment(THREADS, Configuration(servers), 1, lambda: None)
    indexes = iter(range(1, 10**9))

    def match() -> None:
        for _ in range(COUNT):
            index = next(indexes)
            commitment.match("n1", index)
            commitment.match("n2", index)

    benchmark(match)


def test_store(benchmark: BenchmarkFixture, tmp_path: Path) -> None:
    """Measure one SQLite transaction, whose cost is mostly the fsync."""
    first = iter(range(1, 10**9, COUNT))

    def store() -> None:
        begin = next(first)
        database.store_logs(
            [log._replace(index=begin + i) for i, log in enumerate(REQUEST.entries)]
        )

    with SQLiteStore(tmp_path / "raft.db") as database:
        benchmark(store)
