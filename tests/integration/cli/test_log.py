"""`raft log` and `raft backup --before`: finding a mistake, and going back to before it."""

import argparse
import json
import os
import re
import sqlite3
import sys
import threading
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stdout, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from raft import ExactlyOnce, PersistentFSM, Raft, RaftClient, RaftError, VersionedFSM, open_node
from raft.cli import point_in_time
from raft.cli.arguments import index_or_time
from raft.cli.log import CommittedLog, describe_entry
from raft.ipc import node_internals
from raft.shared import Shared, SharedMachine
from raft.shared.fsm import commands
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import wait_for
from raft.transport import InmemTransport
from raft.types import Log, log_checksum
from raftsqlite import SQLiteFSM, SQLiteStore, apply_sql, execute_sql, reading, sql_machine
from raftsqlite.fsm import budget
from tests.integration.cli.hosts import QUICK, WAIT_TIMEOUT, Ledger

pytestmark = pytest.mark.slow

ENDLESS = "with recursive r(n) as (select 1 union all select n + 1 from r) select count(*) from r"


class Versioned(Ledger, VersionedFSM):
    version = 1

    def use_version(self, version):
        self.used, self.thread = version, threading.current_thread()

    def apply(self, log):
        assert self.thread is threading.current_thread() is not threading.main_thread()
        self.rows.append([self.used, sys.get_int_max_str_digits()])


class Changed(Ledger):
    def apply(self, log):
        print("noise")
        raise ValueError


class Doubling(Ledger):
    def apply(self, log):
        return [super().apply(log), super().apply(log)]


class OnDisk(Ledger, PersistentFSM):
    load_position = store_position = None


def with_shared():
    return SharedMachine(Versioned())


def database(folder):
    return SQLiteFSM(folder, apply_sql, migrations=["create table t (v)"], max_steps=0)


def database_node():
    return open_node("n1", ExactlyOnce(database("n1")), "n1", {"n1": "127.0.0.1:1"})


def bare_node():
    store = InmemStore()
    return Raft(QUICK, Ledger(), store, store, InmemSnapshotStore(), InmemTransport("a:1"))


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(node_internals, "_READ_ENTRIES", 3)


@pytest.fixture
def node(hosts):
    hosts.config = replace(QUICK, trailing_logs=0)
    hosts.form(1)
    return hosts.nodes["n1"]


def run(hosts, command, status=0):
    found, output = hosts.run("n1", f"raft {command}")
    assert found == status, output
    return output


def write(hosts, count=1):
    """Write rows, and return the index of the last one."""
    for _ in range(count):
        hosts.write()
    return hosts.nodes["n1"].last_index()


def compact(hosts):
    node, last = hosts.nodes["n1"], write(hosts)
    for _ in range(2):
        node.snapshot().result()
        write(hosts)
    wait_for(lambda: node_internals.log_range(node)[0] > last)


def restored(hosts):
    run(hosts, "restore x.raft")
    with RaftClient(hosts.socket("n1")) as client:
        return client.query(b"")


def test_the_log_shows_outcomes_and_escapes_commands(hosts, node):
    for _ in range(2):
        node.call("é\x1b[2J\x9b\n".encode(), operation_id="same")
    with pytest.raises(UnicodeDecodeError):
        node.call(b"\xff\0")

    assert [line.split(None, 2)[2] for line in run(hosts, "log").splitlines()] == [
        "returned row 0",
        r"returned é\x1b[2J\x9b\n",
        r"skipped  é\x1b[2J\x9b\n",
        r"raised   \xff\x00",
    ]
    assert json.loads(run(hosts, f"log {node.last_index()} --json"))["data"] == {"hex": "ff00"}
    node._core.fsm.checks.record.clear(node.last_index())
    assert "unknown  row 0" in run(hosts, "log")


