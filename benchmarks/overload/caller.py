"""A client process, which imports the measured checkout. The arguments are a role and a pipe."""

import math
import os
import re
import sys
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue

from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import TIMEOUT, BenchmarkError
from benchmarks.overload.load import HOSTS, Failure, Outcome, Schedule
from benchmarks.overload.machines import MACHINES, check_origin
from raft import NotAppliedError, RaftClient, RaftError
from raft.hosting.inspection import open_read_only, read_entries
from raft.shared import Shared

_CLOSED_LOOP_THREADS = 4
_MIN_CLIENTS = 4
_THREADS_PER_CLIENT = 400  # a client holds back any request beyond 512 in flight
_MAX_THREADS = 5500  # three hosts then use half of Linux's default of 32,768 process ids
_STACK_BYTES = 512 * 1024
_SWITCH_INTERVAL = 0.5  # seconds
_LOAD_TAG = re.compile(rb"request-\d+-\d+;")


def _connect(host: str) -> RaftClient:
    return RaftClient(Path(f"{host}.sock").resolve())


class Caller:
    """Sends the requests of one host to one node, which is usually that host's."""

    def connect(self, host: str, node: str, machine: str, kind: str, amount: int) -> None:
        self._host, self._node, self._amount = host, node, amount
        self._send = MACHINES[machine].senders[kind]
        self._clients: list[RaftClient] = []
        self._add_clients(_MIN_CLIENTS)

    def measure_capacity(self, seconds: float) -> float:
        """Return the requests a second of a few threads that each wait for their results."""

        def repeat(number: int) -> int:
            client, count = self._clients[number % len(self._clients)], 0
            while not count or time.monotonic() < began + seconds:
                self._request(client, "capacity", TIMEOUT)
                count += 1
            return count

        began = time.monotonic()
        with ThreadPoolExecutor(_CLOSED_LOOP_THREADS) as pool:
            total = sum(pool.map(repeat, range(_CLOSED_LOOP_THREADS)))
        return total / (time.monotonic() - began)

    def prepare(self, concurrency: int, timeout: float, retries: int) -> None:
        """Start a thread for each request that may be in progress, so the peak need start none."""
        self._timeout, self._retries = timeout, retries
        self._due: SimpleQueue[int] = SimpleQueue()
        self._finished: deque[Outcome | Exception] = deque()
        threads = min(concurrency, _MAX_THREADS)
        self._add_clients(math.ceil(threads / _THREADS_PER_CLIENT))
        threading.stack_size(_STACK_BYTES)
        # A thread that waits for the GIL wakes once in each interval. With a thousand threads, that
        # alone would use up the processor.
        sys.setswitchinterval(_SWITCH_INTERVAL)
        for number in range(threads):
            client = self._clients[number % len(self._clients)]
            threading.Thread(target=self._work, args=(client,), daemon=True).start()

    def start(self, schedule: Schedule) -> None:
        threading.Thread(target=self._dispatch, args=(schedule,), daemon=True).start()

    def take_outcomes(self) -> list[Outcome]:
        """Return the outcomes since the last call. Raise any error that overload cannot explain."""
        outcomes = []
        for _ in range(len(self._finished)):
            finished = self._finished.popleft()
            if isinstance(finished, Exception):
                raise finished
            outcomes.append(finished)
        return outcomes

    def _add_clients(self, total: int) -> None:
        while len(self._clients) < total:
            self._clients.append(_connect(self._node))
            self._request(self._clients[-1], "connect", TIMEOUT)  # opens a session

    def _request(self, client: RaftClient, tag: str, timeout: float) -> None:
        result = self._send(client, tag, self._amount, timeout)
        if result != tag:
            raise BenchmarkError(f"expected the result {tag!r}, but got {result!r}")

    def _dispatch(self, schedule: Schedule) -> None:
        due_times = schedule.due_times()
        for number in range(HOSTS.index(self._host), len(due_times), len(HOSTS)):
            delay = due_times[number] - time.monotonic()
            if delay > 0:
                time.sleep(delay)
            self._due.put(number)

    def _work(self, client: RaftClient) -> None:
        try:
            while True:
                self._finished.append(self._request_with_retries(client, self._due.get()))
        except Exception as error:  # noqa: BLE001 - `take_outcomes` raises it
            self._finished.append(error)

    def _request_with_retries(self, client: RaftClient, number: int) -> Outcome:
        began, failures = time.monotonic(), list[Failure]()
        for attempt in range(1 + self._retries):
            try:
                self._request(client, f"request-{number}-{attempt};", self._timeout)
            except (RaftError, TimeoutError) as error:
                is_unknown = not isinstance(error, NotAppliedError)
                failures.append(Failure(type(error).__name__, is_unknown))
            else:
                return Outcome(number, began, time.monotonic(), True, tuple(failures))
        return Outcome(number, began, time.monotonic(), False, tuple(failures))


class Observer:
    """Holds the lock and inspects the nodes, in a process that the load's threads cannot delay."""

    def __init__(self) -> None:
        self._clients = {host: _connect(host) for host in HOSTS}
        self._stack = ExitStack()

    def is_ready(self, host: str) -> bool:
        try:
            return self._clients[host].is_ready(1)
        except RaftError, TimeoutError:
            return False

    def highest(self, statistic: str) -> tuple[int, str]:
        """Return the highest value of a statistic, and a host that has it."""
        return max((int(each.stats()[statistic]), host) for host, each in self._clients.items())

    def leader(self) -> str:
        return self._clients[HOSTS[0]].wait_for_leader(TIMEOUT)[1]

    def take_lock(self, ttl: float) -> None:
        """Acquire a lock through a follower."""
        shared = Shared(_connect(HOSTS[HOSTS.index(self.leader()) - 1]))
        self._lock = self._stack.enter_context(shared.lock("overload", ttl=ttl, wait=TIMEOUT))

    def holds_lock(self) -> bool:
        return self._lock.is_held()

    def entries_per_command(self, host: str, after: int) -> float | None:
        """Divide a stopped node's entries after an index by the load's distinct commands in them.

        Return None if there is no such command, or if the node has compacted some of the entries.
        """
        with open_read_only(Path(host)) as (_, logs):
            entries = [each for each in read_entries(logs) if each.index > after]
        tags = {tag for each in entries for tag in _LOAD_TAG.findall(each.data)}
        return len(entries) / len(tags) if tags and entries[0].index == after + 1 else None


if __name__ == "__main__":
    check_origin()
    try:
        serve(Observer() if sys.argv[1] == "observer" else Caller(), Connection(int(sys.argv[2])))
    finally:
        os._exit(0)  # the benchmark has ended, so wait for no request and release no lock
