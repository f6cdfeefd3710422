"""The groups of rows. As a program, this measures one group for the other end of a pipe."""

import io
import os
import pickle
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from signal import SIGKILL, SIGTERM

from benchmarks.breadth.depot import Depot, MigratedDepot, Scan, shipment
from benchmarks.breadth.lab import Baseline, Lab, Row, check, connect
from benchmarks.harness.pipes import serve
from benchmarks.harness.processes import TIMEOUT
from benchmarks.harness.procfs import peak_megabytes
from raft import Log, RaftClient
from raft.shared import Shared
from raft.testing.determinism import snapshot_bytes
from raftsqlite import execute_sql, reading

_DEPOT = "benchmarks.breadth.depot"
_COLUMNS = [f"c{number}" for number in range(20)]


def _database(script: str) -> sqlite3.Connection:
    """Return a database that syncs each transaction, as a node does."""
    db = sqlite3.connect("baseline.db")
    db.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; {script}")
    return db


class Store:
    """The baseline for requests: pickled values in a table, in the caller's process."""

    def __init__(self) -> None:
        self._db = _database("CREATE TABLE store (key TEXT PRIMARY KEY, value BLOB)")

    def writes(self, *transactions: dict[str, object]) -> Baseline:
        def write() -> None:
            for items in transactions:
                with self._db:
                    rows = zip(items, map(pickle.dumps, items.values()), strict=True)
                    self._db.executemany("REPLACE INTO store VALUES (?, ?)", rows)

        return "sqlite3", write

    def reads(self, pattern: str) -> Baseline:
        select = partial(self._db.execute, "SELECT * FROM store WHERE key GLOB ?", [pattern])
        return "sqlite3", lambda: {key: pickle.loads(value) for key, value in select()}


def _pickling(value: object) -> Baseline:
    return "pickle", lambda: pickle.loads(pickle.dumps(value))


def start(lab: Lab) -> Iterator[Row]:
    """The start of programs and of a node."""
    tool = "json.tool", lab.python("-m", "json.tool", "--help")
    for code in "from raft import RaftClient", "from raft.shared import Shared":
        yield lab.time(f"`{code}`", lab.python("-c", code), tool, repeat=1)
    yield lab.time("`raft --help`", lab.python("-m", "raft", "--help"), tool, repeat=1)
    yield lab.time("a new node, until it leads", lab.start_cluster, tool)
    yield lab.time("`raft status`", lab.python("-m", "raft", "status"), tool, repeat=1)


def _whole_state(lab: Lab, subject: str, depot: Depot, content: object) -> Iterator[Row]:
    data, pickled, copy = snapshot_bytes(depot), pickle.dumps(content), Depot()
    dump, load = (
        ("pickle", lambda: pickle.dumps(content)),
        ("pickle", lambda: pickle.loads(pickled)),
    )
    yield lab.time(f"{subject}: snapshot", depot.snapshot, dump)
    yield lab.time(f"{subject}: digest", depot.digest, dump)
    yield lab.time(f"{subject}: restore", lambda: copy.restore(io.BytesIO(data)), load)
    log = Log(1, 1, data=Depot.book.encode([]))
    yield lab.time(f"{subject}: first command, with its checkpoint", partial(copy.apply, log), dump)
    check(copy.digest(), depot.digest())
    yield Row(f"{subject}: snapshot, MB", len(data) / 1e6, "pickle", len(pickled) / 1e6)


def records(lab: Lab) -> Iterator[Row]:
    """A state of nested records, without a node."""
    shipments = {each.id: each for each in map(shipment, range(lab.scaled(10_000)))}
    yield from _whole_state(lab, f"{len(shipments):,} nested records", Depot(shipments), shipments)


def keys(lab: Lab) -> Iterator[Row]:
    """A state of one dict with tuple keys, without a node."""
    stock = {(f"shelf {i % 50}", i): i / 8 for i in range(lab.scaled(50_000))}
    yield from _whole_state(lab, f"{len(stock):,} tuple keys", Depot(stock=stock), stock)


def chain(lab: Lab) -> Iterator[Row]:
    """A state of one linked chain, without a node. Pickle gets a list, or it would recurse."""
    scans = [Scan("", None)]
    for number in range(1, lab.scaled(30_000)):
        scans.append(Scan(f"gate {number}", scans[-1]))
    yield from _whole_state(lab, f"a chain of {len(scans):,}", Depot(last_scan=scans[-1]), scans)


