"""Test that a slow SQLite commit blocks other users of the store, but no other threads."""

import shutil
import subprocess
import sys
import threading
import time

import pytest

import raftsqlite.database
from raft.errors import StoreClosedError
from raft.testing.cluster import wait_for
from raft.testing.contracts import entries, stored
from raftsqlite import SQLiteStore
from raftsqlite.database import Database

SLOW_INDEX = 1000
STEPS = 2_000_000  # of a loop inside SQLite: about a second


@pytest.fixture
def slow_store(store):
    """A store that takes about a second, inside SQLite, for the entry of `SLOW_INDEX`."""
    store.store_logs(entries(1, 10))
    with store._database.lock, store._database.writing("slow down") as connection:
        connection.execute(
            f"""
            CREATE TEMP TRIGGER slow AFTER INSERT ON batches WHEN new.first = {SLOW_INDEX}
            BEGIN
                SELECT (
                    WITH RECURSIVE counter(n) AS
                    (SELECT 1 UNION ALL SELECT n + 1 FROM counter WHERE n < {STEPS})
                    SELECT max(n) FROM counter
                );
            END
            """
        )
    return store


def run_in_thread(action):
    """Start a function on a thread; return a function that waits for it and says when it ended."""
    ended = []

    def run():
        action()
        ended.append(time.monotonic())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()

    def join():
        thread.join()
        return ended[0]

    return join


def test_a_slow_commit_stops_nobody_who_does_not_need_the_store(store, monkeypatch):
    """Without our lock, a reader would wait for SQLite's while it holds the interpreter's."""
    store.store_logs(entries(1, 10))
    database, inside, go_on = store._database, threading.Event(), threading.Event()
    waiting = []

    class WatchedLock:
        def __enter__(self):
            waiting.append(threading.current_thread())
            return lock.__enter__()

        def __exit__(self, *error):
            return lock.__exit__(*error)

    def hold():
        inside.set()
        go_on.wait()

    with database.lock, database.writing("slow down") as connection:
        connection.create_function("hold", 0, hold)
        connection.execute(
            "CREATE TEMP TRIGGER slow AFTER INSERT ON batches BEGIN SELECT hold(); END"
        )
    writer = run_in_thread(lambda: store.store_logs(entries(11, 11)))
    try:
        assert inside.wait(10)
        lock = database.lock
        monkeypatch.setattr(Database, "lock", WatchedLock())
        readers = [run_in_thread(lambda: store.get_log(1)) for _ in range(4)]
        wait_for(lambda: len(waiting) == 4)
        assert database._lock.locked()
    finally:
        go_on.set()
    for join in writer, *readers:
        join()


@pytest.mark.slow
def test_a_reader_waits_for_a_commit_in_progress(slow_store):
    entered = threading.Event()
    database = slow_store._database
    with database.lock, database.reading() as connection:
        # SQLite calls this at the start of the slow statement, which goes on without us.
        connection.set_trace_callback(lambda statement: entered.set())
    writer = run_in_thread(lambda: slow_store.store_logs(entries(SLOW_INDEX, SLOW_INDEX)))
    assert entered.wait(5)

    last = slow_store.last_index()

    assert last == SLOW_INDEX
    assert not database._lock.locked()
    writer()


def test_a_backup_is_a_whole_store_and_lets_writers_in_meanwhile(store, tmp_path):
    store.store_logs(entries(1, 3000, size=2000))
    copied = run_in_thread(lambda: store.backup(tmp_path / "copy.db"))

    written = []
    for index in range(3001, 3011):
        store.store_logs(entries(index, index))
        written.append(time.monotonic())
    store.replace_suffix(2991, entries(2991, 3020, term=2))

    assert written[0] < copied()
    with SQLiteStore(tmp_path / "copy.db") as copy:
        assert copy.first_index() == 1
        assert copy.last_index() in (*range(3000, 3011), 3020)
        if copy.last_index() == 3020:
            assert copy.get_log(2991).term == 2
        assert all(log.is_intact() for log in copy.get_range(1, 4000, 1 << 30))


