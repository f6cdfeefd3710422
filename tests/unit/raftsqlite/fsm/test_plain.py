"""Test `execute_sql` and `apply_sql`, with a machine in place of a cluster."""

import enum
import sqlite3
import tracemalloc
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial

import pytest

from raft.encoding.values import dump_value
from raft.errors import EnqueueTimeoutError, InvalidConfigError
from raftsqlite import SQLResult, execute_sql
from tests.unit.raftsqlite.fsm.remote import RemoteCluster

pytestmark = pytest.mark.slow

INSERT = "insert into t (v) values (?)"
ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n) select {} from n"


@pytest.fixture
def cluster(machine):
    return RemoteCluster(machine)


@pytest.fixture
def run(cluster):
    return partial(execute_sql, cluster)


def test_each_statement_has_its_result(run):
    results = run([(INSERT, ["a"]), ("select id, v from t where v = :v", {"v": "a"})])

    assert results == [SQLResult([], [], 1, 1), SQLResult(["id", "v"], [(1, "a")], 0, None)]


def test_the_encoding_stays_as_released(cluster, run):
    command = b"raftsql/1\n\x82\x82\x68select ?\x81\x81\x41x\x82\x69select :a\x81\xa1\x61a\xf6"

    run([("select ?", [b"x"]), ("select :a", {"a": None})])

    assert cluster.commands == [command]
    assert cluster.call(command)[0] == {
        "columns": ["?"],
        "rows": [[b"x"]],
        "changes": 0,
        "last_rowid": None,
    }


@pytest.mark.parametrize(
    "command",
    [b"", b"delete from t", b"raftsql/2\n\x80", b"raftsql/1\n\xff"]
    + [
        b"raftsql/1\n" + dump_value(body)
        for body in (
            {},
            ["select 1"],
            [["select 1", [[]], 0]],
            [["select 1\0", [[]]]],
            *([["select ?", [[value]]]] for value in (2**63, Decimal(1), [1], date(2001, 1, 1))),
        )
    ],
)
def test_any_other_command_is_refused(cluster, command):
    with pytest.raises(ValueError, match=r"not in the format raftsql/1\. Send SQL with"):
        cluster.call(command)


Color = enum.Enum("Color", {"RED": "red"}, type=str)


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        (None, None),
        (True, 1),
        (-(2**63), -(2**63)),
        (0.1, 0.1),
        ("'; drop table t; --\0é", "'; drop table t; --\0é"),
        (bytearray(b"\xff"), b"\xff"),
        (memoryview(b""), b""),
        (Color.RED, "red"),
        (datetime(2026, 3, 1, 9, tzinfo=timezone(timedelta(hours=2))), "2026-03-01 07:00:00"),
        (date(2026, 3, 1), "2026-03-01"),
        (time(9, 30), "09:30:00"),
    ],
)
def test_a_parameter_is_stored_as_a_value_of_sqlite(run, given, stored):
    ((found,),) = run(f"{INSERT} returning v", [given])[0].rows

    assert (found, type(found)) == (stored, type(stored))


@pytest.mark.parametrize(
    ("arguments", "kind", "advice"),
    [
        ((INSERT, [Decimal(1)]), TypeError, "Store str"),
        ((INSERT, [object()]), TypeError, "Convert it"),
        ((INSERT, [2**63]), OverflowError, "as text"),
        ((INSERT, ["\ud800"]), ValueError, "surrogates"),
        ((INSERT, "a"), TypeError, r"as \[value\]"),
        ((INSERT, 0), TypeError, r"as \[value\]"),
        ((INSERT, {"a"}), TypeError, "must be a list"),
        ((INSERT, {1: "a"}), TypeError, "names as keys"),
        (((INSERT, ["a"]),), TypeError, "single pair into a list"),
        (([INSERT], ["a"]), TypeError, "only a list"),
        ((b"select 1",), TypeError, "expected SQL"),
        ((f"{INSERT}; {INSERT}", ["a"]), ValueError, "its own parameters"),
        (("select '\0'",), ValueError, "as a parameter"),
    ],
)
def test_a_bad_argument_is_refused_before_it_is_sent(cluster, run, arguments, kind, advice):
    with pytest.raises(kind, match=advice):
        run(*arguments)

    assert cluster.commands == []


