"""The watchers of torture with `--snapshots`, their checks, and the faults aimed at them.

They follow a counter that only grows. Even a restore raises it, because the backups are taken with
high values before the watchers start. So any lower result has gone back in time.
"""

import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import NamedTuple

from raft import OutcomeUnknownError, RaftClient, RaftError, ResultTimeoutError, Watch
from tests.faults.torture.clients import SETTLE_SECONDS
from tests.faults.torture.member import ANSWER_SECONDS, last_entry, recover
from tests.faults.torture.nemesis import between
from tests.faults.torture.servers import ServerProcess, TortureError, World
from tests.faults.torture.slow_registers import SlowRegisters
from tests.faults.torture.snapshots import connect

MAX_SILENCE = 12.0  # the documented ten seconds, and two for a busy machine
MAX_AGES = 0.5, 3.0, 3.0, 10.0, math.inf
PAUSE_SECONDS = 0.1
CANCELLED, RESTORED = 1_234_567_890_123, 2_000_000_000_000  # the counters of the two backups


class Call(NamedTuple):
    """A call of a watch, with times from `time.monotonic`."""

    called: float
    returned: float
    value: int | None  # None if it timed out
    max_age: float = 0.0


def check_calls(calls: list[Call], writes: dict[int, float], max_silence: float) -> Iterator[str]:
    """Yield what is wrong with one thread's calls. `writes` says when each was acknowledged."""

    def outdated_at(value: int) -> float:
        return next((at for written, at in writes.items() if written > value), math.inf)

    last = -1
    for call in calls:
        silence = call.returned - max(call.called, outdated_at(last))
        if silence > max_silence:
            yield f"stopped silently for {silence:.1f} s at {last}"
        if call.value is None:
            continue
        if call.value < last:
            yield f"went back in time from {last} to {call.value}"
        elif outdated_at(call.value) < call.called - call.max_age:
            yield f"returned the stale {call.value} with max_age={call.max_age}"
        last = call.value