def test_the_log_shows_the_latest_commands_or_a_range(hosts, node):
    last = write(hosts, 21)
    for barrier in [node.barrier() for _ in range(50)]:
        barrier.result()

    def indexes(words):
        return [int(line.split()[0]) for line in run(hosts, f"log {words}").splitlines()]

    assert indexes("") == list(range(last - 19, last + 1))
    assert indexes("2 9") == list(range(2, 10))
    assert indexes("--all") == list(range(1, node.last_index() + 1))
    assert f"to entry {node.last_index()} (20" in run(hosts, "log 999", 1)
    assert f"to entry {node.last_index()} (20" in run(hosts, "backup x --before 999", 1)


@pytest.mark.parametrize("after_snapshot", [1, 5])
@pytest.mark.parametrize("column", [0, 1])
def test_an_index_or_a_time_of_the_log_gives_the_state_before(hosts, column, after_snapshot):
    hosts.form(1)
    node = hosts.nodes["n1"]
    node.snapshot().result()
    before = run(hosts, f"log {write(hosts, after_snapshot)}").split()[column]
    node.snapshot().result()
    snapshots = node._core.snapshots.list()

    run(hosts, f"backup x.raft --before {before}")

    assert node._core.snapshots.list() == snapshots
    assert node.stats()["last_backup_seconds"] == "never"
    assert restored(hosts) == hosts.acknowledged[:-1]


@pytest.fixture
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_berlin")
def test_a_backup_shows_the_entries_around_its_cut_in_one_zone(hosts, node):
    last = write(hosts)
    node.call(b"\x1b[2J\n" + b"x" * 200)
    kept, omitted = (line.split()[1] for line in run(hosts, f"log {last} {last + 1}").splitlines())
    typed = datetime.fromisoformat(omitted).astimezone(UTC).isoformat()

    assert run(hosts, f"backup x.raft --before {typed}").splitlines()[1:] == [
        f"last included: {last} {kept} row 1",
        f"cut at {datetime.fromisoformat(omitted).isoformat()}",
        rf"first omitted: {last + 1} {omitted} \x1b[2J\n{'x' * 95}...",
    ]
    assert json.loads(run(hosts, f"backup x.raft --before {last + 1} --json")) == {
        "index": last,
        "warnings": [],
        "last_included": {"index": last, "time": kept, "text": "row 1"},
        "first_omitted": {"index": last + 1, "time": omitted, "text": f"\x1b[2J\n{'x' * 95}..."},
    }
    assert "not in this log" in run(hosts, "backup x.raft --before 2999-01-01")


@pytest.mark.parametrize("option", ["", "--quiet"])
def test_the_cut_of_a_streamed_backup_goes_to_standard_error(hosts, node, option):
    last, stdout = write(hosts), os.dup(1)
    with open("x.raft", "wb") as file:
        os.dup2(file.fileno(), 1)
        try:
            output = run(hosts, f"backup - --before {last} {option}")
        finally:
            os.dup2(stdout, 1)
            os.close(stdout)

    assert (output.startswith("raft: "), "first omitted" in output) == (not option, not option)
    assert restored(hosts) == hosts.acknowledged[:-1]


@pytest.mark.usefixtures("in_berlin")
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2026-03-01", "2026-03-01T00:00:00+01:00"),
        ("2026-03-01 14", "2026-03-01T14:00:00+01:00"),
        ("2026-03-01 14:05:09 -0500", "2026-03-01T20:05:09+01:00"),
        ("2026-03-01T14:05-05", "2026-03-01T20:05:00+01:00"),
        ("20260701T140509Z", "2026-07-01T16:05:09+02:00"),
        ("2026-10-25T02:30+01:00", "2026-10-25T02:30:00+01:00"),
    ],
)
def test_a_time_is_converted_to_the_local_zone(text, expected):
    assert index_or_time(text).isoformat() == expected