def test_a_statement_runs_for_each_row_of_parameters(run):
    assert run(f"{INSERT} returning id", ((v,) for v in "abc")) == [
        SQLResult(["id"], [(1,), (2,), (3,)], 3, 3)
    ]
    assert run("delete from t where v = :v", [{"v": "a"}, {"v": "z"}])[0].changes == 1
    assert run(INSERT, []) == [SQLResult([], [], 0, None)]
    assert run("delete from t where v != '?'", [])[0].changes == 2


def test_a_script_is_split_into_its_statements(run):
    script = """
        create trigger twice after insert on t begin update t set v = v || ';' || v; end;;
        -- a comment; and more
        insert into t (v) values (:v); select v, :v from t; /* the end */
    """

    assert [result.rows for result in run(script, {"v": "a"})] == [[], [], [("a;a", "a")]]


@pytest.mark.parametrize(
    ("sql", "changes", "last_rowid"),
    [
        ("with n(v) as (values ('x'), (')')) insert into t (v) select v from n", 2, 4),
        ("with replace as (select 1), b(c) as materialized (select 2) select * from b", 0, None),
        ("/* insert */ WITH a AS (SELECT 1) DELETE FROM t", 2, None),
        ("-- select\nupdate t set v = v || v returning v", 2, None),
        ("replace into t (v) values ('a')", 1, 3),
        ("insert or ignore into t (v) values ('a')", 0, None),
        ("create table copy as select * from t", 0, None),
        ("create virtual table words using fts5(v)", 0, None),
        ("drop table t", 0, None),
    ],
)
def test_counts_belong_to_their_own_statement(run, sql, changes, last_rowid):
    _, result = run([(INSERT, [["a"], ["b"]]), sql])

    assert (result.changes, result.last_rowid) == (changes, last_rowid)


def test_a_statement_sees_the_counters_of_the_one_before_it(run):
    *_, result = run([(INSERT, ["a"]), "select changes(), last_insert_rowid()"])

    assert result.rows == [(1, 1)]


@pytest.mark.parametrize(
    ("statement", "kind", "text"),
    [
        ((INSERT, ["a"]), sqlite3.IntegrityError, "UNIQUE constraint failed: t.v"),
        ("insert or rollback into t (v) values ('a')", sqlite3.IntegrityError, "UNIQUE"),
        ("selec 1", sqlite3.OperationalError, "syntax error"),
        (INSERT, sqlite3.ProgrammingError, "number of bindings"),
        (("select :a", [1]), sqlite3.ProgrammingError, "need a dict"),
        ("commit", sqlite3.NotSupportedError, "transaction"),
        ("explain select 1", sqlite3.NotSupportedError, "EXPLAIN"),
    ],
)
def test_an_error_names_its_statement_and_undoes_the_others(machine, run, statement, kind, text):
    with pytest.raises(kind, match=rf"{text}.* \(in statement 2: ['\"]\w+") as first:
        run([(INSERT, ["a"]), statement])

    assert machine.values() == []
    machine.index -= 1
    retried = machine.fsm.load_result(machine.log()).error
    assert (type(retried), str(retried)) == (kind, str(first.value))


def test_marks_in_texts_and_names_are_no_placeholders(run):
    assert run("select ':a', ?1 as a$b, ?1 as [@c] -- $d", [1])[0].rows == [(":a", 1, 1)]