class Watchers:
    """A writer, and for each server a socket client and a TCP client that iterate and `get`."""

    def __init__(self, world: World, folder: Path, seed: int) -> None:
        self._world, self._folder, self._chance = world, folder, random.Random(seed)
        self._servers = list(world.servers.values())
        self._writes: dict[int, float] = {}
        self._calls: dict[str, list[Call]] = {}
        self._ended = threading.Event()
        self.no_writes = threading.Lock()  # holding it pauses the writer

    @contextmanager
    def running(self) -> Iterator[None]:
        """Watch during the block. Raise afterwards if a thread has crashed."""
        for counter in CANCELLED, RESTORED, 0:
            self._on_leader("a backup", partial(self._save_backup, counter))
        clients, tasks = [], [self._write]
        for server in self._servers:
            for kind in "socket", "TCP":
                clients.append(connect(self._world, server, is_tcp=kind == "TCP"))
                watch = SlowRegisters.count.watch(clients[-1])
                for name, task in ("iteration", self._iterate), ("get", self._get):
                    calls = self._calls[f"{name} by a {kind} client of {server}"] = []
                    tasks.append(partial(task, watch, calls))
        with ThreadPoolExecutor(len(tasks)) as pool:
            runs = [pool.submit(task) for task in tasks]
            try:
                yield
            finally:
                self._ended.set()
                for client in clients:
                    client.close()
                for run in runs:
                    run.result()

    def figures(self) -> str:
        """Return how much was checked."""
        values = [call.value for calls in self._calls.values() for call in calls]
        timeouts = values.count(None)
        return f"watch-results={len(values) - timeouts} watch-timeouts={timeouts}"

    def violations(self) -> list[str]:
        """Return the first violation of each thread."""
        found, max_silence = [], MAX_SILENCE + self._world.stalled
        for name, calls in self._calls.items():
            if problem := next(check_calls(calls, self._writes, max_silence), None):
                found.append(f"a watch's {name} {problem}")
        return found

    def _write(self) -> None:
        with connect(self._world, self._servers[0], is_tcp=True) as client:
            registers = SlowRegisters.connect(client, timeout=ANSWER_SECONDS)
            while not self._ended.wait(2 * PAUSE_SECONDS * self._chance.random()):
                with self.no_writes, suppress(RaftError, TimeoutError):
                    value = registers.increment()
                    self._writes[value] = time.monotonic()

    def _iterate(self, watch: Watch[int], calls: list[Call]) -> None:
        steps = iter(watch)
        while not self._ended.wait(self._chance.choice((0, 0, 3 * PAUSE_SECONDS))):
            calls.append(self._call(partial(next, steps)))
            if calls[-1].value is None:
                steps = iter(watch)

    def _get(self, watch: Watch[int], calls: list[Call]) -> None:
        while not self._ended.wait(PAUSE_SECONDS):
            max_age = self._chance.choice(MAX_AGES)
            calls.append(self._call(partial(watch.get, max_age), max_age))

    def _call(self, read: Callable[[], int], max_age: float = 0.0) -> Call:
        called, value = time.monotonic(), None
        try:
            value = read()
        except ResultTimeoutError:
            pass
        except Exception:
            if not self._ended.is_set():  # or else the client is closed
                raise
        return Call(called, time.monotonic(), value, max_age)

    # ---- faults ----

    def run_trials(self) -> None:
        """Inject each fault once. They replace the registers, so check those first."""
        for trial in (
            self._cut_off,
            self._cancel_restore,
            self._restore,
            self._recover,
            self._switch,
        ):
            trial()
            self._expect_next_write(trial.__name__.lstrip("_"))

    def _expect_next_write(self, after: str) -> None:
        count, wait_for = len(self._writes), self._world.wait_for
        wait_for(f"a write after {after}", lambda: len(self._writes) > count, SETTLE_SECONDS)
        value = max(self._writes.copy())

        def are_current() -> bool:
            return all((calls[-1].value or 0) >= value for calls in self._calls.values())

        wait_for(f"current watches after {after}", are_current, SETTLE_SECONDS)

    def _leader(self) -> ServerProcess:
        return self._world.wait_for("a leader", self._world.leader, SETTLE_SECONDS)

    def _on_leader(self, what: str, action: Callable[[RaftClient], object]) -> None:
        def succeeds() -> bool:
            with RaftClient(self._leader().address) as client, suppress(RaftError, TimeoutError):
                action(client)
                return True
            return False

        self._world.wait_for(what, succeeds, SETTLE_SECONDS)

    def _save_backup(self, counter: int, client: RaftClient) -> None:
        SlowRegisters.connect(client).set_counter(counter)
        client.save_backup(self._folder / f"{counter}.backup")

    def _cut_off(self) -> None:
        victim, *others = self._chance.sample(list(self._world.servers), len(self._servers))
        self._world.links.close(between([victim], others))
        self._ended.wait(1.5 * MAX_SILENCE)
        self._world.links.heal()

    def _cancel_restore(self) -> None:
        """Cut the leader off just when it has loaded a backup, and sends it to the others."""

        def restore(client: RaftClient) -> None:
            with suppress(OutcomeUnknownError):
                client.restore_backup(self._folder / f"{CANCELLED}.backup")
                raise TortureError("a restore has passed the links that should hold it up")

        links, pairs = self._world.links, list(permutations(self._world.servers, 2))
        links.close_at(pairs, str(CANCELLED))
        self._on_leader("a restore in vain", restore)
        self._on_leader("a successor", lambda client: SlowRegisters.connect(client).increment())
        links.cut(pairs)
        links.heal()

    def _restore(self) -> None:
        def restore(client: RaftClient) -> None:
            if SlowRegisters.connect(client).count() < RESTORED:  # a second one would go back
                client.restore_backup(self._folder / f"{RESTORED}.backup")

        self._on_leader("a restore", restore)

    def _recover(self) -> None:
        """Recover from the newest log, so that no acknowledged write is lost."""
        for server in self._servers:
            server.kill()
        *others, survivor = sorted(self._servers, key=lambda each: last_entry(each.settings()))
        recover(survivor.settings(), list(self._world.servers))
        for server in others:
            server.wipe()
        with ThreadPoolExecutor() as pool:
            list(pool.map(ServerProcess.start, self._servers))

    def _switch(self) -> None:
        """Deploy a release, after a first one if the cluster has none."""
        for release in ("r2",) if self._servers[0].release else ("r1", "r2"):
            for server in self._servers:
                server.stop()
                server.release = release
                server.start()
                self._expect_next_write(f"{server} got {release}")
