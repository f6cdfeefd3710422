"""The caller processes, which stand for web workers. The arguments are their pipes' descriptors.

Each pipe carries calls to the methods of one `Caller`.
"""

import importlib
import os
import random
import resource
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import BenchmarkError
from benchmarks.web.clients import CLIENTS, Client
from benchmarks.web.settings import CONSTANT_KEY, HOSTS, Settings, value_of


class Caller:
    """One process. It connects at its first request, so that an unused caller costs nothing."""

    def __init__(self, settings: Settings, number: int) -> None:
        self._settings = settings
        self._number = number
        self._clients: dict[int, Client] = {}  # by thread
        self._last_written: dict[bytes, int] = {}  # each thread counts up in its own key
        self._single_writes = 0
        self._runs = 0

    def connect(self, threads: int) -> None:
        for thread in range(threads):
            self._client(thread)

    def is_at_leader(self) -> bool:
        return self._client().is_at_leader()

    def transfer_leadership(self, host: int) -> None:
        self._client().transfer_leadership(host)

    def write(self, key: bytes, number: int) -> None:
        self._client().write(key, value_of(number))
        self._single_writes += 1

    def read(self, key: bytes) -> object:
        return self._client().read(key)

    def acknowledged(self) -> tuple[dict[bytes, int], int]:
        """Return the last number that each thread wrote, and the count of all writes."""
        return self._last_written, self._single_writes + sum(self._last_written.values())

    def run(self, operation: str, threads: int, begin: float, end: float) -> dict[str, Any]:
        """Make calls between two times of the monotonic clock. Return latencies and usage."""
        self._runs += 1
        loop = partial(self._loop, operation, end)
        time.sleep(max(0.0, begin - time.monotonic()))
        wakeups, cpu = resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw, time.process_time()
        if threads == 1:
            latencies = loop(0)  # on the main thread, as in a single-threaded web worker
        else:
            with ThreadPoolExecutor(threads) as pool:
                latencies = [each for own in pool.map(loop, range(threads)) for each in own]
        return {
            "latencies": latencies,
            "cpu": time.process_time() - cpu,
            "wakeups": resource.getrusage(resource.RUSAGE_SELF).ru_nvcsw - wakeups,
            "ended": time.monotonic(),
        }

    def _client(self, thread: int = 0) -> Client:
        kind = CLIENTS[self._settings.machine or self._settings.system]
        thread = 0 if kind.is_shared_by_threads else thread
        if thread not in self._clients:
            self._clients[thread] = kind(self._settings, self._number % HOSTS)
        return self._clients[thread]

    def _loop(self, operation: str, end: float, thread: int) -> list[float]:
        """Make at least one call, and return the latencies."""
        client, key = self._client(thread), b"key/%d/%d" % (self._number, thread)
        number, constant = self._last_written.get(key, 0), value_of(0)
        # The seed gives every system the same pauses.
        pause, pauses = self._settings.pause, random.Random(key + b"/%d" % self._runs)
        latencies: list[float] = []
        now = time.monotonic()
        while now < end or not latencies:
            if pause:  # also before the first call, or all callers would begin with a burst
                time.sleep(max(0.0, min(pauses.expovariate(1 / pause), end - now)))
                now = time.monotonic()
                if now >= end and latencies:
                    break
            if operation == "write":
                number += 1
                client.write(key, value_of(number))
                self._last_written[key] = number
            elif (found := client.read(CONSTANT_KEY)) != constant:
                raise BenchmarkError(f"a read returned a wrong value: {found!r}")
            before, now = now, time.monotonic()
            latencies.append(now - before)
        return latencies


def main(descriptors: list[int]) -> None:
    """Import the client once and fork a caller for each pipe, as `gunicorn --preload` does."""
    settings = Settings.from_environment()
    importlib.import_module(CLIENTS[settings.system].module)
    for number, descriptor in enumerate(descriptors):
        if not os.fork():
            try:
                # A pipe must close when its caller dies, so no other process keeps it open.
                for later in descriptors[number + 1 :]:
                    os.close(later)
                serve(Caller(settings, number), Connection(descriptor))
            finally:
                os._exit(0)
        os.close(descriptor)
    for _ in descriptors:
        os.wait()


if __name__ == "__main__":
    main([int(each) for each in sys.argv[1:]])