@pytest.mark.parametrize(
    "sql",
    [
        ENDLESS.format("zeroblob(100000)"),
        "select zeroblob(900000000)",
        "select randomblob(50000000)",
        "update t set v = 1 returning zeroblob(900000000)",
        "select zeroblob(9000000); select zeroblob(9000000)",
    ],
)
def test_a_huge_result_fails_before_it_fills_the_memory(machine, run, sql):
    tracemalloc.start()
    try:
        with pytest.raises(sqlite3.DataError, match=r"more than 16 MiB|too big"):
            run([(INSERT, ["a"]), sql])
        assert tracemalloc.get_traced_memory()[1] < 40e6
    finally:
        tracemalloc.stop()

    assert machine.values() == []


def test_the_limit_of_a_result_is_exact_and_does_not_apply_to_stored_values(run):
    size = (16 << 20) - 64

    assert len(run("select zeroblob(?)", [size])[0].rows[0][0]) == size
    with pytest.raises(sqlite3.DataError, match="Add a LIMIT"):
        run("select zeroblob(?)", [size + 1])
    assert run("select 1; select 1 where 0; create table b as select length(zeroblob(2e7) || '')")


@pytest.mark.parametrize("facts", [{}, {"sqlite_machine": "custom"}])
def test_nothing_is_sent_to_another_machine(cluster, run, facts):
    cluster.facts = facts

    with pytest.raises(InvalidConfigError, match="RAFT_APP=raftsqlite:sql_machine"):
        run("select 1")

    assert cluster.commands == []


def test_a_timeout_before_the_command_says_that_it_had_no_effect(cluster, run):
    def time_out(timeout):
        raise TimeoutError(f"no leader was known within {timeout} s")

    cluster.wait_for_leader = time_out

    with pytest.raises(EnqueueTimeoutError, match="within 3 s"):
        run("select 1", timeout=3)


@pytest.mark.parametrize(
    "wrapper", ["{}", "pragma foreign_keys = off; begin; {}; commit; select 1"]
)
@pytest.mark.parametrize("name", ["T", 'if exists main."t"'])
def test_a_script_that_rebuilds_a_table_keeps_the_rows_that_refer_to_it(run, wrapper, name):
    run("create table child (t references t on delete cascade)")
    run("insert into t values (1, 'a'); insert into child values (1)")
    rebuild = (
        "create table new (id integer primary key); insert into new select id from t;"
        f" drop table {name}; alter table new rename to t"
    )

    run(wrapper.format(rebuild))
    with pytest.raises(sqlite3.IntegrityError, match="a row of child"):
        run("drop table t")

    assert run("select * from child")[0].rows == [(1,)]
    run("create temp table x (a); delete from t; drop table x")
    assert run("select * from child")[0].rows == []


@pytest.mark.parametrize("script", ["begin", "commit", "begin; rollback", "commit; begin"])
def test_a_transaction_cannot_span_commands(run, script):
    with pytest.raises(sqlite3.NotSupportedError, match="one command"):
        run(script)


def test_an_upsert_that_updates_has_no_last_rowid(run):
    upsert = "insert into t (v) values ('a') on conflict do update set v = v"
    assert [each.last_rowid for each in run([upsert, upsert])] == [1, None]
    assert run(upsert)[0].last_rowid is None


def test_vacuum_is_skipped_and_readers_see_the_settings(run, machine):
    assert run("vacuum")[0].changes == 0
    with pytest.raises(sqlite3.OperationalError):
        run(f"vacuum into '{machine.folder}/copy.db'")
    with machine.fsm.reading() as db:
        for pragma in ("pragma foreign_keys", "pragma recursive_triggers"):
            assert db.execute(pragma).fetchall() == run(pragma)[0].rows


def test_a_command_that_selects_half_an_emoji_fails_as_released_and_has_advice(machine, run):
    run("insert into t (v) values (json_extract(?, '$'))", [r'"tea \ud83d"'])

    with pytest.raises(sqlite3.OperationalError, match=r"half an emoji.*reading\(\)"):
        run("select v from t")
    with machine.fsm.reading() as db:
        assert db.execute("select v from t").fetchall() == [("tea \ud83d",)]
        with pytest.raises(sqlite3.OperationalError, match="AS BLOB"):
            db.execute("select cast(x'ff' as text)").fetchall()
