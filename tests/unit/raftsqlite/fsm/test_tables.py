"""Datetimes, rowids and `transform()` in the tables of `SQLiteFSM`."""

import sqlite3
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest
import sqlite_utils

from raft import FSMHaltError
from tests.unit.raftsqlite.fsm.driver import SCHEMA, insert

pytestmark = pytest.mark.slow

MAX = "9223372036854775807"
AT = datetime(2001, 9, 9, 3, 46, 40, 250000, timezone(timedelta(hours=2)))


@pytest.mark.parametrize(
    "write",
    [
        lambda db: db["t"].insert({"v": db.now}, replace=True),
        lambda db: db["t"].insert_all([["v"], [AT]]),
        lambda db: db["t"].upsert({"id": 1, "v": AT}, pk="id"),
        lambda db: db["t"].insert({"v": 0}).update(1, {"v": AT}),
        lambda db: db["t"].insert({"v": 1}).convert("v", lambda _: AT),
        lambda db: db["t"].lookup({"v": AT}),
        lambda db: db.execute("insert into t (v) values (?)", [AT]),
        lambda db: db.execute("insert into t (v) values (:v)", {"v": AT}),
        lambda db: db.conn.executemany("insert into t (v) values (?)", [[AT]]),
    ],
)
def test_a_datetime_has_one_text_form(machine, write):
    machine.run(lambda db: write(db) and None)
    assert machine.values() == ["2001-09-09 01:46:40.250000"]
    with machine.fsm.reading() as db:
        assert db["t"].count_where("v = ?", [AT]) == 1
        assert db.conn.cursor().execute("select id from t where v = ?", [AT]).fetchall() == [(1,)]


@pytest.mark.parametrize("nested", [map(int, "1"), {"a", "b"}, object(), b"a"])
@pytest.mark.parametrize(
    "write",
    [
        lambda table, value: table.insert({"v": value}),
        lambda table, value: table.insert_all([["v"], [value]]),
        lambda table, value: table.upsert({"id": 1, "v": value}, pk="id"),
        lambda table, value: table.update(1, {"v": value}),
        lambda table, value: table.convert("v", lambda _: value),
        lambda table, value: table.convert("v", lambda _: {"v": value}, multi=True),
    ],
)
def test_a_nested_value_that_is_not_json_fails_only_its_command(machine, write, nested):
    _, failed, _ = machine.batch(
        insert("a"), lambda db: write(db["t"], {"ids": [nested]}) and None, insert("b")
    )
    assert isinstance(failed.error, TypeError)
    assert f"{type(nested).__name__} inside a dict" in str(failed.error)
    assert machine.values() == ["a", "b"]


def test_nested_json_is_stored_and_a_nested_datetime_has_the_one_text_form(machine):
    for value in {1: ("é", None, 1.5)}, [AT]:
        machine.run(lambda db, value=value: db["t"].insert({"v": value}).last_pk)
    assert machine.values() == ['{"1": ["é", null, 1.5]}', '["2001-09-09 01:46:40.250000"]']


def test_a_conversion_into_several_columns_may_return_bytes_and_datetimes(machine):
    machine.run(insert("a"))
    machine.run(lambda db: db["t"].convert("v", lambda _: {"v": b"b", "w": AT}, multi=True) and 0)
    assert machine.run("select v, w from t") == [(b"b", "2001-09-09 01:46:40.250000")]


def test_a_datetime_compares_correctly_with_the_time_of_sqlite(machine):
    for second in 39, 40, 41:
        machine.run(insert(datetime(2001, 9, 9, 1, 46, second, tzinfo=UTC)))
    query = "select v < current_timestamp, v = current_timestamp from t order by id"
    assert machine.run(query) == [(1, 0), (0, 1), (0, 0)]


@pytest.mark.parametrize(
    "sql",
    [
        f"update t set id = {MAX}",
        f"insert into t values ({MAX}, 'b'), (5, 'c')",
        f"insert into t (v) values ('a') on conflict (v) do update set id = {MAX}",
        "insert into source values (1)",
        f"insert into f (rowid, t) values ({MAX}, 'b'), (5, 'c')",
    ],
)
def test_no_statement_leaves_the_highest_rowid(start, sql):
    machine = start(
        SCHEMA,
        "create table source (v); create trigger copy after insert on source"
        f" begin insert into t values ({MAX}, 'b'); end",
        "create virtual table f using fts5(t)" if " f " in sql else "",
    )
    machine.run(insert("a"))
    for _ in range(2):  # the second time, the statement is cached
        with pytest.raises(sqlite3.IntegrityError, match="rowid"):
            machine.run(sql)
    assert machine.run(insert("z")) == 2


def searchable(db):
    db["d"].create({"id": int, "t": str, "x": str}, pk="id").enable_fts(["t"], create_triggers=True)


def test_transform_keeps_the_triggers(start):
    machine = start(searchable, lambda db: db["d"].transform(drop=["x"]))
    found = machine.run(lambda db: list(db["d"].insert({"t": "tea"}).search("tea")))
    assert [row["t"] for row in found] == ["tea"]


@pytest.mark.parametrize("change", [{"drop": ["t"]}, {"rename": {"t": "text"}}])
def test_transform_refuses_to_break_a_trigger(start, change):
    with pytest.raises(FSMHaltError, match="Drop the trigger"):
        start(searchable, lambda db: db["d"].transform(**change))


