"""The client process of one host. The argument is its pipe's descriptor."""

import logging
import sys
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from multiprocessing.connection import Connection

from benchmarks.deployments.seats import DataclassSeats
from benchmarks.harness.figures import Figures
from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import BenchmarkError
from raft import RaftClient, RaftError
from raft.shared import LockLostError, Shared

_log = logging.getLogger(__name__)

_THINK_TIME = 0.02  # seconds between the requests of one thread
_LOCK_TTL = 2.0
_REQUEST_TIMEOUT = 60.0  # long enough to cut no pause short
_SLOW_REQUEST = 0.05  # seconds from which a request is logged


class Load:
    """A new client that holds a lock, while one thread writes and another reads."""

    def __init__(self) -> None:
        self._stack = stack = ExitStack()
        self.client = stack.enter_context(RaftClient())
        self._seats = DataclassSeats.connect(self.client, timeout=_REQUEST_TIMEOUT)
        self._write()  # opens the connections and the session
        stack.enter_context(Shared(self.client).lock(uuid.uuid4().hex, ttl=_LOCK_TTL))
        self._durations: list[float] = []
        self._ended = threading.Event()
        pool = stack.enter_context(ThreadPoolExecutor(2))
        self._threads = [pool.submit(self._repeat, each) for each in (self._write, self._read)]

    def end(self) -> Figures:
        """Wait for the requests in progress, release the lock, and return the figures."""
        self._ended.set()
        figures: Figures = {"failed": sum(each.result() for each in self._threads), "lost": 0}
        try:
            self._stack.close()
        except LockLostError:
            figures["lost"] = 1
        return figures | {"ms": 1e3 * max(self._durations), "requests": len(self._durations)}

    def _write(self) -> None:
        seat = uuid.uuid4().hex
        self._acknowledged = seat, self._seats.reserve(seat, "ada")

    def _read(self) -> None:
        seat, holder = self._acknowledged
        if (found := self._seats.holder(seat)) != holder:
            raise BenchmarkError(f"read {found!r} for a seat that went to {holder!r}")

    def _repeat(self, request: Callable[[], None]) -> int:
        """Time one request after another, and return how many have failed."""
        failed = 0
        while not self._ended.wait(_THINK_TIME):
            began = time.monotonic()
            try:
                request()
            except RaftError, TimeoutError:
                _log.exception("request failed")
                failed += 1
            seconds = time.monotonic() - began
            self._durations.append(seconds)
            if seconds > _SLOW_REQUEST:
                _log.info("slow request kind=%s seconds=%.3f", request.__name__, seconds)
        return failed


class Caller:
    """Uses a new client for each event, so that each begins at its own host in every version."""

    def begin(self) -> None:
        self._load = Load()

    def current_node(self) -> str:
        return self._load.client.stats()["server_id"]

    def end(self) -> Figures:
        return self._load.end()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    serve(Caller(), Connection(int(sys.argv[1])))