@pytest.mark.usefixtures("in_berlin")
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("2026-10-25T02:30", r"repeats .*02:30:00\+02:00 or .*02:30:00\+01:00"),
        ("2026-03-29T02:30", "skips"),
        ("2026-03-01+01:00", "expected"),
        ("2026-03-01T14.30", "expected"),
        ("2026-03-01T14-05", "expected"),
        ("2026-03-01T14:05.5", "expected"),
        ("2026-03-01 02:05:09.123456 PM+01:00", "expected"),
        ("2026-02-30", "expected"),
        ("4.711", "expected"),
        ("0", "expected"),
    ],
)
def test_a_time_that_could_be_misread_is_refused(text, words):
    with pytest.raises(argparse.ArgumentTypeError, match=words):
        index_or_time(text)


def test_a_time_that_the_clock_passed_twice_is_refused():
    logs = [(Log(i, 1, appended_at=at * 10**9), "") for i, at in enumerate([1, 5, 3, 7], 1)]
    source = point_in_time._Source(CommittedLog(1, 4, lambda a, b: logs[a - 1 : b]), "", {})

    assert point_in_time._find_end(source, datetime.fromtimestamp(6, UTC)) == (3, [])
    with pytest.raises(RaftError, match=r"between entry 2 .* and entry 3"):
        point_in_time._find_end(source, datetime.fromtimestamp(4, UTC))


@pytest.mark.parametrize("before", ["4", "2001-01-01"])
def test_a_short_log_says_how_far_it_reaches(hosts, node, before):
    compact(hosts)

    message = run(hosts, f"backup x.raft --before {before}", 1)

    run(hosts, "backup x.raft " + re.search(r"(--before \d+) \(20", message)[1])


def test_the_node_may_compact_its_log_during_the_replay(hosts, node, monkeypatch):
    node.snapshot().result()
    last, restore = write(hosts, 5), point_in_time._restore
    monkeypatch.setattr(point_in_time, "_restore", lambda *a: (compact(hosts), restore(*a)))

    run(hosts, f"backup x.raft --before {last}")

    assert restored(hosts) == hosts.acknowledged[:5]


@pytest.mark.slow
def test_a_backup_continues_with_the_log_but_not_across_a_restore(hosts):
    hosts.form(1)
    run(hosts, "backup old.raft")

    run(hosts, f"backup x.raft --before {write(hosts, 3)} --from old.raft")

    assert restored(hosts) == hosts.acknowledged[:3]
    command = f"backup x.raft --before {write(hosts, 2)}"
    assert "does not continue" in run(hosts, f"{command} --from old.raft", 1)
    run(hosts, command)
    assert restored(hosts) == ["row 0", "row 1", "row 2", "row 4"]


def test_a_backup_of_an_earlier_cluster_with_the_same_id_is_refused(hosts, node):
    run(hosts, "backup old.raft")
    hosts.stop("n1")
    Path("n1").rename("gone")
    hosts.start("n1")

    assert "history" in run(hosts, f"backup x.raft --before {write(hosts, 4)} --from old.raft", 1)


def test_a_folder_gives_its_committed_entries_and_stays_unchanged(hosts, node):
    node.snapshot().result()
    last, term = write(hosts, 2), node.current_term()
    assert "omit --from" in run(hosts, "backup x.raft --before 999 --from n1", 1)
    hosts.stop("n1")
    with SQLiteStore("n1/raft.db") as store:
        log = Log(last + 1, term, data=b"uncommitted")
        store.store_logs([log._replace(checksum=log_checksum(*log[:6]))])

    def files():
        return {path: path.read_bytes() for path in Path("n1").rglob("*") if path.is_file()}

    before = files()
    run(hosts, "backup x.raft --before 999 --from n1")

    assert files() == before
    hosts.start("n1")
    hosts.leader()
    assert restored(hosts) == hosts.acknowledged


def test_the_folder_that_a_changed_replay_keeps_has_the_earlier_state(hosts):
    hosts.check_out("v1")  # the user's promise, which the edit breaks
    hosts.form(1)
    hosts.crash("n1")
    hosts.make_fsm = lambda: ExactlyOnce(Doubling())
    hosts.start("n1")
    finding = hosts.read("n1", "--before")

    run(hosts, re.search("`raft (backup [^`]*)", finding)[1].replace("earlier.raft", "x.raft"))

    assert restored(hosts) == hosts.acknowledged


