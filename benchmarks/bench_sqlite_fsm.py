"""Measure `SQLiteFSM` under `ExactlyOnce` on three processes. Linux only.

    python -m benchmarks.bench_sqlite_fsm size --megabytes 2000
    python -m benchmarks.bench_sqlite_fsm import --megabytes 2000
    python -m benchmarks.bench_sqlite_fsm inserts
    python -m benchmarks.bench_sqlite_fsm results --commands 1000000 [--ids]

`size` measures the costs that could grow with the database. It needs free disk space for about
twenty times the given size. `import` restores a plain SQLite file, and exports it again. `inserts`
compares the rate of one-row inserts with that of a dict in memory, in alternating rounds. `results`
follows the size of one node's constant database under commands with results of 2 kB.

All exit with an error if a server has the wrong rows.
"""

import argparse
import re
import resource
import shutil
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.bench_apply import measure_fsync
from benchmarks.bench_recovery import Cluster, timed
from benchmarks.member import SOCKET, TIMEOUT, measure_callers
from benchmarks.sqlite_member import (
    COPY_TIMEOUT,
    CREATE_ITEMS,
    FILL,
    FILL_ROW_BYTES,
    FILL_ROWS,
    INSERT_ITEM,
    INSERT_PADDING,
    MACHINES,
    MIGRATIONS,
)
from benchmarks.systems import describe_python
from examples.ports import free_address
from raft import Config, ExactlyOnce, open_node
from raft.client import RaftClient
from raft.testing.cluster import wait_for
from raftsqlite import Database, SQLiteFSM, reading

_COMMAND_BYTES = 100
_ITEM = b"x" * _COMMAND_BYTES
_CALLERS = 64
_ENTRIES_AFTER_SNAPSHOT = 1000  # the same at every size, so that restarts can be compared
_RESTARTS = 5
_PLAIN = "plain SQLite, one commit for each insert"


class Contents(NamedTuple):
    """A summary of one server's database."""

    items: int
    padding: int
    checksum: int


def check(what: str, found: object, expected: object) -> None:
    """Exit with an error if a result is wrong."""
    if found != expected:
        sys.exit(f"wrong result: expected {what} to be {expected!r}, but found {found!r}")


@contextmanager
def running(folder: Path, machine: str, *options: str) -> Iterator[Cluster]:
    """Run three nodes, and delete their data afterwards."""
    command = (sys.executable, "-m", "benchmarks.sqlite_member", "--machine", machine, *options)
    cluster = Cluster(folder, command, command, command)
    cluster.write_seconds = TIMEOUT  # so that no probe write has an unknown outcome
    try:
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(folder)


def report(what: str, figure: str) -> None:
    """Print a row of a Markdown table."""
    print(f"| {what} | {figure} |", flush=True)


