"""Test that any value that a client call accepts can be read back, also from a snapshot.

Two state machines apply the same commands, which include unusual names, values, times and numbers.
One is repeatedly restored from its own snapshot, and receives extra queries. Both must still return
the same results. RAFT_TEST_SEEDS sets the number of histories.
"""

import datetime as dt
import io
import os
import random
from typing import Any

import pytest

from raft.encoding.values import load_value
from raft.errors import RaftError
from raft.interfaces import take_fsm_snapshot
from raft.shared import Shared
from raft.shared.fsm.commands import AcquireLease
from raft.shared.fsm.machine import SharedFSM
from raft.types import Log, LogType

LONG = "x" * 20_000
NAMES = ["a", "b", "é/ü", "", " ", "x" * 1024, LONG, b"a", 3, None, "a\nb", "\ud800"]
PLAIN = [0, -1, 1 << 70, 0.5, float("nan"), float("inf"), "", "é", LONG, b"\0" * 5000, None, True]
NESTED = [[[]], {"a": {1: 2}}, (1, 2), [[[[[[1]]]]]], {1, "a"}]
DATES = [dt.date(2026, 1, 1), dt.datetime(2026, 1, 1), dt.datetime(2026, 1, 1, tzinfo=dt.UTC)]
REFUSED = [1 << 200_000, {(1, 2): 3}, {dt.date(2026, 1, 1): 1}, object(), "\ud800"]
VALUES = PLAIN + NESTED + DATES + REFUSED
TIMES = [None, None, 0.001, 1, 60.0, 0, -1, 1e9, 1e300, float("inf"), float("nan"), "1", True]
COUNTS = [1, 1, 2, 3, 0, -1, 100_000, 10**9, 1.5, None, "1"]


class TwoMachines:
    """In place of a node."""

    def __init__(self, chance: random.Random) -> None:
        self.chance, self.steady, self.restored = chance, SharedFSM(), SharedFSM()
        self.index, self.now = 0, 1_700_000_000 * 10**9

    def call(self, command: bytes, _timeout: float | None = None) -> Any:
        self.index += 1
        self.now += self.chance.choice((0, 1000, 10**9, 10**10))
        client = b"once/n1/%d-aa/1/1" % self.chance.randrange(3)
        log = Log(self.index, self.index // 500, LogType.COMMAND, command, client, self.now)
        answer, other = (answered(table, log) for table in (self.steady, self.restored))
        assert repr(answer) == repr(other)
        if self.chance.random() < 0.02:
            self.restored = restore(packed(self.restored))
            assert packed(self.restored) == packed(self.steady)
            assert self.restored.keyspace.bytes == self.steady.keyspace.bytes
            assert self.restored.keyspace.leases_by_owner == self.steady.keyspace.leases_by_owner
        if isinstance(answer, Exception):
            raise answer
        return answer

    def query(self, question: bytes, _timeout: Any = None, *, is_consistent: bool = True) -> Any:
        return self.restored.query(question)


def answered(table: SharedFSM, log: Log) -> Any:
    try:
        return table.apply(log)
    except Exception as error:  # noqa: BLE001 - the caller's
        return error


def packed(table: SharedFSM) -> bytes:
    sink = io.BytesIO()
    take_fsm_snapshot(table).persist(sink)  # type: ignore[arg-type]
    return sink.getvalue()


def restore(state: bytes) -> SharedFSM:
    table = SharedFSM()
    table.restore(io.BufferedReader(io.BytesIO(state)))  # type: ignore[arg-type]
    return table


def use(shared: Shared, pick: Any) -> None:
    """Make one call; most have something odd."""
    prices, kind = shared.dict(pick("ab")), pick(range(11))
    if kind == 0:
        prices.set(pick(NAMES), pick(VALUES), ttl=pick(TIMES), if_version=pick([None, 0]))
    elif kind == 1:
        prices.update({pick(NAMES): pick(VALUES), "b": 1}, ttl=pick(TIMES))
    elif kind == 2:
        prices.change(pick(NAMES), lambda _: pick(VALUES))
    elif kind == 3:
        prices.count(pick(NAMES), pick(COUNTS), ttl=pick(TIMES))
    elif kind == 4:
        prices.touch(pick(NAMES), pick(TIMES))
    elif kind == 5:
        prices.delete(pick(NAMES))
    elif kind == 6:
        shared.counter(pick(NAMES)).add(pick(COUNTS))
    elif kind == 7:
        shared.queue(pick("ab")).put(pick(VALUES))
    elif kind == 8:
        shared.rate_limit(pick(NAMES), pick(COUNTS), per=pick(TIMES)).hit()
    elif kind == 9:
        lock = shared.lock(pick(NAMES), pick(COUNTS), ttl=pick(TIMES))
        shared._parts.apply(AcquireLease(lock.part, b"me", lock.ttl, 1))  # without its thread
    else:
        with shared.queue(pick("ab"), lease=pick(TIMES)).take(0):
            _ = 1 / pick((0, 1))  # half of them fail, and come back


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("RAFT_TEST_SEEDS", "10"))))
def test_random_commands_leave_only_readable_keys_and_values(seed: int) -> None:
    chance = random.Random(seed)
    machines = TwoMachines(chance)
    shared, most, refused = Shared(machines), 0, 0  # type: ignore[arg-type]
    for _ in range(1500):
        try:
            use(shared, chance.choice)
        except ValueError, TypeError, ArithmeticError, RaftError, TimeoutError:
            refused += 1  # where it was typed, or by both machines alike
        kept = [
            each for items in machines.steady.keyspace.namespaces.values() for each in items.items()
        ]
        for key, item in kept:
            assert type(key) is str
            if item.value:
                load_value(item.value)
        most = max(most, len(kept))
        shared.dict("a").items("a")  # so that one server keeps what the other does not
    assert most > 10
    assert 100 < refused < 1400