def test_the_served_machine_is_replayed_as_in_service(hosts):
    hosts.make_fsm, hosts.variables = with_shared, {"RAFT_APP": ""}
    hosts.form(1)
    assert "set RAFT_APP" in run(hosts, "backup x.raft --before 3", 1)
    hosts.nodes["n1"]._core.fsm.commands.application = f"{__name__}:with_shared"
    with RaftClient(hosts.socket("n1")) as client:
        flags, rows = Shared(client).dict("flags"), client.query(b"")
        flags.set("a", "right")
        flags.set("a", "wrong")
        index = re.search(r"(\d+) .* raft.shared .*wrong", run(hosts, "log"))[1]

        run(hosts, f"backup x.raft --before {index}")

        assert (restored(hosts), flags.get("a")) == (rows, "right")


@pytest.mark.parametrize("source", ["", "--from early.raft"])
def test_a_replay_needs_the_release_that_has_applied_the_commands(hosts, source):
    hosts.config = replace(QUICK, release="v1")
    hosts.form(1)
    run(hosts, "backup early.raft")
    command = f"backup x.raft --before {write(hosts, 3)} {source}"
    assert "(release v1 opens)" in run(hosts, "log --all")

    hosts.variables = {"RAFT_RELEASE": "v2"}
    assert "force the present code with RAFT_RELEASE=v1" in run(hosts, command, 1)
    hosts.variables = {"RAFT_RELEASE": "v1"}
    run(hosts, command)

    assert restored(hosts) == hosts.acknowledged[:-1]


@pytest.mark.parametrize(
    ("name", "status", "words"),
    [
        ("Changed", 0, "raised ValueError() in this replay, but had another result"),
        ("Doubling", 0, "returned in this replay, but had another result"),
        ("OnDisk", 1, "would overwrite"),
        ("bare_node", 1, "without open_node"),
    ],
)
def test_an_unsuitable_application_is_reported(hosts, node, name, status, words):
    hosts.variables = {"RAFT_APP": f"{__name__}:{name}", "RAFT_RELEASE": node.stats()["release"]}

    output = run(hosts, f"backup x.raft --json --before {write(hosts)}", status)

    assert output.startswith("{")
    assert words in output


@pytest.mark.slow
def test_the_database_of_a_node_factory_is_replayed_elsewhere_with_its_aborts(hosts, monkeypatch):
    hosts.variables = {"RAFT_APP": f"{__name__}:database_node"}
    fsm = database("n1")
    hosts.make_fsm, hosts.write = lambda: ExactlyOnce(fsm), hosts.leader
    hosts.form(1)
    node = hosts.nodes["n1"]
    execute_sql(node, "insert into t values (1)")
    monkeypatch.setattr(budget, "_STUCK_SECONDS", 0.1)
    monkeypatch.setattr(fsm._sql_control, "budget_in_use", lambda: 100_000)
    fsm._sql_control.budget.wanted = 100_000  # as after a restart with a budget
    with pytest.raises(sqlite3.OperationalError, match="max_steps"):
        execute_sql(node, f"insert into t values (2); {ENDLESS}")
    execute_sql(node, "insert into t values (3)")
    aborted = int(re.search(r"(\d+) .* raised", run(hosts, "log"))[1])

    run(hosts, f"backup x.raft --before {aborted + 1}")

    run(hosts, "export x.db --from x.raft")
    with closing(sqlite3.connect("x.db")) as earlier, reading("n1") as live:
        assert earlier.execute("select v from t").fetchall() == [(1,)]
        assert live.execute("select v from t").fetchall() == [(1,), (3,)]