class SizeBenchmark:
    """Fills a cluster's database, and measures snapshots, restarts and a restore."""

    def __init__(self, cluster: Cluster, client: RaftClient, leader: str) -> None:
        self._cluster, self._client, self._leader = cluster, client, leader
        self._follower = min(cluster.nodes.keys() - {leader})
        self._items = cluster.writes["acknowledged"]
        self._padding = 0
        self._state_bytes = 0
        self._peak_memory = dict.fromkeys(cluster.nodes, 0)

    def run(self, megabytes: int) -> None:
        """Print the results as a Markdown table."""
        print("| measurement | result |\n|---|---|")
        self._fill(megabytes)
        self._measure_snapshot_under_load()
        self._insert(1)
        self._measure_writes("snapshot, without other writes", self._take_snapshot)
        self._measure_restarts()
        self._measure_restore()
        self._report_memory()

    def run_import(self, megabytes: int) -> None:
        """Import a plain file and export it, and print the results as a Markdown table."""
        source, target = (str(self._cluster.folder / name) for name in ("in.db", "out.db"))
        self._items, self._padding = 0, megabytes * 10**6 // FILL_ROW_BYTES
        with closing(sqlite3.connect(source)) as db:
            db.executescript(";".join(MIGRATIONS))
            db.execute(INSERT_PADDING, [self._padding, FILL_ROW_BYTES])
            db.commit()
        self._state_bytes = Path(source).stat().st_size
        print("| measurement | result |\n|---|---|")
        report("database", f"{self._state_bytes / 1e6:,.0f} MB, {self._padding:,} rows")
        restore = ("restore", source, "--yes", f"--migrations={len(MIGRATIONS)}")
        self._measure_writes("`raft restore in.db`", partial(self._run_raft, *restore))
        self._measure_writes("`raft export out.db`", partial(self._run_raft, "export", target))
        expected = self._check_contents()
        for path in (source, target):
            with closing(sqlite3.connect(path)) as db:
                check(f"the contents of {path}", summarize_rows(db), expected)
        self._report_memory()
        peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024
        report("peak memory of the command", f"{peak / 1e6:.0f} MB")

    def _report_memory(self) -> None:
        self._record_memory()
        peaks = ", ".join(f"{peak / 1e6:.0f}" for peak in self._peak_memory.values())
        report("peak memory of each node", f"{peaks} MB")

    def _fill(self, megabytes: int) -> None:
        began = time.monotonic()
        while self._padding * FILL_ROW_BYTES < megabytes * 1e6:
            self._client.call(FILL, COPY_TIMEOUT)
            self._padding += FILL_ROWS
        self._wait_for_all()
        with reading(self._cluster.folder / self._leader) as db:
            (pages,) = db.execute("pragma page_count").fetchone()
            (page_size,) = db.execute("pragma page_size").fetchone()
        self._state_bytes = pages * page_size
        size = f"{self._state_bytes / 1e6:,.0f} MB, {self._padding:,} rows"
        report("database", f"{size}, filled in {time.monotonic() - began:.1f} s")

    def _measure_snapshot_under_load(self) -> None:
        term = self._term()
        waits: list[float] = []
        with ThreadPoolExecutor(1) as pool:
            snapshot = pool.submit(timed, self._take_snapshot)
            while not waits or not snapshot.done():
                waits.append(timed(partial(self._insert, 1)))
        report(
            "snapshot, while a client writes",
            f"{snapshot.result():.1f} s, {self._term() - term} elections;"
            f" the longest of {len(waits):,} writes took {max(waits) * 1e3:.0f} ms",
        )

    def _measure_restarts(self) -> None:
        name = self._follower
        self._take_snapshot(name)
        self._insert(_ENTRIES_AFTER_SNAPSHOT)
        self._wait_for_all()
        seconds = []
        for _ in range(_RESTARTS):
            self._record_memory()
            self._cluster.kill(name)
            began = time.monotonic()
            self._cluster.start(name)
            self._wait_for_all()
            seconds.append(time.monotonic() - began)
        report(
            f"restart after `kill -9`, {_ENTRIES_AFTER_SNAPSHOT:,} entries after the snapshot",
            f"{statistics.median(seconds):.2f} s ({min(seconds):.2f} to {max(seconds):.2f})",
        )

    def _measure_restore(self) -> None:
        backup = str(self._cluster.folder / "backup.raft")
        expected = self._check_contents()
        self._measure_writes("`raft backup`", partial(self._run_raft, "backup", backup))
        self._insert(10)
        self._wait_for_all()
        self._measure_writes("`raft restore`", partial(self._run_raft, "restore", backup))
        self._items = expected.items
        check("the restored database", self._check_contents(), expected)

    def _measure_writes(self, what: str, action: Callable[[], object]) -> None:
        """Report the duration of `action`, and how much the leader and a follower wrote."""
        names, term = (self._leader, self._follower), self._term()
        before = [self._read_proc(name, "io", "wchar") for name in names]
        seconds = timed(action) + timed(self._wait_for_all)
        leader, follower = (
            (self._read_proc(name, "io", "wchar") - old) / self._state_bytes
            for name, old in zip(names, before, strict=True)
        )
        report(
            what,
            f"{seconds:.1f} s, {self._term() - term} elections; the leader wrote {leader:.2f}"
            f" times the state, and a follower {follower:.2f} times",
        )

    def _insert(self, count: int) -> None:
        for _ in range(count):
            self._items += 1
            check("the id of a new row", self._client.call(_ITEM, COPY_TIMEOUT), self._items)

    def _take_snapshot(self, name: str = "") -> None:
        error = self._cluster.nodes[name or self._leader].ask(do="snapshot")
        check("the error of a snapshot", error, "")

    def _run_raft(self, *arguments: str) -> None:
        socket = f"unix://{self._cluster.folder / self._leader / SOCKET}"
        command = [sys.executable, "-m", "raft", *arguments, "--socket", socket]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=COPY_TIMEOUT)

    def _term(self) -> int:
        return int(self._cluster.nodes[self._follower].ask(do="term"))

    def _wait_for_all(self) -> None:
        """Wait until every node has applied all acknowledged writes."""
        index = self._client.read_barrier(COPY_TIMEOUT).result(COPY_TIMEOUT)
        nodes = self._cluster.nodes.values()
        wait_for(
            lambda: all(node.ask(do="applied") >= index for node in nodes),
            COPY_TIMEOUT,
            "all nodes to catch up",
        )

    def _check_contents(self) -> Contents:
        """Check that all servers have the acknowledged rows, with the same random bytes."""
        first, *others = (summarize(self._cluster.folder / name) for name in self._cluster.nodes)
        check("the row counts", (first.items, first.padding), (self._items, self._padding))
        check("the other databases", others, [first, first])
        return first

    def _record_memory(self) -> None:
        for name, peak in self._peak_memory.items():
            self._peak_memory[name] = max(peak, self._read_proc(name, "status", "VmHWM") * 1024)

    def _read_proc(self, name: str, file: str, field: str) -> int:
        text = Path(f"/proc/{self._cluster.nodes[name].child.pid}/{file}").read_text()
        return int(re.findall(rf"^{field}:\s*(\d+)", text, re.MULTILINE)[0])


