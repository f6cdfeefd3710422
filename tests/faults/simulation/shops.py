"""Runs real `SQLiteFSM`s of several codes on simulated hosts, with a ledger of the results."""

import itertools
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from raft.config import Config
from raft.errors import RaftError
from raft.shared import SharedMachine
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import Program
from raft.testing.simulation.runtime import Scheduler
from raftsqlite import SQLiteFSM
from tests.faults.simulation.campaign.scenario import TIMEOUT

SCHEMA = "create table orders (item unique, price, salt default (random()))"
_FIRST_GENERATION = "state-1.db"
PATIENCE = 30.0  # virtual seconds


def sell(db: Any, command: bytes, *, price: int = 5) -> int:
    """Record an order. Only cake has a price that differs between the codes."""
    price = price if command.startswith(b"cake") else 1
    db.execute("insert into orders (item, price) values (?, ?)", [command.decode(), price])
    return price


class Code(NamedTuple):
    """The code that is installed on a host."""

    number: int
    apply: Callable[[Any, bytes], Any] = sell
    migrations: tuple[Any, ...] = (SCHEMA,)
    basis: str = ""  # replaces the version of SQLite
    max_steps: int = 0

    @property
    def name(self) -> str:
        return f"{self.number:012d}+py3.15+sqlite3.54"


OLD, HARMLESS, THIRD = Code(1), Code(2), Code(3)
DEARER = Code(4, partial(sell, price=7))


