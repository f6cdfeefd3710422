"""A process with one client at a non-voter and one at the leader, for `latency.py`."""

import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.fleet.hosts import Site
from benchmarks.harness.pipes import serve
from raft import RaftClient
from raft.shared import Shared

_SETTLING_SECONDS = 0.02  # before each request, so that it finds the other cluster at rest


def _time(request: Callable[[], object]) -> float:
    time.sleep(_SETTLING_SECONDS)
    began = time.monotonic()
    request()
    return time.monotonic() - began


class Requests:
    """Each method after `connect` makes one request at the non-voter, and returns its seconds."""

    def connect(self, nonvoter: Path, leader: Path) -> None:
        self._client, at_leader = RaftClient(nonvoter), RaftClient(leader)
        self._site, self._site_at_leader = Site.connect(self._client), Site.connect(at_leader)
        self._shared, self._shared_at_leader = Shared(self._client), Shared(at_leader)
        self._texts, self._pool = map(str, count()), ThreadPoolExecutor(1)
        self._banners: Iterator[str] | None = None

    def call(self) -> float:
        return _time(self._site.visit)

    def read(self) -> float:
        return _time(self._site.count)

    def read_after_write(self) -> float:
        """Time a read that follows a write at the leader, which the non-voter may lack."""
        self._site_at_leader.visit()
        return _time(self._site.count)

    def watch(self) -> float:
        """Time a write at the leader, until a watch shows it."""
        if self._banners is None:
            self._banners = iter(Site.banner.watch(self._client))
            next(self._banners)
        banners = self._banners
        return _time(lambda: (self._site_at_leader.announce(next(self._texts)), next(banners)))

    def lock(self) -> float:
        self._banners = None  # a watch would make the leader announce each commit
        return _time(self._acquire)

    def lock_handover(self) -> float:
        """Time the release of a lock at the leader, until its waiter holds it."""
        with self._shared_at_leader.lock("lock"):
            waiter = self._pool.submit(self._acquire)
            time.sleep(2 * _SETTLING_SECONDS)
            began = time.monotonic()
        return waiter.result() - began

    def _acquire(self) -> float:
        with self._shared.lock("lock"):
            return time.monotonic()


if __name__ == "__main__":
    serve(Requests(), Connection(int(sys.argv[1])))