def summarize(folder: Path) -> Contents:
    """Read a server's whole database."""
    with reading(folder) as db:
        return summarize_rows(db.conn)


def summarize_rows(db: sqlite3.Connection) -> Contents:
    """Read a whole database."""
    checksum = padding = 0
    for (value,) in db.execute("select value from padding order by id"):
        checksum, padding = zlib.crc32(value, checksum), padding + 1
    return Contents(db.execute("select count(*) from items").fetchone()[0], padding, checksum)


def measure_size(folder: Path, megabytes: int, is_import: bool) -> None:
    """Run the `size` or the `import` benchmark."""
    with running(folder / "cluster", "sql", "--keep-log") as cluster:
        leader = cluster.leader()
        with RaftClient(f"unix://{cluster.folder / leader / SOCKET}") as client:
            benchmark = SizeBenchmark(cluster, client, leader)
            (benchmark.run_import if is_import else benchmark.run)(megabytes)


def measure_cluster(folder: Path, machine: str, seconds: float) -> dict[str, float]:
    """Return a new cluster's inserts per second, through `apply` and through `call`."""
    with running(folder / "cluster", machine) as cluster:
        leader = cluster.nodes[cluster.leader()]
        measure = partial(leader.ask, do="callers", count=_CALLERS, bytes=_COMMAND_BYTES)
        measure(operation="call", seconds=min(seconds, 1.0))  # warm up
        rates = {way: measure(operation=way, seconds=seconds)["rate"] for way in ("apply", "call")}
        acknowledged = leader.ask(do="distinct_ids") + cluster.writes["acknowledged"]
        for name, node in cluster.nodes.items():
            check(f"the number of rows on {name}", node.ask(do="count"), acknowledged)
    return rates


def measure_plain_sqlite(folder: Path, seconds: float) -> dict[str, float]:
    """Return the rate of one thread that syncs each insert, in the form of `measure_cluster`."""
    with (
        tempfile.TemporaryDirectory(dir=folder) as own,
        closing(sqlite3.connect(f"{own}/db", isolation_level=None, check_same_thread=False)) as db,
    ):
        db.executescript(f"pragma journal_mode=WAL; pragma synchronous=FULL; {CREATE_ITEMS}")
        result = measure_callers(
            lambda item: db.execute(INSERT_ITEM, [item]), 1, seconds, _COMMAND_BYTES
        )
    return dict.fromkeys(("apply", "call"), result["rate"])


