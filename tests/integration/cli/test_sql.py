"""Test `raft sql` and `execute_sql` against running nodes."""

import _thread
import csv
import io
import json
import signal
import sqlite3
import sys

import pytest

from examples.ports import free_address
from raft import RaftClient
from raft.cli import sql as command
from raft.errors import InvalidConfigError
from raft.sessions import ExactlyOnce
from raftsqlite import SQLiteFSM, execute_sql, sql_machine
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger

pytestmark = pytest.mark.slow

ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n) select {} from n"


@pytest.fixture
def start(hosts):
    def start(make=sql_machine, count=1):
        hosts.members = {f"n{number + 1}": free_address() for number in range(count)}
        for name in hosts.members:
            hosts.make_fsm = lambda name=name: ExactlyOnce(make(hosts.root / name))
            hosts.start(name)
        hosts.leader()

    return start


@pytest.fixture
def run(hosts):
    def run(arguments, status=0, host="n1"):
        found, output = hosts.run(host, f"raft sql {arguments}")
        assert found == status, output
        return output

    return run


@pytest.fixture
def table(start, run):
    start()
    assert run("'create table t (id integer primary key, v unique)'") == "0 rows changed\n"


def test_a_write_reports_its_count_and_a_query_prints_a_table(hosts, table, run):
    assert run("'insert into t (v) values (?)' -p \"it's\"") == "1 row changed\n"
    counts = run("'insert into t (v) values (:v)' --json --params '[{\"v\": null}, {\"v\": 1.5}]'")
    assert json.loads(counts) == {"changes": 2, "last_rowid": 3}
    index = hosts.nodes["n1"].last_index()

    assert run("\"select v, id, x'00ff' b from t order by id\"").splitlines() == [
        "v     id  b",
        "----  --  ------",
        "it's  1   \\x00ff",
        "NULL  2   \\x00ff",
        "1.5   3   \\x00ff",
    ]
    assert run("'select id from t where id > ? limit ?' -p 1 -p 1 --csv") == '"id"\r\n2\r\n'
    assert "SCAN t" in run("'explain query plan select v || id from t'")
    assert run("'pragma table_info(missing)'").startswith("cid")
    assert hosts.nodes["n1"].last_index() == index


def test_sqlite_tells_writes_from_queries(table, run):
    assert run("'with n as (select 7) insert into t select *, 1 from n returning id' --json") == (
        '{"id": 7}\n'
    )
    script = "select count(*) n from t; delete from t; select count(*) n from t"
    assert run(f"'{script}' --json") == '{"n": 1}\n{"n": 0}\n'
    assert "cannot use ATTACH" in run("\"attach ':memory:' as other\"", 1)


def test_text_stays_text_in_csv(table, run):
    values = ["=1+1", "a;@b", "\t-1", "x\r\n+y", "007", "", None, -1, 'a,"b"\xa0', "\x1b[2J\r\x9b"]
    rows = json.dumps([[value] for value in values])

    output = run(f"'select ? as \"=v\", 0' --csv --params '{rows}'")

    assert [row[0] for row in csv.reader(io.StringIO(output, newline=""))] == [
        *("'=v", "'=1+1", "a;'@b", "\t'-1", "x\r\n'+y", "007", "", "", "-1"),
        *('a,"b"\xa0', r"\x1b[2J\r\x9b"),
    ]
    assert '"007",0\r\n"",0\r\n,0\r\n-1,0\r\n' in output


@pytest.mark.parametrize("option", ["", "--csv", "--json"])
def test_no_control_character_reaches_the_terminal(table, run, option):
    output = run(f"\"select char(27, 7, 155, 8238) as '\x1b', cast(x'ff' as text)\" {option}")

    assert "".join(output.splitlines()).isprintable()


def test_json_keeps_all_columns_and_their_types(table, run):
    output = run("\"select '=1' a, 2 a, null 'a:1', x'ff' b, 1e999 c\" --json")

    assert json.loads(output) == {
        "a": "=1",
        "a:2": 2,
        "a:1": None,
        "b": {"hex": "ff"},
        "c": "Infinity",
    }


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_dump_is_read_from_a_file_or_from_standard_input(
    hosts, table, run, monkeypatch, encoding
):
    dump = "BEGIN TRANSACTION;\r\ninsert into t (v) values ('é' || random());\r\nCOMMIT;\r\n"
    (hosts.root / "dump.sql").write_bytes(dump.encode(encoding))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(dump.encode(encoding))))

    assert run("--file dump.sql") == run("") == "1 row changed\n"
    assert run("\"select count(*) n from t where v like 'é%'\" --json") == '{"n": 2}\n'


@pytest.mark.parametrize("source", ["--file script.sql", ""])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_the_line_ends_of_a_script_do_not_change_its_texts(
    hosts, table, run, monkeypatch, source, line_end
):
    script = "insert into t (v) values ('a\nb\r\nc');\n".replace("\n", line_end).encode()
    (hosts.root / "script.sql").write_bytes(script)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(script)))

    assert ("Windows line ends" in run(source)) == (line_end == "\r\n")
    assert json.loads(run("'select v from t' --json")) == {"v": "a\nb\r\nc"}


