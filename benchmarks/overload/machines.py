"""The three slow state machines, and how a client sends a request to each.

A request has a *tag*, which is unique and comes back as its result, and an *amount* of work.
"""

import os
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import raft
import raftsqlite
from benchmarks.harness.processes import BenchmarkError
from raft import (
    FSM,
    Log,
    RaftClient,
    SnapshotReader,
)
from raft.shared import SharedMachine
from raft.state import StateMachine, command, query

Send = Callable[[RaftClient, str, int, float], object]  # takes a tag, an amount and a timeout

_CALIBRATION_AMOUNT = 100_000
_CALIBRATION_ROUNDS = 7
_ITERATIONS_PER_CHECK = 1000
_CREATE_TABLE = "create table totals (tag text, total integer)"
_SLOW_INSERT = """
with recursive numbers(n) as (values (1) union all select n + 1 from numbers where n < ?)
insert into totals select ?, sum(n) from numbers returning tag
"""


class Sleeper:
    """A hand-written machine without state. The amount is in microseconds."""

    def apply(self, log: Log) -> str:
        return self.query(log.data)

    def query(self, question: bytes) -> str:
        tag, amount = question.decode().split()
        time.sleep(int(amount) / 1e6)
        return tag

    def snapshot(self) -> bytes:
        return b"no state"

    def restore(self, reader: SnapshotReader) -> None:
        reader.read()


def _compute(microseconds: int) -> None:
    """Use this much processor time, so that the capacity does not vary with the machine's speed."""
    value, until = 1, time.thread_time() + microseconds / 1e6
    while time.thread_time() < until:
        for number in range(_ITERATIONS_PER_CHECK):
            value = (value * 31 + number) % 65_521


@dataclass
class Calculator(StateMachine):
    """A dataclass that computes in pure Python. The amount is in microseconds."""

    total: int = 0

    @command
    def add(self, tag: str, amount: int) -> str:
        _compute(amount)
        self.total += amount
        return tag

    @query
    def preview(self, tag: str, amount: int) -> str:
        _compute(amount)
        return tag


def _apply_sleeper(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    return client.apply(f"{tag} {amount}".encode(), within=timeout).result()


def _apply_calculator(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    future = client.apply(Calculator.add.encode(tag, amount), within=timeout)
    return Calculator.add.decode(future.result())


def _call_sleeper(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    return client.call(f"{tag} {amount}".encode(), timeout)


def _query_sleeper(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    return client.query(f"{tag} {amount}".encode(), timeout)


def _call_calculator(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    return Calculator.connect(client, timeout=timeout).add(tag, amount)


def _query_calculator(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    return Calculator.connect(client, timeout=timeout).preview(tag, amount)


def _call_database(client: RaftClient, tag: str, amount: int, timeout: float) -> object:
    (result,) = raftsqlite.execute_sql(client, _SLOW_INSERT, [amount, tag], timeout=timeout)
    return result.rows[0][0]


def _open_database(folder: Path) -> FSM:
    return raftsqlite.SQLiteFSM(folder, raftsqlite.apply_sql, migrations=[_CREATE_TABLE])


def _insert_locally(amount: int) -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(_CREATE_TABLE)
        connection.execute(_SLOW_INSERT, [amount, ""]).fetchall()


class Machine(NamedTuple):
    """A state machine, and the kinds of requests that it takes."""

    create: Callable[[Path], FSM]
    senders: dict[str, Send]  # by kind
    default_cost_ms: float
    work: Callable[[int], object] | None = None  # uses as much CPU time as a request of an amount

    def amount_for(self, seconds: float) -> int:
        """Return the amount of work that takes this long on a core of its own."""
        if self.work is None:
            return round(seconds * 1e6)
        durations = []
        for _ in range(_CALIBRATION_ROUNDS):
            began = time.thread_time()
            self.work(_CALIBRATION_AMOUNT)
            durations.append(time.thread_time() - began)
        return max(1, round(_CALIBRATION_AMOUNT * seconds / min(durations)))


# "applies" all go to the leader. "views" are the same commands, sent to all hosts.
KINDS = ("calls", "applies", "views", "queries")
# Three nodes share a core for real work, so a command takes three times its cost.
MACHINES = {
    "sleep": Machine(
        lambda _: Sleeper(),
        {
            "calls": _call_sleeper,
            "applies": _apply_sleeper,
            "views": _apply_sleeper,
            "queries": _query_sleeper,
        },
        20,
    ),
    "compute": Machine(
        lambda _: Calculator(),
        {
            "calls": _call_calculator,
            "applies": _apply_calculator,
            "views": _apply_calculator,
            "queries": _query_calculator,
        },
        15,
        _compute,
    ),
    # A `SQLiteFSM` has no queries: a reader opens the database in its own process.
    "sqlite": Machine(_open_database, {"calls": _call_database}, 15, _insert_locally),
}


def check_origin() -> None:
    """Raise `BenchmarkError` unless this process has the library of the measured checkout."""
    checkout = os.environ["PYTHONPATH"]
    for package in (raft, raftsqlite):
        if Path(str(package.__file__)).parents[1] != Path(checkout):
            raise BenchmarkError(f"expected the library of {checkout}, not {package.__file__}")


def _exit_with_benchmark() -> None:
    os.read(int(os.environ["PARENT_PIPE"]), 1)  # returns when the other end is closed
    os._exit(1)


def served_machine(folder: Path) -> SharedMachine:
    """Return the machine of a node, which ends with the benchmark even if that gets SIGKILL."""
    check_origin()
    threading.Thread(target=_exit_with_benchmark, daemon=True).start()
    return SharedMachine(MACHINES[os.environ["MACHINE"]].create(folder))