@pytest.mark.slow
def test_a_backup_that_cannot_be_written_does_not_blame_the_store(store, path, tmp_path):
    store.store_logs(entries(1, 100, size=2000))
    (tmp_path / "copies").mkdir()
    code = """
import resource, signal, sys
from raft.errors import StoreError
from raftsqlite import SQLiteStore
with SQLiteStore(sys.argv[1], low_water_bytes=0) as store:
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (40_000, 40_000))
    try:
        store.backup(sys.argv[2])
    except StoreError as exc:
        print(exc)
"""
    store.close()

    told = subprocess.run(
        [sys.executable, "-c", code, path, tmp_path / "copies" / "copy.db"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout

    assert "cannot back up" in told
    assert f"in {tmp_path}/copies/copy.db" in told


@pytest.mark.slow
def test_two_backups_to_one_path_publish_nothing_half_done(store, tmp_path, monkeypatch):
    """The first to end published what the second had just begun."""
    store.store_logs(entries(1, 2000, size=2000))
    target, begun, go_on = tmp_path / "copy.db", threading.Event(), threading.Event()
    let_others_in, publish = Database._yield_lock, raftsqlite.database.rename_durably
    seconds = []

    def pausing(self, *args):
        if threading.current_thread() in seconds:
            begun.set()
            self._backups_changed.wait_for(go_on.is_set, 8.0)
        let_others_in(self, *args)

    def publishing(unfinished, path):
        if not seconds:
            seconds.append(threading.Thread(target=lambda: store.backup(target), daemon=True))
            seconds[0].start()
            assert begun.wait(8.0)
        publish(unfinished, path)

    monkeypatch.setattr(Database, "_yield_lock", pausing)
    monkeypatch.setattr("raftsqlite.database.rename_durably", publishing)
    store.backup(target)
    shutil.copy(target, tmp_path / "as it was.db")
    go_on.set()
    seconds[0].join()

    with SQLiteStore(tmp_path / "as it was.db") as copy:
        assert copy.last_index() == 2000


def test_a_backup_never_replaces_a_file(store, path, tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    for target in (path, tmp_path / "raft.db.lock", tmp_path / "link"):
        with pytest.raises(FileExistsError):
            store.backup(target)


@pytest.mark.parametrize("end", ["close", "reopen"])
def test_closing_and_reopening_interrupt_a_backup(store, tmp_path, monkeypatch, end):
    monkeypatch.setattr(raftsqlite.database, "_BACKUP_STEP_DELAY", 3600)  # nobody waits for its end
    store.store_logs(entries(1, 3000, size=2000))
    faults = []

    def back_up():
        try:
            store.backup(tmp_path / "copy.db")
        except StoreClosedError as fault:
            faults.append(fault)

    pausing = threading.Event()
    let_others_in = store._database._yield_lock

    def watched(*progress):
        pausing.set()
        let_others_in(*progress)

    store._database._yield_lock = watched
    backup = run_in_thread(back_up)
    assert pausing.wait(5)

    getattr(store, end)()
    backup()

    assert len(faults) == 1
    assert not [file for file in tmp_path.iterdir() if file.name.startswith("copy")]


def test_a_store_closed_while_its_reopening_waits_for_a_backup_stays_closed(store, path):
    """Else the file would be open without its lock."""
    database = store._database

    def wait():
        database._active_backups = 0
        database._lock.release()
        store.close()
        database._lock.acquire()

    database._active_backups, database._backups_changed.wait = 1, wait

    with pytest.raises(StoreClosedError):
        store.reopen()

    SQLiteStore(path).close()


@pytest.mark.slow
def test_threads_that_write_at_once_lose_nothing(store):
    def write(start):
        for index in range(start, 200, 4):
            store.store_log(entries(index, index)[0])
            store.set_uint64(b"%d" % index, index)

    threads = [run_in_thread(lambda start=start: write(start)) for start in range(1, 5)]
    for join in threads:
        join()

    assert stored(store) == [(index, 1) for index in range(1, 200)]
    assert all(store.get_uint64(b"%d" % index) == index for index in range(1, 200))