def calls(lab: Lab) -> Iterator[Row]:
    """Commands and queries of a dataclass on one node, and their replay."""
    client, store = lab.start_cluster(f"{_DEPOT}:Depot"), Store()
    depot = Depot.connect(client, timeout=TIMEOUT)
    many = list(map(shipment, range(lab.scaled(1000))))
    for subject, some, repeat in ("one record", many[:1], 100), (f"{len(many):,} records", many, 3):
        write, read = partial(depot.book, some), partial(depot.first, len(some))
        yield lab.time(f"command with {subject}", write, store.writes({"key": some}), repeat)
        yield lab.time(f"result of {subject}", read, store.reads("key"), repeat)
        check(read(), some)
    logged = list(map(shipment, range(lab.scaled(2000))))
    commands = [Depot.book.encode([each]) for each in logged]
    write_all = store.writes({str(each.id): each for each in logged})
    subject = f"{len(commands):,} commands"
    yield lab.time(f"{subject} in flight", partial(_apply_all, client, commands), write_all)
    lab.stop("n1", SIGKILL)

    def restart() -> None:
        lab.start("n1")
        check(depot.first(1), many[:1])

    yield lab.time(f"restart after a kill, {subject}", restart, store.reads("*"))


def _apply_all(client: RaftClient, commands: list[bytes]) -> None:
    for first in range(0, len(commands), 500):
        for future in list(map(client.apply, commands[first : first + 500])):
            future.result(TIMEOUT)


def deployment(lab: Lab) -> Iterator[Row]:
    """Deployments and backups of a dataclass on one node."""
    client, count = lab.start_cluster(f"{_DEPOT}:Depot"), lab.scaled(10_000)
    Depot.connect(client, timeout=TIMEOUT).generate(count)
    shipments, subject = list(map(shipment, range(count))), f"{count:,} nested records"

    def deploy(machine: type[Depot]) -> None:
        lab.stop("n1", SIGTERM)
        lab.start("n1", RAFT_APP=f"{_DEPOT}:{machine.__name__}", RAFT_RELEASE=machine.__name__)
        machine.connect(client, timeout=TIMEOUT).book([])

    baseline = _pickling(shipments)
    yield lab.time(f"{subject}: deployment", partial(deploy, Depot), baseline)
    yield lab.time(f"{subject}: with a migration", partial(deploy, MigratedDepot), baseline)
    check(MigratedDepot.connect(client, timeout=TIMEOUT).first(1)[0].parcels[0].grams, 50)
    commands = "backup saved.raft", "export saved.json", "restore saved.raft --yes"
    yield from lab.time_commands(subject, baseline, *commands)
    memory, size = peak_megabytes(lab.nodes["n1"].pid), os.path.getsize("saved.raft") / 1e6
    yield Row(f"{subject}: peak memory of the node, MB", memory, "backup", size)


def sql(lab: Lab) -> Iterator[Row]:
    """A `SQLiteFSM` on one node, with a table of twenty columns and an index."""
    schema = f"CREATE TABLE wide ({', '.join(_COLUMNS)}); CREATE INDEX by_name ON wide (c1, c0)"
    client, db = lab.start_cluster("raftsqlite:sql_machine"), _database(schema)
    execute = partial(execute_sql, client, timeout=TIMEOUT)
    execute(schema)
    insert = f"INSERT INTO wide VALUES (:{', :'.join(_COLUMNS)})"
    values = (
        (i, f"name {i * 7919 % 10007}", i / 3, None, b"%d" % i) for i in range(lab.scaled(3000))
    )
    rows: list[dict[str, object]] = [dict(zip(_COLUMNS, each * 4, strict=True)) for each in values]

    def write(statement: str, parameters: list[dict[str, object]]) -> None:
        with db:
            db.executemany(statement, parameters)

    def read(statement: str) -> object:
        with reading("n1") as copy:
            return copy.execute(statement).fetchall()

    for subject, some, repeat in ("one row", rows[:1], 100), (f"{len(rows):,} rows", rows, 2):
        plain: Baseline = "sqlite3", partial(write, insert, some)
        yield lab.time(f"SQL: insert {subject}", partial(execute, insert, some), plain, repeat)
        select = f"SELECT * FROM wide ORDER BY c1, c0 LIMIT {len(some)}"
        plain = "sqlite3", partial(lambda text: db.execute(text).fetchall(), select)
        yield lab.time(f"SQL: select {subject}", partial(execute, select), plain, repeat)
        yield lab.time(f"SQL: `reading` {subject}", partial(read, select), plain, repeat)
        check(execute(select)[0].rows, plain[1]())
    count = lab.scaled(50_000)
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})"
    grow = f"{numbers} INSERT INTO wide SELECT {', '.join(['i, hex(i * i)'] * 10)} FROM n"
    plain = "sqlite3", partial(write, grow, [{}])
    yield lab.time(f"SQL: generate {count:,} rows", partial(execute, grow), plain)

    def back_up() -> None:
        with closing(sqlite3.connect("copy.db")) as copy:
            db.backup(copy)

    commands = "snapshot", "compare", "backup saved.raft", "restore saved.raft --yes"
    yield from lab.time_commands("SQL, all those rows", ("sqlite3's backup", back_up), *commands)