@pytest.mark.parametrize(
    ("arguments", "status", "told"),
    [
        ("'select 1; select x'", 1, "no such column: x (in statement 2: 'select x')"),
        ("'insert into t values (1, 1), (1, 2)'", 1, "nothing was changed: UNIQUE constraint"),
        ("'insert into t (v) values (?)'", 1, "number of bindings"),
        ("'begin; delete from t; rollback'", 1, "transaction"),
        ("'delete from t' --stale", 1, "Omit them to write"),
        ("'create temp table u (a)' --folder n1", 1, "Omit them to write"),
        ("'select 1' --folder n9", 1, "no state in"),
        ("--file latin.sql", 1, "line 2 of the SQL is not UTF-8"),
        ("--file app.db", 1, "raft restore"),
        ("' -- nothing'", 2, "there is no statement"),
        ("'select ?' --params 1", 2, "expected a JSON list"),
        ("'select ?' --params '[1, [2]]'", 2, "cannot be a parameter"),
        ("'select 1' --csv --json", 2, "mutually exclusive"),
    ],
)
def test_a_mistake_is_explained_in_one_line(hosts, table, run, arguments, status, told):
    (hosts.root / "latin.sql").write_bytes(b"select\n'\xe9'")
    (hosts.root / "app.db").write_bytes(b"SQLite format 3\0")

    (line,) = run(arguments, status).splitlines()

    assert told in line


def test_a_dump_with_triggers_and_rows_before_their_parents_is_loaded(start, run):
    start()
    dump = """
        PRAGMA foreign_keys=OFF; BEGIN TRANSACTION;
        create table child (parent references parent, edits); insert into child values (1, 0);
        create table parent (id integer primary key); insert into parent values (1);
        create trigger touch after update on child begin update child set edits = edits + 1; end;
        COMMIT;
    """

    run(f"'{dump}'")

    assert run("'update child set parent = 1; select edits from child' --json") == '{"edits": 1}\n'
    assert "FOREIGN KEY" in run("'delete from parent'", 1)


def test_the_variable_sets_the_budget_of_steps(hosts, start, run, monkeypatch):
    monkeypatch.setenv("RAFT_SQL_MAX_STEPS", " '100_000'\r")
    start()

    assert "max_steps" in run(f"'create table t as {ENDLESS.format('count(*)')}'", 1)
    assert hosts.nodes["n1"].stats()["sqlite_max_steps"] == "100000"


@pytest.mark.parametrize("text", ["many", "-1", "1e9", "5"])
def test_a_bad_budget_is_refused_by_the_name_of_its_variable(tmp_path, monkeypatch, text):
    monkeypatch.setenv("RAFT_SQL_MAX_STEPS", text)

    with pytest.raises(InvalidConfigError, match=rf"RAFT_SQL_MAX_STEPS is '{text}'"):
        sql_machine(tmp_path)


def test_a_write_with_an_id_is_applied_once(table, run):
    script = "'create table u (a); insert into u values (1)' --operation-id setup"

    assert run(script) == run(script) == "1 row changed\n"


def test_rows_are_streamed_until_a_signal_ends_the_query(table, run, monkeypatch):
    def show(value):
        if value == 5000:
            raise KeyboardInterrupt
        return str(value)

    monkeypatch.setattr(command, "_show", show)

    assert "\n4999\n" in run(f"'{ENDLESS.format('i')}'", 1)


def test_a_signal_ends_a_query_that_returns_no_row(table, run, monkeypatch):
    def start_queries(connection, statements, original=command._start_queries):
        # Unlike a function in Python, this one returns before the signal's handler runs.
        connection.create_function("kill", 1, _thread.interrupt_main)
        return original(connection, statements)

    monkeypatch.setattr(command, "_start_queries", start_queries)

    query = ENDLESS.format("count(*)").replace("select 1", "select coalesce(kill(15), 1)")

    assert "interrupted" in run(f"'{query}'", 128 + signal.SIGTERM)


def test_a_database_with_its_own_commands_is_read_but_not_written(hosts, start, run):
    received = []

    def apply(db, data):
        received.append(data)
        db["t"].insert({"v": data.decode()})

    start(lambda folder: SQLiteFSM(folder, apply))
    hosts.nodes["n1"].call(b"tea")

    assert run("'select v from t' --json") == '{"v": "tea"}\n'
    assert "Write through the application" in run("'delete from t' --operation-id x", 1)
    with pytest.raises(InvalidConfigError):
        execute_sql(hosts.nodes["n1"], "delete from t")
    assert received == [b"tea"]


def test_a_node_without_a_database_says_so(start, run):
    start(lambda _: Ledger())

    assert "reports no SQLite database" in run("'select 1'", 1)


def test_followers_write_and_read_and_a_lone_host_reads_stale_data(hosts, start, run):
    start(count=3)
    one, other = hosts.followers()
    with RaftClient(hosts.socket(one)) as client:
        execute_sql(
            client, "create table t (v unique); insert into t values (1)", timeout=WAIT_TIMEOUT
        )
        for cluster in (client, client, hosts.nodes[other]):
            with pytest.raises(sqlite3.IntegrityError, match="in statement 2"):
                execute_sql(cluster, "select 1; insert into t values (1)", operation_id="again")
    query, answer = "'select v from t' --json", '{"v": 1}\n'
    assert run(query, host=other) == answer

    hosts.stop(*(set(hosts.nodes) - {other}))

    assert "Add --stale" in run(f"{query} --timeout 0.1", 1, other)
    assert run(f"{query} --stale", host=other) == answer
    hosts.stop(other)
    assert run(f"{query} --folder {other}") == answer


def test_pragmas_that_tune_the_file_are_ignored(table, run):
    tuning = "/* fast */ PRAGMA synchronous = OFF; pragma main.journal_mode(off); pragma optimize;"
    assert run(f"'{tuning} vacuum; insert into t values (1, 2)'") == "1 row changed\n"
    assert run(f"'{tuning} select v from t' --stale --json") == '{"v": 2}\n'


@pytest.mark.parametrize("megabytes", [9, 65])
def test_a_script_that_is_too_large_is_referred_to_raft_restore(table, run, tmp_path, megabytes):
    (path := tmp_path / "app.sql").write_text(f"begin; select '{'a' * (megabytes << 20)}'; end")
    assert "raft restore" in run(f"--file {path}", status=1)