def measure_inserts(folder: Path, rounds: int, seconds: float) -> None:
    """Run the `inserts` benchmark. Ratios are computed within a round."""
    systems = {name: partial(measure_cluster, folder, key) for key, name in MACHINES.items()}
    systems[_PLAIN] = partial(measure_plain_sqlite, folder)
    results: dict[str, list[dict[str, float]]] = {name: [] for name in systems}
    for number in range(rounds):
        for name in systems if number % 2 else reversed(systems):
            results[name].append(systems[name](seconds))
        print(f"round {number + 1} of {rounds} done", flush=True)
    for way in ("apply", "call"):
        print(f"\n| {_CALLERS} callers of `{way}` | inserts a second | ratio |\n|---|---|---|")
        baseline = [result[way] for result in results[MACHINES["dict"]]]
        for name, own in results.items():
            rates = [result[way] for result in own]
            ratios = [rate / base for rate, base in zip(rates, baseline, strict=True)]
            spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            print(f"| {name} | {statistics.median(rates):,.0f} | {spread} |")


def count_and_answer(db: Database, _: bytes) -> bytes:
    """Change one row, and return 2 kB."""
    db.execute("update counter set n = n + 1")
    return bytes(2000)


def measure_results(folder: Path, commands: int, has_ids: bool) -> None:
    """Run the `results` benchmark. With operation ids, an hour passes in 15 seconds."""

    def send(numbers: range) -> None:
        for number in numbers:
            node.call(b"count", TIMEOUT, operation_id=str(number) if has_ids else None)

    def megabytes(pattern: str) -> str:
        sizes = [0]
        for path in folder.glob(pattern):
            with suppress(FileNotFoundError):
                sizes.append(path.stat().st_size)
        return f"{max(sizes) / 1e6:.1f} MB"

    speed, step = 240 if has_ids else 1, max(1, commands // 10)
    config = Config("n1")
    config.snapshot_interval /= speed
    fsm = SQLiteFSM(folder, count_and_answer, migrations=["create table counter as select 0 n"])
    wrapped = ExactlyOnce(fsm, lifetime=3600 / speed)
    print("| commands | database | write-ahead log | largest snapshot |\n|---|---|---|---|")
    with open_node(folder, wrapped, "n1", {"n1": free_address()}, config=config) as node:
        for end in range(step, commands + 1, step):
            with ThreadPoolExecutor(_CALLERS) as pool:
                shares = (range(end - step + each, end, _CALLERS) for each in range(_CALLERS))
                list(pool.map(send, shares))
            patterns = ("state/*.db", "state/*-wal", "snapshots/*/state.bin")
            report(f"{end:,}", " | ".join(map(megabytes, patterns)))
            with fsm.reading() as db:
                check("the counter", db.execute("select n from counter").fetchone(), (end,))


def main() -> None:
    """Run the benchmark that the command line names."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("mode", choices=("size", "import", "inserts", "results"))
    parser.add_argument("--megabytes", type=int, default=200, help="for `size` and `import`")
    parser.add_argument("--rounds", type=int, default=5, help="for `inserts`")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each insert load")
    parser.add_argument("--commands", type=int, default=100_000, help="for `results`")
    parser.add_argument("--ids", action="store_true", help="use operation ids, for `results`")
    parser.add_argument("--folder", type=Path, help="data directory (default: a temporary one)")
    options = parser.parse_args()
    if min(options.megabytes, options.rounds, options.seconds) <= 0:
        parser.error("--megabytes, --rounds and --seconds must be positive")
    with tempfile.TemporaryDirectory(prefix="raft-bench-", dir=options.folder) as name:
        folder = Path(name).resolve()
        print(f"{describe_python()}; SQLite {sqlite3.sqlite_version}")
        print(f"write and fdatasync of 4 KiB: p50 {measure_fsync(folder):.3f} ms\n")
        if options.mode in ("size", "import"):
            measure_size(folder, options.megabytes, options.mode == "import")
        elif options.mode == "results":
            measure_results(folder, options.commands, options.ids)
        else:
            measure_inserts(folder, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