@pytest.mark.parametrize(
    ("rest", "loss"),
    [
        ("v)", "convert the values of v to TEXT"),
        ("v boolean)", "convert the values of v to REAL"),
        ("v int as (id * 2) stored)", "remove the column v"),
        ("v int not null on conflict ignore)", "remove ON CONFLICT"),
        ("v int) without  rowid", "remove WITHOUT ROWID"),
        ("v int references d (id) deferrable initially deferred)", "remove INITIALLY DEFERRED"),
    ],
)
def test_transform_refuses_to_change_what_it_was_not_asked_to(start, rest, loss):
    table = f"create table d (id integer primary key, old, {rest}"
    with pytest.raises(FSMHaltError, match=loss):
        start(table, lambda db: db["d"].transform(drop=["old"]))


def test_transform_refuses_to_break_a_view(start):
    tables = """create table d (price int); create table e (price int);
        create view v as select "price" from d"""
    start(tables, lambda db: db["e"].transform(rename={"price": "cents"}))
    with pytest.raises(FSMHaltError, match="the view v mentions it"):
        start(tables, lambda db: db["d"].transform(rename={"price": "cents"}))


def test_transform_changes_the_columns_that_it_names(start):
    machine = start(
        "create table d (Id integer primary key, Old, V boolean, W varchar(9))",
        lambda db: db["d"].transform(drop=["Old"], types={"V": int}, rename={"W": "X"}),
    )
    assert machine.run(lambda db: list(db["d"].columns_dict)) == ["Id", "V", "X"]


def test_a_transform_in_a_command_does_not_cascade(start):
    machine = start(
        "create table t (id integer primary key, v integer)",
        "create table child (t references t (id) on delete cascade);"
        " insert into t values (1, 1); insert into child values (1)",
    )
    machine.run(lambda db: db["t"].transform(rename={"v": "w"}) and None)

    assert machine.run("select w from t join child on id = child.t") == [(1,)]


def test_each_convert_of_a_command_calls_its_own_function(machine):
    def multiply_by(factor):
        def multiply(value):
            return value * factor

        return multiply

    def convert_twice(db):
        db["t"].convert("v", multiply_by(2)).convert("v", multiply_by(5))

    machine.batch(insert(1), convert_twice)

    assert machine.values() == [10]


@pytest.mark.parametrize(
    "write",
    [
        lambda table, value: table.insert({"v": value}),
        lambda table, value: table.insert_all([["v"], [value]]),
        lambda table, value: table.upsert({"id": 1, "v": value}, pk="id"),
        lambda table, value: table.update(1, {"v": value}),
        lambda table, value: table.convert("v", lambda _: value),
        lambda table, value: table.convert("v", lambda _: {"v": value}, multi=True),
        lambda table, value: table.db.execute("update t set v = ?", [value]),
    ],
)
def test_a_decimal_is_refused_instead_of_rounded(machine, write):
    machine.run(insert("a"))
    with pytest.raises(TypeError, match="cents"):
        machine.run(lambda db: write(db["t"], Decimal("12345678901234567.89")) and None)
    assert machine.values() == ["a"]


def test_the_hash_id_of_a_memoryview_is_that_of_its_bytes(machine):
    def add(table, value):
        return machine.run(lambda db: db[table].insert({"v": value}, hash_id="id").last_pk)

    assert add("views", memoryview(b"abc")[1:]) == add("copies", b"bc")


SHAPES = [
    "create table u (id integer primary key, v not null default 1)",
    "create table u (ID integer primary key autoincrement, v unique)",
    "create table u (id integer primary key desc, v)",
    "create table u (id int primary key, v)",
    "create table u (id text primary key, v) without rowid",
    "create table u (id, v, primary key (id, v))",
    "create table u (id integer primary key, v unique on conflict ignore)",
    "create table u (id, v check (v != 2))",
    "create table u (id integer primary key, v); create trigger g after insert on U when new.v = 2"
    " begin insert into u (v) values (3); select raise(fail, 'no'); end",
    "create table other (v); create view u as select v from other",
    "create table other (v)",
]
ROWS = [{"v": 1}, {"v": 1}, {"v": 2}, {"id": 0, "v": [1]}, {"v": 5, "id": 9}, {"id": 9, "v": b""}]
ROWS += [{"id": "7", "v": timedelta(1)}, {"V": None}, {"unknown": 1}, {}]


@pytest.mark.parametrize("options", [{}, {"pk": "id"}, {"pk": "v"}, {"replace": True}])
@pytest.mark.parametrize("shape", SHAPES)
def test_insert_does_what_it_does_in_plain_sqlite_utils(request, start, shape, options):
    def outcome(db, row):
        try:
            table = db["u"].insert(row, **options)
        except Exception as error:  # noqa: BLE001 - errors must be equal too
            return type(error).__name__, repr(list(db["u"].rows))
        return repr((table.last_pk, row.get("id") and table.last_rowid)), repr(list(table.rows))

    machine, plain = start(shape), sqlite_utils.Database(memory=True)
    request.addfinalizer(plain.close)
    plain.executescript(shape)
    for row in ROWS:
        found = machine.run(lambda db, row=row: outcome(db, row))
        if "conflict" not in shape:  # there, plain SQLite reports the rowid of an earlier command
            assert found == outcome(plain, row), row
        else:
            assert found[1] == outcome(plain, row)[1], row


def test_a_command_sees_the_tables_and_views_that_it_has_just_changed(machine):
    def command(db):
        db["t"].drop()
        db["t"].insert({"other": 1})
        db.create_view("seen", "select other from t")
        return type(db["seen"]).__name__, list(db["seen"].rows)

    assert machine.run(command) == ("View", [{"other": 1}])