@pytest.mark.slow
def test_a_delete_without_where_is_found_and_undone_under_writes(hosts):
    machines = (ExactlyOnce(sql_machine(name)) for name in ("n1", "n2", "n3"))
    hosts.make_fsm, hosts.write = machines.__next__, hosts.leader
    hosts.variables = {"RAFT_APP": "raftsqlite:sql_machine"}
    hosts.form(3)
    run(hosts, "sql 'create table t (v); create table other (v)'")
    done, written = threading.Event(), []

    def keep_writing():
        while not done.wait(0.002):
            with suppress(RaftError):
                script = [("insert into t values (?)", [1]), "delete from t\nwhere v = 0"]
                written.append(execute_sql(hosts.nodes["n2"], script))

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(keep_writing)
        try:
            hosts.nodes["n1"].snapshot().result()
            wait_for(lambda: len(written) > 10, WAIT_TIMEOUT)
            deleted, _ = execute_sql(hosts.nodes["n1"], "DELETE FROM t; delete from other where v")
            lines = run(hosts, "log --all").lower().splitlines()
            (line,) = (each for each in lines if "delete" in each and "where" not in each)
            assert run(hosts, f"backup x.raft -q --before {line.split()[0]}") == ""
        finally:
            done.set()
        writer.result()
    hosts.succeed("n1", "raft restore x.raft")

    hosts.settle()
    for name in hosts.nodes:
        with reading(name) as db:
            assert db["t"].count == deleted.changes > 10


def test_a_log_that_no_leader_has_confirmed_comes_with_a_warning(hosts):
    hosts.form()
    hosts.crash("n1", "n2", "n3")
    hosts.start("n1")

    assert "commands may be missing" in hosts.succeed("n1", "raft log --all --json")


def test_a_terminal_gets_a_header_and_no_command_that_reads_as_a_result(hosts, node, monkeypatch):
    node.call(b"100")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    header, *_, row = run(hosts, "log").splitlines()

    assert header.split() == ["INDEX", "TIME", "OUTCOME", "COMMAND"]
    assert row[header.index("OUTCOME") :] == "ok       100"
    assert json.loads(run(hosts, f"log {row.split()[0]} --json"))["outcome"] == "returned"


@pytest.mark.parametrize(("byte", "count"), [(b"\0", 1), (b"x", 20)])
def test_the_log_needs_memory_for_only_a_few_commands(hosts, node, byte, count):
    command = byte * 500_000
    run(hosts, "log")  # imports the modules
    for _ in range(count):
        node.call(command)

    with open("log.txt", "w") as file, redirect_stdout(file):
        tracemalloc.start()
        try:
            run(hosts, "log")
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

    assert peak < 20 * len(command)
    assert Path("log.txt").read_text().count(f" returned {repr(command)[2:-1]}\n") == count


def test_the_latest_commands_omit_the_timers_of_the_library(hosts):
    hosts.make_fsm, hosts.write = SharedMachine, hosts.leader
    hosts.form(1)
    flags = Shared(hosts.nodes["n1"]).dict("flags")
    flags.set("dark", True, ttl=0.01)
    wait_for(lambda: flags.get("dark") is None)

    (line,) = run(hosts, "log").splitlines()

    assert "returned raft.shared ['set', 'dict/flags'" in line
    assert "(internal: raft.shared ['delete', ''" in run(hosts, "log --all")


@pytest.mark.parametrize(
    ("command", "is_internal"),
    [
        (commands.ReleaseLeases(b"session"), True),
        (commands.ReleaseLeases(b"owner", "lock/report"), False),
        (commands.SetTTL("lock/report", "0", 7, 30.0), True),
        (commands.SetTTL("dict/flags", "dark", None, 30.0), False),
        (commands.DeleteKeys("dict/flags", None, None), False),
        (commands.RenewWorker(1, "host", {}, 1, 1, []), True),
        (commands.EnableV4(), True),
    ],
)
def test_only_commands_that_no_application_asked_for_are_internal(command, is_internal):
    (line,) = describe_entry(Log(1, 1, data=commands.encode(command)))

    assert line.startswith("(internal: ") == is_internal