class Shop:
    """A cluster that begins with the code `first`. Use it from a task of the simulation."""

    def __init__(self, scheduler: Scheduler, folder: Path, first: Code) -> None:
        self.scheduler, self.cluster = scheduler, SimCluster(scheduler, _configure)
        self.ledger: dict[str, Any] = {}  # the acknowledged results
        self.snapshots = 0  # that any host has stored, whether taken or received
        self._folder, self._first, self._numbers = folder, first, itertools.count()
        self._codes: dict[SimServer, Code] = {}
        self._machines: dict[SimServer, SQLiteFSM] = {}
        self._all_machines: list[SQLiteFSM] = []
        self.cluster.choose_program = lambda host: Program(release=self._codes[host].name)
        self.cluster.on_snapshot = self._count_snapshot

    @property
    def hosts(self) -> list[SimServer]:
        return list(self.cluster.servers.values())

    def begin(self, count: int) -> None:
        """Start the voters, make the first one the leader, and count snapshots from there."""
        self.cluster.bootstrap([self.add(self._first) for _ in range(count)])
        self.cluster.revive()
        self.await_states(*["active"] * count)
        self.buy(self.hosts[0])
        self.lead(self.hosts[0])
        self.scheduler.sleep(1.0)
        assert self.snapshots >= count  # of the empty database, when the first release opens
        self.snapshots = 0

    def add(self, code: Code) -> SimServer:
        host = self.cluster.add()
        host.disk.on_store = lambda _meta, _data: None  # the oracle knows only its own machines
        host._make_machine, self._codes[host] = partial(self._make_machine, host), code
        return host

    def _make_machine(self, host: SimServer) -> SharedMachine:
        """Continue from a copy of the host's files, because a killed process keeps its locks."""
        code, folder = self._codes[host], self._folder / f"{host}-{host.incarnation}"
        if host in self._machines and (former := self._machines[host]._folder.path).exists():
            shutil.copytree(former, folder / former.name, ignore=shutil.ignore_patterns("*-shm"))
        fsm = SQLiteFSM(folder, code.apply, migrations=code.migrations, max_steps=code.max_steps)
        fsm._effect_basis = code.basis or fsm._effect_basis
        # The digest's own thread must not call the node, which runs in virtual time.
        vars(fsm)["digest"] = lambda: SQLiteFSM.digest(fsm).result()
        self._machines[host] = fsm
        self._all_machines.append(fsm)
        return SharedMachine(fsm)

    @property
    def restores(self) -> int:
        """How many running hosts have ever replaced their database."""
        names = [self._machines[host]._folder.current().name for host in self.hosts]
        return sum(name != _FIRST_GENERATION for name in names)

    def _count_snapshot(self, _: SimServer) -> None:
        self.snapshots += 1

    def close(self) -> None:
        for fsm in self._all_machines:
            fsm.close()

    # ---- the operator ----

    def stop(self, host: SimServer) -> None:
        assert host.call(lambda node: node.shutdown().result(), PATIENCE) == (True, None)
        host.crash()

    def install(self, host: SimServer, code: Code) -> None:
        host.crash()
        self._codes[host] = code
        host.start()

    def lose_database(self, host: SimServer) -> None:
        host.crash()
        del self._machines[host]

    def edit(self, host: SimServer, statement: str) -> None:
        """Change a host's database without a command."""
        with closing(sqlite3.connect(self._machines[host]._folder.current())) as db, db:
            db.execute(statement)

    def deploy(self, host: SimServer, code: Code) -> None:
        self.stop(host)
        self.install(host, code)
        self.wait_for(host.node.is_ready, f"a ready {host}")

    def lead(self, host: SimServer) -> None:
        def has_moved() -> bool:
            if (leader := self.cluster.leader()) not in (None, host):
                transfer = lambda node: node.leadership_transfer_to_server(host.id, host.address)  # noqa: E731
                leader.call(lambda node: transfer(node).result(), PATIENCE)
            return leader is host

        self.wait_for(has_moved, f"{host} to lead")

    def states(self) -> list[str]:
        return [i.node._core.release_report().state if i.is_up() else "down" for i in self.hosts]

    def await_states(self, *states: str) -> None:
        self.wait_for(lambda: self.states() == list(states), f"the states {states}")

    def wait_for(self, predicate: Callable[[], Any], what: str) -> Any:
        return self.cluster.wait_for(predicate, PATIENCE, what)

    # ---- the customers ----

    def try_to_buy(self, host: SimServer, kind: str = "tea", seconds: float = PATIENCE) -> Any:
        """Return the result of an order, its exception, or None if the host has ended."""
        item = f"{kind} {next(self._numbers)}"
        has_ended, result = host.call(lambda node: node.call(item.encode(), seconds), seconds + 1)
        if has_ended and not isinstance(result, Exception):
            self.ledger[item] = result
        return result

    def buy(self, host: SimServer, kind: str = "tea") -> Any:
        result = self.try_to_buy(host, kind)
        assert isinstance(result, int), f"{result!r}: {self.cluster.describe()}"
        return result

    def rows(self, host: SimServer) -> list[tuple[Any, ...]]:
        """Return a host's orders. `reading` would take another task's command for its caller."""
        with closing(sqlite3.connect(self._machines[host]._folder.current())) as db:
            return db.execute("select * from orders order by rowid").fetchall()

    def read(self, host: SimServer, seconds: float = PATIENCE) -> bool:
        """Check a host's orders after a read barrier. Return False if it has refused that."""
        expected = dict(self.ledger)

        def read(node: Any) -> dict[str, Any] | None:
            with suppress(RaftError, TimeoutError):
                node.read_barrier(seconds).result(seconds)
                return {item: price for item, price, *_ in self.rows(host)}
            return None

        _, found = host.call(read, 2 * seconds + 1)
        assert found is None or expected.items() <= found.items(), f"{host} has changed an order"
        return found is not None

    def check_end(self) -> None:
        """Check that all running hosts have the same rows, with every acknowledged price."""
        hosts = self.cluster.live_servers()
        for host in hosts:
            self.wait_for(partial(self.read, host, 1.0), f"a read on {host}")
        assert all(self.rows(host) == self.rows(hosts[0]) for host in hosts)


def _configure(config: Config) -> None:
    config.heartbeat_timeout = config.election_timeout = TIMEOUT
    config.leader_lease_timeout = TIMEOUT * 0.75


def run_shop(
    story: Callable[[Shop], None], folder: Path, *, count: int = 3, seed: int = 1, first: Code = OLD
) -> None:
    """Run `story` in a new cluster whose first host leads, and check the hosts' rows afterwards."""
    shop = Shop(Scheduler(seed), folder, first)

    def run() -> None:
        shop.begin(count)
        story(shop)
        shop.check_end()

    try:
        shop.scheduler.run(run)
    finally:
        shop.close()
    shop.cluster.invariants.check()
