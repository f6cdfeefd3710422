"""A process that writes or watches on one host. For etcd, it runs without this library."""

import asyncio
import itertools
import sys
import threading
import time
import timeit
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection

from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import BenchmarkError
from benchmarks.web.clients import CLIENTS
from benchmarks.web.settings import OURS, Settings, value_of

_TIMED_KEY = b"timed"
_WRITE_PAUSE = 0.02  # seconds before each timed write
_GET_BATCH = 100  # calls between two readings of the clock
_CHURN_BATCH = 1000  # watches that exist at once


class Caller:
    """The measurements of both systems. All processes share the clock `time.monotonic`."""

    def __init__(self, settings: Settings, host: int) -> None:
        self._settings, self._host = settings, host
        self._client = CLIENTS[settings.machine or settings.system](settings, host)

    def is_at_leader(self) -> bool:
        self._client.write(_TIMED_KEY, value_of(0))  # waits for an election
        return self._client.is_at_leader()

    def timed_writes(self, count: int) -> list[tuple[float, float]]:
        """Write the numbers from 1 to `count`, and return when each write began and ended."""
        times = []
        for number in range(1, count + 1):
            time.sleep(_WRITE_PAUSE)
            began = time.monotonic()
            self._client.write(_TIMED_KEY, value_of(number))
            times.append((began, time.monotonic()))
        return times

    def subscribe(self) -> None:
        self._client.write(_TIMED_KEY, value_of(0))
        self._numbers, self._unsubscribe = self._open_watch()

    def arrivals(self, count: int) -> list[float]:
        """Return when the watch first showed each timed write, or a later one."""
        times: list[float] = []
        while len(times) < count:
            number = next(self._numbers)
            times += [time.monotonic()] * (number - len(times))
        self._unsubscribe()
        return times

    def _open_watch(self) -> tuple[Iterator[int], Callable[[], None]]:
        """Return the later values of the timed key, and a function that ends the watch."""
        raise NotImplementedError


class EtcdCaller(Caller):
    """Uses etcd's streaming watch."""

    def _open_watch(self) -> tuple[Iterator[int], Callable[[], None]]:
        events, cancel = self._client._connection.watch(_TIMED_KEY)
        return (int(event.value) for event in events), cancel


class RaftCaller(Caller):
    """Needs the dataclass, except for `churn`. Closing a client ends its watches at once."""

    def __init__(self, settings: Settings, host: int) -> None:
        from benchmarks.web.machines import Store
        from raft import RaftClient

        super().__init__(settings, host)
        self._store = Store
        self._connect = partial(RaftClient, settings.socket(host))
        self._serials = itertools.count(1)
        self._readers: list[Future[None]] = []
        self._results: dict[str, int] = {}  # how many each reader has received
        self._stopping = threading.Event()

    def _open_watch(self) -> tuple[Iterator[int], Callable[[], None]]:
        client = self._connect()
        numbers = map(int, self._store.get.watch(client, _TIMED_KEY.decode()))
        next(numbers)
        return numbers, client.close

    def read_times(self, seconds: float) -> dict[str, float]:
        """Return the mean microseconds of a query, and of `get`."""
        key = _TIMED_KEY.decode()
        with self._connect() as client:
            store, watch = self._store.connect(client), self._store.get.watch(client, key)
            expected = store.get(key)
            queries = _rate(lambda: store.get(key), seconds)
            if watch.get() != expected:
                raise BenchmarkError("the watch and the query disagree")
            timer = timeit.Timer(watch.get)
            gets = _rate(lambda: timer.timeit(_GET_BATCH), seconds) * _GET_BATCH
        return {"query": 1e6 / queries, "get": 1e6 / gets}

    def fill(self, keys: list[str]) -> None:
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(lambda key: self._client.write(key.encode(), value_of(0)), keys))

    def write_rate(self, keys: list[str], threads: int, seconds: float) -> float:
        """Give the keys new values in turn, and return the writes per second."""

        def write() -> None:
            serial = next(self._serials)
            self._client.write(keys[serial % len(keys)].encode(), value_of(serial))

        with ThreadPoolExecutor(threads) as pool:
            return sum(pool.map(lambda _: _rate(write, seconds), range(threads)))

    def start_readers(self, keys: list[str], is_polling: bool) -> None:
        """Start a thread for each key, which watches it or queries it every second."""
        client = self._readers_client = self._connect()
        store, began = self._store.connect(client), time.monotonic()
        self._results = dict.fromkeys(keys, 0)
        self._stopping.clear()

        def poll(key: str) -> Iterator[str]:
            due = began + keys.index(key) / len(keys)
            while not self._stopping.wait((due - time.monotonic()) % 1):
                yield store.get(key)

        def read(key: str) -> None:
            for _ in poll(key) if is_polling else self._store.get.watch(client, key):
                self._results[key] += 1

        self._pool = ThreadPoolExecutor(len(keys))
        self._readers = [self._pool.submit(read, key) for key in keys]

    def results(self) -> list[int]:
        """Return the number of results of each reader, or raise the error that has ended one."""
        for reader in self._readers:
            if reader.done():
                reader.result()
        return list(self._results.values())

    def stop_readers(self) -> None:
        self.results()
        self._stopping.set()
        self._readers_client.close()
        self._pool.shutdown()
        self._readers, self._results = [], {}

    def churn(self, count: int) -> None:
        """Await the first answer of `count` watches, each of a new question, and drop them."""

        async def watch_once() -> None:
            # Keys that exist would make the state grow.
            watch = self._client._connection.watch(b"absent/%d" % next(self._serials))
            await watch.wait_for_async(lambda value: value is None)

        async def run() -> None:
            for done in range(0, count, _CHURN_BATCH):
                size = min(_CHURN_BATCH, count - done)
                await asyncio.gather(*(watch_once() for _ in range(size)))

        asyncio.run(run())


def _rate(call: Callable[[], object], seconds: float) -> float:
    began, calls, elapsed = time.monotonic(), 0, 0.0
    while elapsed < seconds:
        call()
        calls, elapsed = calls + 1, time.monotonic() - began
    return calls / elapsed


def main() -> None:
    """Serve the benchmark. The arguments are the host's number and the pipe's descriptor."""
    settings = Settings.from_environment()
    host, descriptor = map(int, sys.argv[1:])
    caller = RaftCaller if settings.system == OURS else EtcdCaller
    serve(caller(settings, host), Connection(descriptor))


if __name__ == "__main__":
    main()