def shared(lab: Lab) -> Iterator[Row]:
    """The parts of `raft.shared` on one node."""
    client, store = lab.start_cluster(), Store()
    parts = Shared(client, timeout=TIMEOUT)
    table, queue = parts.dict("table"), parts.queue("jobs", lease=TIMEOUT)
    small: dict[str, object] = {"session": {"user": 7, "roles": ["editor"], "expires": 1.5}}
    many: dict[str, object] = {f"page {i}": [i, "text" * 9] for i in range(lab.scaled(1000))}

    def lock() -> None:
        with parts.lock("lock", ttl=TIMEOUT):
            pass

    def pass_item() -> None:
        queue.put(small)
        with queue.take(wait=TIMEOUT):
            pass

    yield lab.time("dict: `set`", partial(table.set, "session", small), store.writes(small), 100)
    yield lab.time("dict: `get`", partial(table.get, "session"), store.reads("session"), 100)
    subject = f"dict, {len(many):,} keys"
    yield lab.time(f"{subject}: `update`", partial(table.update, many), store.writes(many), 5)
    yield lab.time(f"{subject}: `items`", lambda: list(table.items("p")), store.reads("p*"), 5)
    yield lab.time("counter: `add`", parts.counter("visits").add, store.writes({"visits": 1}), 100)
    yield lab.time("lock and release", lock, store.writes(small, small), 50)
    yield lab.time("queue: put, take and finish", pass_item, store.writes(*[small] * 3), 50)
    for batch in range(lab.scaled(50)):
        table.update({f"blob {batch} {i}": os.urandom(100 + 99 * i) for i in range(100)})
    for _ in range(2):
        parts.counter("visits").add()
        client.snapshot()
    size = "`raft status`", parts.sizes()["bytes"] / 1e6
    yield Row("random values: peak memory, MB", peak_megabytes(lab.nodes["n1"].pid), *size)
    disk = sum(each.stat().st_size for each in Path("n1").rglob("*")) / 1e6
    yield Row("random values: disk after two snapshots, MB", disk, *size)


def cluster(lab: Lab) -> Iterator[Row]:
    """Three nodes with a secret, and a client at a follower. The baseline writes three times."""
    _, leader = lab.start_cluster("benchmarks.bytecodes.machine:Tally", 3).wait_for_leader(TIMEOUT)
    near, far = (name for name in lab.nodes if name != leader)
    client, store = connect(near), Store()
    for size, repeat in (300, 100), (30_000, 30), (1_000_000, 5):
        command = os.urandom(size)
        plain = store.writes({"a": command}, {"b": command}, {"c": command})
        write = partial(client.call, command, TIMEOUT)
        yield lab.time(f"three nodes: write {size:,} bytes", write, plain, repeat)
    store.writes({"small": 1})[1]()
    read = partial(client.query, b"", TIMEOUT)
    yield lab.time("three nodes: query", read, store.reads("small"), 100)
    lab.stop(far, SIGTERM)
    missed = [os.urandom(300) for _ in range(lab.scaled(5000))]
    _apply_all(connect(leader), missed)

    def catch_up() -> None:
        lab.start(far)
        check(connect(far).query(b"", TIMEOUT), read())

    plain = store.writes({str(number): each for number, each in enumerate(missed)})
    yield lab.time(f"three nodes: one restarts, {len(missed):,} entries behind", catch_up, plain)


GROUPS: dict[str, Callable[[Lab], Iterator[Row]]] = {
    each.__name__: each
    for each in (start, records, keys, chain, calls, deployment, sql, shared, cluster)
}

if __name__ == "__main__":
    serve(Lab(GROUPS[sys.argv[1]], float(sys.argv[2])), Connection(int(sys.argv[3])))
