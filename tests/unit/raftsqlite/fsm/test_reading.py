"""Read-only views of the state of a `SQLiteFSM`, and the write-ahead log that they hold."""

import multiprocessing
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from raft.errors import ForkedProcessError, StoreError
from raftsqlite import SQLiteFSM, reading
from raftsqlite.fsm import readers, wal, writer
from tests.unit.raftsqlite.fsm.driver import insert


def pending_frames(machine):
    return wal.checkpoint(machine.fsm._writer.handle)


def test_a_reader_keeps_its_moment_and_blocks_no_write(machine):
    with reading(machine.folder) as db:
        machine.run(insert("a"))
        assert (db["t"].count, db.table_names(), db.version) == (0, ["t"], 1)
    assert machine.values() == ["a"]


def test_reading_works_while_the_node_is_down(machine):
    machine.run(insert("a"))
    machine.fsm.close()
    assert machine.values() == ["a"]


@pytest.mark.parametrize(
    "sql", ["delete from t", "commit", "attach ':memory:' as x", "select * from _raft_state"]
)
def test_a_reader_can_only_read_the_users_tables(machine, sql):
    with reading(machine.folder) as db, pytest.raises(sqlite3.DatabaseError):
        db.execute(sql)


def test_a_dump_has_only_the_users_tables(machine):
    machine.run(insert("_raft_state"))
    with reading(machine.folder) as db:
        dump = db.iterdump()
        statements = [next(dump), next(dump)]
        with pytest.raises(sqlite3.DatabaseError):
            db.execute("select * from _raft_state")
        statements += dump
        assert list(db.conn.iterdump()) == statements
    assert statements[1:-1] == [
        "CREATE TABLE t (id integer primary key, v unique);",
        """INSERT INTO "t" VALUES(1,'_raft_state');""",
    ]


def test_a_missing_or_empty_state_is_an_error(tmp_path):
    fsm = SQLiteFSM(tmp_path, print)
    for step in (fsm.load_position, fsm.close):
        with pytest.raises(StoreError, match="no state"), reading(tmp_path):
            pass
        step()


def test_an_unfinished_query_ends_with_its_block(machine):
    machine.batch(*map(insert, "abc"))
    with reading(machine.folder) as db:
        rows = db.query("select * from t")
        next(rows)
    machine.run(insert("d"))
    assert not pending_frames(machine)


def test_a_reader_that_races_with_a_restore_gets_the_new_state(start, monkeypatch):
    machine, other = start(), start()
    other.run(insert("new"))
    snapshots, handle = [other.snapshot()], readers.Handle

    def open_then_restore(*arguments, **options):
        opened = handle(*arguments, **options)
        if snapshots:
            machine.restore(snapshots.pop())
        return opened

    monkeypatch.setattr(readers, "Handle", open_then_restore)
    assert machine.values() == ["new"]


@contextmanager
def forked(function):
    ours, theirs = multiprocessing.Pipe()
    child = multiprocessing.get_context("fork").Process(target=function, args=[theirs])
    child.start()
    theirs.close()
    try:
        yield ours
    finally:
        child.kill()
        child.join()


def test_a_child_that_was_forked_during_a_snapshot_holds_its_own_read_lock(machine):
    def read(pipe):
        with reading(machine.folder) as db:
            pipe.send("open")
            pipe.recv()
            pipe.send(db["t"].count)

    machine.run(insert("a"))
    view = machine.fsm.snapshot()
    with forked(read) as pipe:
        assert pipe.recv() == "open"
        view.release()
        machine.run(insert("b"))
        assert pending_frames(machine)
        pipe.send("go on")
        assert pipe.recv() == 1


def test_a_child_that_was_forked_inside_a_reading_block_gets_an_error(machine):
    def read(pipe):
        with pytest.raises(ForkedProcessError, match="Fork outside"):
            machine.values()
        pipe.send("refused")

    with reading(machine.folder), forked(read) as pipe:
        assert pipe.recv() == "refused"


def test_a_snapshot_does_not_drop_the_lock_on_the_file(machine):
    machine.snapshot()
    # The last connection to close deletes the write-ahead log, unless another has a lock.
    program = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1])\n"
    program += "c.execute('select * from t').fetchall(); c.close()"
    path = machine.folder / "state/state-1.db"
    subprocess.run([sys.executable, "-c", program, path], check=True, timeout=60)
    assert "state-1.db-wal" in machine.files()


@pytest.mark.slow
def test_overlapping_readers_do_not_make_the_write_ahead_log_grow_forever(machine, monkeypatch):
    monkeypatch.setattr(writer, "_MAINTENANCE_INTERVAL", 0)
    monkeypatch.setattr(wal, "_RESTART_BYTES", 6 << 20)
    monkeypatch.setattr(wal, "_RESTART_TIMEOUT", 60)
    stacks = [ExitStack()]

    def next_reader(_seconds=0):
        stacks.append(ExitStack())
        stacks[-1].enter_context(reading(machine.folder))
        stacks.pop(0).close()

    monkeypatch.setattr(wal.time, "sleep", next_reader)
    for _ in range(20):
        next_reader()
        machine.run("replace into t values (1, randomblob(500000))")
        assert (machine.folder / "state/state-1.db-wal").stat().st_size < 8 << 20
    stacks.pop().close()


def test_a_command_cannot_open_a_view_which_would_lack_the_rest_of_its_batch(machine):
    def count(_db):
        with machine.fsm.reading() as view:
            return len(view.table_names())

    with pytest.raises(sqlite3.NotSupportedError, match="Use the `db`"):
        machine.run(count)
    assert count(None) > 0


def test_commit_and_rollback_keep_the_view(machine):
    machine.run(insert("a"))
    with machine.fsm.reading() as db:
        with db.conn:
            machine.run(insert("b"))
        db.conn.commit()
        db.conn.rollback()
        assert db["t"].count == 1
