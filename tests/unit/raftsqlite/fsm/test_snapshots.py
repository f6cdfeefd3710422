"""Snapshots, restores and digests of a `SQLiteFSM`."""

import io
import random
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from raft.errors import RaftShutdownError, SnapshotError, TooOldError
from raftsqlite.fsm.digest import DigestJob
from raftsqlite.fsm.wal import checkpoint
from tests.unit.raftsqlite.fsm.driver import SCHEMA, insert, persist


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_snapshot_keeps_its_moment_amid_writes_readers_and_checkpoints(start, seed):
    chance, machine, copy = random.Random(seed), start(), start()
    views = []
    with ExitStack() as readers:
        for _ in range(60):
            machine.run("insert into t (v) values (randomblob(20000))")
            machine.run("delete from t where random() % 9 = 0")
            match chance.randrange(6):
                case 0:
                    readers.enter_context(machine.fsm.reading())
                case 1:
                    readers.close()
                case 2:
                    checkpoint(machine.fsm._writer.handle)
                case 3:
                    views.append((machine.fsm.snapshot(), machine.values()))
                case _ if views:
                    view, values = views.pop(0)
                    copy.restore(persist(view))
                    assert copy.values() == values
    for view, _ in views:
        view.release()


def test_a_snapshot_outlives_a_restore_and_a_close(machine):
    empty = machine.snapshot()
    with machine.fsm.reading():
        machine.run(insert("a"))
        view = machine.fsm.snapshot()
    machine.restore(empty)
    machine.restart()
    machine.restore(persist(view))
    assert machine.values() == ["a"]


@pytest.mark.parametrize("offset", [0, 8])
def test_a_damaged_state_is_not_copied_into_a_snapshot(machine, offset):
    machine.run(insert("needle"))
    machine.fsm.close()
    path = machine.folder / "state/state-1.db"
    data = bytearray(path.read_bytes())
    place = data.index(b"needle") // 4096 * 4096 + offset
    data[place : place + 8] = b"\xee" * 8
    path.write_bytes(data)
    sink = io.BytesIO()
    view = machine.fsm.snapshot()
    with pytest.raises(SnapshotError, match=r"corrupt.*Move the folder .*state away"):
        view.persist(sink)
    view.release()
    assert not sink.getvalue()


ODD_CONTENTS = {
    "stale fts4": "create virtual table f using fts4(v, content='t');"
    " insert into f (f) values ('rebuild'); update t set v = 'other'",
    "stale fts5": "create virtual table f using fts5(v); insert into f values ('a');"
    " update f_content set c0 = 'b'",
    "edited rtree": "create virtual table r using rtree(id, a, b); insert into r values (1, 2, 3);"
    " delete from r_rowid",
    "column that raises": "alter table t add column j text as (json_extract(v, '$.a'))",
    "column that is too big": "alter table t add column z text as (zeroblob(2e9) || v)",
}


@pytest.mark.parametrize("script", ODD_CONTENTS.values(), ids=ODD_CONTENTS)
def test_a_state_that_commands_produced_is_not_called_corrupt(machine, script):
    machine.run(insert("needle"))
    for statement in script.split(";"):
        machine.run(statement)
    values = machine.values()
    machine.restore(snapshot := machine.snapshot())
    assert machine.values() == values

    page = snapshot.index(values[0].encode()) // 4096 * 4096
    with pytest.raises(SnapshotError, match="damaged"):
        machine.restore(snapshot[:page] + b"\xee" * 8 + snapshot[page + 8 :])


def test_neither_commands_nor_closing_wait_for_the_check_of_a_snapshot(machine):
    view, checking, resume = machine.fsm.snapshot(), threading.Event(), threading.Event()

    def pause(sql):
        if "quick_check" in sql:
            checking.set()
            resume.wait(30)

    view._view.connection.set_trace_callback(pause)
    with ThreadPoolExecutor(1) as pool:
        snapshot = pool.submit(persist, view)
        assert checking.wait(10)
        machine.run(insert("a"))
        machine.fsm.close()
        assert not snapshot.done()
        resume.set()
    machine.restore(snapshot.result())
    assert machine.values() == []


def test_a_restore_keeps_open_readers_and_leaves_one_generation(machine):
    empty = machine.snapshot()
    machine.run(insert("a"))
    with machine.fsm.reading() as db:
        machine.restore(empty)
        machine.run(insert("b"))
        assert list(db["t"].rows) == [{"id": 1, "v": "a"}]
    assert machine.values() == ["b"]
    assert machine.files() == ["lock", "state-2.db", "state-2.db-shm", "state-2.db-wal"]


