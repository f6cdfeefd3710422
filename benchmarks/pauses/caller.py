"""The process that writes to one cluster, and checks it. The argument is its pipe's descriptor."""

import itertools
import random
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from multiprocessing.connection import Connection

from benchmarks.harness.figures import Figures
from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import BenchmarkError, wait_for
from benchmarks.pauses.clients import EtcdClient, OurClient, Status
from benchmarks.web.settings import OURS, Settings

_PREFIX = "write/"  # of the keys that are written once
_REST = (0.01, 0.03)  # the range of seconds between two writes
_WRITES_AFTER_EVENT = 5
_FILL_THREADS = 64
_FILL_KEYS = 1000


def check_writes(acknowledged: Set[str], versions: Mapping[str, int]) -> None:
    """Raise `BenchmarkError` if an acknowledged write is missing, or any was applied twice."""
    if lost := acknowledged - versions.keys():
        raise BenchmarkError(f"{len(lost)} acknowledged writes were lost, such as {min(lost)}")
    if doubled := [key for key, version in versions.items() if version > 1]:
        raise BenchmarkError(f"{len(doubled)} writes were applied twice, such as {min(doubled)}")


class Caller:
    """Between `begin` and `end`, a thread writes one new key after another."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._keys = (f"{_PREFIX}{number}" for number in itertools.count())
        self._acknowledged: set[str] = set()
        self._event_is_over = threading.Event()
        self._writer = ThreadPoolExecutor(1)
        self._figures: Future[Figures] = Future()

    def check(self, standby: int | None) -> int:
        """Wait until all servers serve reads in one term, and check them. Return the leader.

        The host `standby`, and no other, must stand by as a follower.
        """

        def find_leaders() -> list[int]:
            statuses = [
                wait_for(partial(self._check_server, host), f"a read at n{host}")
                for host in range(len(self._settings.addresses))
            ]
            is_agreed = len({each.term for each in statuses}) == 1
            is_agreed &= all(each.is_standby == (n == standby) for n, each in enumerate(statuses))
            leaders = [n for n, each in enumerate(statuses) if each.is_leader and n != standby]
            return leaders if is_agreed else []

        return wait_for(find_leaders, "a leader")[0]

    def fill(self, host: int, entries: int) -> None:
        with closing(self._connect(host)) as client, ThreadPoolExecutor(_FILL_THREADS) as pool:
            list(pool.map(client.put, (f"fill/{n % _FILL_KEYS}" for n in range(entries))))

    def begin(self, host: int, addresses: list[str]) -> None:
        client = self._connect(host, addresses[host:] + addresses[:host])
        client.put("warm-up")  # opens the connections and the session
        self._event_is_over.clear()
        self._figures = self._writer.submit(self._write, client)

    def end(self) -> Figures:
        """Wait until some more writes have begun and succeeded, and return the figures."""
        self._event_is_over.set()
        return self._figures.result()

    def _connect(self, host: int, addresses: Sequence[str] = ()) -> OurClient | EtcdClient:
        kind = OurClient if self._settings.system == OURS else EtcdClient
        return kind(self._settings, host, addresses)

    def _check_server(self, host: int) -> Status | None:
        with closing(self._connect(host)) as client, suppress(*client.errors):
            check_writes(self._acknowledged, client.versions(_PREFIX))
            return client.status()
        return None

    def _write(self, client: OurClient | EtcdClient) -> Figures:
        figures = {"pause_ms": 0.0, "failed": 0.0, "writes": 0.0}

        def attempt() -> bool:
            key = next(self._keys)  # a failed call may have been applied, so its key is not reused
            try:
                figures["failed"] += not client.create(key)
            except client.errors:
                traceback.print_exc()
                figures["failed"] += 1
                return False
            self._acknowledged.add(key)
            return True

        with closing(client):
            remaining = _WRITES_AFTER_EVENT
            while remaining:
                time.sleep(random.uniform(*_REST))
                remaining -= self._event_is_over.is_set()
                began = time.monotonic()
                wait_for(attempt, "a write", interval=0.01)
                figures["pause_ms"] = max(figures["pause_ms"], 1e3 * (time.monotonic() - began))
                figures["writes"] += 1
        return figures


if __name__ == "__main__":
    serve(Caller(Settings.from_environment()), Connection(int(sys.argv[1])))
