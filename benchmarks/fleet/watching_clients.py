"""A process with many TCP clients, for `restart.py`. The argument is its pipe's descriptor."""

import logging
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from multiprocessing.connection import Connection

from benchmarks.fleet.hosts import Site
from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import wait_for
from raft import RaftClient, RaftError
from raft.ipc import failover
from raft.shared import LockLostError, Shared
from raft.watching import poller, watch

_log = logging.getLogger(__name__)

_THINK_TIME = 0.5  # seconds between the calls of a busy client
_LOCK_TTL = 10.0  # the least with which a lock survives a move, by docs/networks.md


class Clients:
    """Each client makes one call, and then watches. A busy one keeps calling, and holds a lock."""

    def __init__(self) -> None:
        self._clients: list[RaftClient] = []
        self._banners: dict[int, str] = {}
        self._events: list[str] = []
        self._durations = [0.0]
        self._locks: list[ExitStack] = []
        self._callers: list[threading.Thread] = []
        self._ended = threading.Event()

    def slow_down(self, factor: float) -> None:
        """Stretch the timers of this process's clients, so that they send fewer idle messages."""
        poller.CONFIRM_INTERVAL *= factor
        poller.CONFIRM_TIMEOUT *= factor
        vars(watch)["CONFIRM_TIMEOUT"] = poller.CONFIRM_TIMEOUT  # its imported copy
        failover._PROBE_INTERVAL *= factor
        failover._FAILOVER_TIMEOUT *= factor

    def connect(self, ports: list[str], count: int) -> None:
        for number in range(count):
            first = number % len(ports)
            self._clients.append(client := RaftClient(ports[first:] + ports[:first]))
            Site.connect(client).visit()
            self._events.append("clients")

    def watch(self) -> None:
        for number, client in enumerate(self._clients):
            threading.Thread(target=self._watch, args=(number, client), daemon=True).start()
        self.await_banner("")

    def get_busy(self) -> None:
        for number, client in enumerate(self._clients):
            self._locks.append(lock := ExitStack())
            lock.enter_context(Shared(client).lock(str(number), ttl=_LOCK_TTL))
            self._events.append("locks")
            caller = threading.Thread(target=self._keep_calling, args=(client,), daemon=True)
            self._callers.append(caller)
            caller.start()

    def announce(self, text: str) -> None:
        Site.connect(self._clients[0]).announce(text)

    def await_banner(self, text: str) -> None:
        def have_all() -> bool:
            return list(self._banners.copy().values()) == [text] * len(self._clients)

        wait_for(have_all, f"all watches to show {text!r}")

    def longest_call(self) -> float:
        return max(self._durations)

    def end(self) -> dict[str, int]:
        """Stop calling, let each client call once more, and return the counts of all events."""
        self._ended.set()
        for caller in self._callers:
            caller.join()
        for client in self._clients:
            self._call(client)
        for lock in self._locks:
            try:
                lock.close()
            except LockLostError:
                self._events.append("lost locks")
        return dict(Counter(self._events))

    def _watch(self, number: int, client: RaftClient) -> None:
        while True:
            try:
                for text in Site.banner.watch(client):
                    self._banners[number] = text
            except RaftError, TimeoutError:
                _log.exception("watch failed")
                self._events.append("failed watches")

    def _keep_calling(self, client: RaftClient) -> None:
        while not self._ended.wait(_THINK_TIME):
            self._call(client)

    def _call(self, client: RaftClient) -> None:
        began = time.monotonic()
        try:
            Site.connect(client).visit()
        except RaftError, TimeoutError:
            _log.exception("call failed")
            self._events.append("failed calls")
        self._events.append("calls")
        self._durations.append(time.monotonic() - began)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(levelname)s %(message)s")
    # A thread that waits for the GIL wakes at this interval. Hundreds do so here, but not in an
    # application, which has one client in each process.
    sys.setswitchinterval(0.5)
    serve(Clients(), Connection(int(sys.argv[1])))