def test_a_restore_drops_the_stored_results(machine):
    log = machine.log(insert("a"))
    machine.fsm.apply(log)
    machine.restore(machine.snapshot())
    with pytest.raises(KeyError):
        machine.fsm.load_result(log)


def test_the_leftovers_of_an_interrupted_restore_are_removed(machine):
    machine.restore(machine.snapshot())
    before = machine.files()
    for name in ("incoming.tmp", "incoming.tmp-wal", "state-1.db", "state-1.db-wal"):
        (machine.folder / "state" / name).write_bytes(b"left")
    machine.restart()
    assert machine.files() == before


def other_database(_snapshot):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(SCHEMA)
        return connection.serialize()


@pytest.mark.parametrize(
    "spoil",
    [
        lambda data: b"",
        lambda data: b'{"a": 1}',
        lambda data: data[:16],
        lambda data: data[:-4096],
        lambda data: data[:-1],
        lambda data: data + b"more",
        lambda data: data[:-4096] + b"\xee" * 4096,
        other_database,
    ],
)
def test_an_invalid_snapshot_is_rejected_and_changes_nothing(machine, spoil):
    snapshot = spoil(machine.snapshot())
    machine.run(insert("a"))
    before = machine.files()
    with pytest.raises(SnapshotError, match="The state is unchanged"):
        machine.restore(snapshot)
    machine.run(insert("b"))
    assert (machine.values(), machine.files()) == (["a", "b"], before)


def test_a_snapshot_with_unknown_migrations_is_refused(start):
    with pytest.raises(TooOldError, match="needs 2 migrations"):
        start().restore(start(SCHEMA, insert("a")).snapshot())


def test_readers_see_the_old_state_while_a_restore_runs_and_after_it_fails(machine):
    class Failing(io.BytesIO):
        def read(self, size):
            assert machine.values() == ["a"]
            return super().read(size) or 1 / 0

    stream = Failing(machine.snapshot())
    machine.run(insert("a"))
    with pytest.raises(ZeroDivisionError):
        machine.fsm.restore(stream)
    assert machine.values() == ["a"]


TABLES = """
create table t (v);
create table keyed (k primary key, "a ""b" default 1) without rowid;
create virtual table five using fts5(a);
create virtual table bare using fts5(a, content='');
create virtual table four using fts4(a);
"""


@pytest.mark.slow
def test_each_difference_in_schema_or_rows_changes_the_digest(start):
    changes = [
        "select 1",
        *(f"insert into t values ({v})" for v in ("1", "1.0", "'1'", "x'31'", "null")),
        "insert into t values (cast(x'ff' as text))",
        *(f"insert into keyed (k) values ({k})" for k in (1, 2)),
        *(f"insert into {t} (a) values ('{a}')" for t in ("five", "bare", "four") for a in "xy"),
        "create index i on t (v)",
    ]
    machine = start(TABLES)
    empty, digests = machine.snapshot(), set()
    for change in changes:
        machine.restore(empty)
        machine.run(change)
        digests.add(machine.digest())
    assert len(digests) == len(changes)


def test_the_digest_ignores_the_layout_the_position_and_the_results(start):
    first, second = start(TABLES), start(TABLES)
    for machine in (first, second):
        machine.batch(*[f"insert into {t} (a) values ('x y')" for t in ("five", "four")] * 3)
    second.run("insert into five (five) values ('optimize')")
    second.run("insert into four (four) values ('optimize')")
    second.batch("insert into t values (zeroblob(99999))", "delete from t")
    assert first.digest() == second.digest()


@pytest.fixture
def resume_digest(monkeypatch):
    """Hold the threads of `digest` until the returned event is set, or they are stopped."""
    resume, hash_state, stop = threading.Event(), DigestJob._hash_state, DigestJob.stop

    def stop_and_resume(job):
        job._is_stopping = True
        resume.set()
        stop(job)

    monkeypatch.setattr(DigestJob, "_hash_state", lambda job: resume.wait(30) and hash_state(job))
    monkeypatch.setattr(DigestJob, "stop", stop_and_resume)
    return resume


def test_a_digest_keeps_its_moment_while_commands_continue(start, resume_digest):
    machine = start()
    future = machine.fsm.digest()
    machine.run(insert("a"))
    resume_digest.set()
    assert future.result(30) == start().digest()


def test_closing_ends_a_running_digest(machine, resume_digest):
    future = machine.fsm.digest()
    machine.fsm.close()
    assert isinstance(future.exception(0), RaftShutdownError)
