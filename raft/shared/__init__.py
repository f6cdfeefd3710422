"""Ready-made parts that are the same on all hosts: dicts, locks, counters, durable functions.

    shared = Shared("unix:///run/shop/raft.sock")
    with shared.lock("report"):
        shared.dict("prices").set("tea", 3)

`raft serve raft.shared:make_node` runs the node, without a state machine of your own.
docs/shared.md is the guide.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, BinaryIO, ParamSpec, TypeVar, Unpack, overload

from raft.client import RaftClient
from raft.compat.names import keep_importable
from raft.folder import open_node
from raft.interfaces import FSM
from raft.node import Raft
from raft.service.environment import open_transport, prepare_metrics, read_members
from raft.sessions import ExactlyOnce
from raft.shared.aio import AsyncShared
from raft.shared.client.connection import Parts
from raft.shared.client.validation import part_of
from raft.shared.dicts import Counter, Entry, SharedDict, VersionError
from raft.shared.durable.functions import Function, Options
from raft.shared.durable.handles import Run, RunInfo, StepInfo, list_runs
from raft.shared.durable.results import RunFailedError, RunNotFoundError, StepError
from raft.shared.durable.steps import sleep, step, step_key, wait_for
from raft.shared.durable.workers import Worker
from raft.shared.fsm.machine import SharedFullError, Table
from raft.shared.fsm.watches import DictChange
from raft.shared.jobs import Job, Runner, Turn
from raft.shared.locks import Lock, LockLostError, LockTakenError
from raft.shared.queues import LeaseLostError, Queue, RateLimit, Work

__all__ = [
    "Counter",
    "DictChange",
    "Entry",
    "Function",
    "LeaseLostError",
    "Lock",
    "LockLostError",
    "LockTakenError",
    "Queue",
    "RateLimit",
    "Run",
    "RunFailedError",
    "RunInfo",
    "RunNotFoundError",
    "Runner",
    "Shared",
    "SharedDict",
    "SharedFullError",
    "SharedMachine",
    "StepError",
    "StepInfo",
    "Turn",
    "VersionError",
    "Work",
    "Worker",
    "make_node",
    "sleep",
    "step",
    "step_key",
    "wait_for",
]

keep_importable()

P = ParamSpec("P")
T = TypeVar("T")


class SharedMachine(ExactlyOnce):
    """The state machine of the shared parts, and of one of your own beside them.

    `open_node(folder, SharedMachine(Shop()), name, members)`. It applies each command once.
    """

    # Of a server: one for each client of its host, and for those that have ended. All servers must
    # have the same, so `ExactlyOnce` keeps what it had when it was released.
    _most_sessions = 1024

    def __init__(self, fsm: FSM | None = None, *, lifetime: float = 3600.0) -> None:
        self._table = Table(fsm)
        super().__init__(self._table, lifetime=lifetime)

    def restore_sessions(self, reader: BinaryIO) -> None:
        """Restore all but the state of your own machine, which has kept that by itself."""
        super().restore_sessions(reader)
        self._table.restore_parts(reader)


class Shared:
    """Gives a process its locks, dicts, queues and durable functions, through a node.

    Without an address, the first call uses `RAFT_SOCKET`, or else the socket of a `raft serve` in
    the working directory. A `tcp://` address needs `SECRET_FILE` or `RAFT_TLS` in the environment.
    You can also pass a `RaftClient`, or a `Raft` of this process. A malformed address raises
    `InvalidConfigError` at once.

    Threads, tasks and forked processes may use one object, and all objects with the same address
    share a connection. Each call times out after `timeout` seconds, and raises the errors of
    `RaftClient.call`.
    """

    def __init__(
        self, node: str | Raft | RaftClient | None = None, *, timeout: float | None = 10.0
    ) -> None:
        self._parts = Parts(node, timeout)

    def __reduce__(self) -> tuple[Any, ...]:
        """Have another process make its own, by the address."""
        return partial(Shared, timeout=self._parts.timeout), (self._parts.address_for_others(),)

    def close(self) -> None:
        """Close the connection, unless other objects use it. Calls in progress get an error.

        A node or a client that was passed in stays open, and locks, dicts and queues keep working
        through it. The workers and durable functions of this object end in either case.
        """
        self._parts.close()

    @property
    def aio(self) -> AsyncShared:
        """The same parts for asyncio, as in `await shared.aio.dict("prices").get("tea")`."""
        return AsyncShared(self)

    def dict(self, name: str, *, is_consistent: bool = True) -> SharedDict:
        """Return a dict, whose reads show all earlier writes.

        With `is_consistent=False`, reads use this host's data. They need no leader, but may be
        stale.
        """
        return SharedDict(self._parts, part_of("dict", name), is_consistent=is_consistent)

    def counter(self, name: str) -> Counter:
        """Return a number that all hosts add to."""
        return Counter(self._parts, name)

    def lock(
        self,
        name: str,
        most: int = 1,
        *,
        ttl: float = 15.0,
        wait: float | None = None,
        on_lost: Callable[[], object] = lambda: None,
    ) -> Lock:
        """Return a lock for `with` or `async with`.

        Entering waits for up to `wait` seconds, or forever with None. A background thread renews
        the lock, and calls `on_lost` if that fails. Others get the lock at once if this process
        dies, and after `ttl` seconds if its host is lost.
        """
        return Lock(self._parts, name, most, ttl, wait, on_lost)

    def semaphore(
        self,
        name: str,
        most: int = 1,
        *,
        ttl: float = 15.0,
        wait: float | None = None,
        on_lost: Callable[[], object] = lambda: None,
    ) -> Lock:
        """Return a lock that up to `most` owners may hold at a time: see `lock`."""
        return Lock(self._parts, name, most, ttl, wait, on_lost, "semaphore")

    def run_on_one(
        self,
        name: str,
        job: Job,
        *,
        every: float | None = None,
        retry: bool = False,
        ttl: float = 15.0,
    ) -> Runner:
        """Run a job in one of all the processes that call this; return at once.

        The job is called with a `Turn`, and is called again whenever it returns. With `every`, it
        is called at each multiple of that many seconds: on the hour for 3600. If its process dies,
        that run is repeated only with `retry`.
        """
        return Runner(self._parts, name, job, every, retry, ttl)

    def queue(self, name: str, *, lease: float | None = 60.0) -> Queue:
        """Return a queue. A worker may keep an item for `lease` seconds, or forever with None."""
        return Queue(self._parts, name, lease)

    def rate_limit(self, name: str, most: int, *, per: float) -> RateLimit:
        """Return a limit of `most` hits in any `per` seconds."""
        return RateLimit(self._parts, name, most, per)

    @overload
    def durable(
        self, function: Callable[P, T], /, **options: Unpack[Options]
    ) -> Function[P, T]: ...
    @overload
    def durable(
        self, /, **options: Unpack[Options]
    ) -> Callable[[Callable[P, T]], Function[P, T]]: ...
    def durable(self, function: Any = None, /, **options: Unpack[Options]) -> Any:
        """Make a function durable, as in `@shared.durable`: docs/functions.md is the guide.

        A worker on any host executes each run, and another one continues it after a crash.

        Args:
            name: the function's name in the cluster; its own name by default.
            tries: for each step, 5 by default. A crash during a step counts as a try.
            pause: seconds before the first retry, 1 by default. It doubles with each retry.
            most: how many runs may execute at a time in the whole cluster; no limit by default.
            every: start a run at each multiple of this many seconds.
            cron: start a run at these times, as in "30 2 * * mon-fri".
            zone: the time zone of `cron`, "UTC" by default.
            keep: seconds for which the result of a run is kept, a day by default.
            remember: seconds for which the id of an ended run stays known, a week by default.
        """
        make = partial(Function, self._parts, **options)
        return make if function is None else make(function)

    def work(self, threads: int = 8) -> Worker:
        """Start threads that execute the durable functions of this process; return at once."""
        return Worker(self._parts, threads)

    def run(self, number: int) -> Run[Any]:
        """Return a run by its number. `run` of a function finds one by its id."""
        if not str(number).isdecimal() or int(number) >> 62:
            raise RunNotFoundError(
                f"{number!r:.100} is no number of a run. For an id, use run(id) of its function"
            )
        return Run(self._parts, int(number))

    def runs(self, function: str = "", *, state: str = "", most: int = 100) -> list[Run[Any]]:
        """Return the runs of a function, or of all functions, the most recently changed first."""
        return [self.run(each.number) for each in list_runs(self._parts, function, state, most)]

    def sizes(self) -> Mapping[str, Any]:
        """Return how many keys each part has, and the bytes of all together."""
        return dict(self._parts.ask("sizes", is_consistent=False))


def make_node(environment: Mapping[str, str] = os.environ) -> Raft:
    """Start a node for shared parts, for `raft serve raft.shared:make_node`.

    HOST is its name, and MEMBERS has all of them, as in n1=10.0.0.1:7000,n2=10.0.0.2:7000. On more
    than one machine SECRET_FILE names a file that is the same everywhere; while the secret is
    replaced it names two, as in old,new. Or RAFT_TLS names a folder with certificates. FOLDER is
    where the data is, `data/<HOST>` by default. RAFT_LISTEN is the address to listen at, if others
    dial another one. At RAFT_METRICS Prometheus finds the metrics.
    """
    name = environment.get("HOST", "").strip()
    members = read_members(environment.get("MEMBERS", ""), name)
    folder = environment.get("FOLDER", "").strip() or f"data/{name}"
    config, serve_metrics = prepare_metrics(environment, name)
    transport = open_transport(environment, members[name])
    node = open_node(folder, SharedMachine(), name, members, config=config, transport=transport)
    with ExitStack() as failed:
        failed.enter_context(node)
        serve_metrics()  # only now: `open_node` has waited for the process before this one
        failed.pop_all()
    return node
