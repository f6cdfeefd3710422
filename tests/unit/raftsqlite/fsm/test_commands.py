"""Test the SQL that a `SQLiteFSM` command may use, and the rollback of a failed command."""

import os
import random
import resource
import sqlite3
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from raft import FSMError, FSMHaltError, Log, LogType, Raised
from tests.unit.raftsqlite.fsm.driver import SCHEMA, comparable, insert

MAX = 2**63 - 1
FAMILY = """
create table parent (id integer primary key);
create table child (parent references parent {});
"""


def after_a_write(command):
    def run(db):
        insert("partial")(db)
        return db.execute(command).fetchall() if isinstance(command, str) else command(db)

    return run


def swallowing(*statements):
    def run(db):
        for sql in statements:
            with suppress(sqlite3.Error):
                db.execute(sql)

    return run


def drop_while_reading(db):
    rows = db.execute("select * from sqlite_master")
    db.execute("drop table t")
    return rows.fetchall()


@pytest.mark.parametrize(
    ("command", "kind", "words"),
    [
        ("selec", sqlite3.OperationalError, "syntax"),
        ("insert into t (v) values ('a')", sqlite3.IntegrityError, "UNIQUE"),
        ("insert or rollback into t (v) values ('a')", sqlite3.IntegrityError, "UNIQUE"),
        ("insert into t (v) values ('veto')", sqlite3.IntegrityError, "vetoed"),
        (
            swallowing("insert into t (v) values ('veto')", "insert into t (v) values ('late')"),
            sqlite3.IntegrityError,
            "vetoed",
        ),
        ("select cast(x'ff' as text)", sqlite3.OperationalError, "decode"),
        (drop_while_reading, sqlite3.OperationalError, "locked"),
        (f"insert into counted values ({MAX}), (null)", sqlite3.DataError, "AUTOINCREMENT"),
        (f"insert into t values ({MAX}, 0)", sqlite3.IntegrityError, "at random"),
        (lambda db: db["t"].update(1, {"id": MAX}) and 0, sqlite3.IntegrityError, "at random"),
        ("select randomblob(2e9)", sqlite3.DataError, "too big"),
        (lambda db: 1 / 0, ZeroDivisionError, "zero"),
        (lambda db: Raised(KeyError("no")), KeyError, "no"),
        (lambda db: Raised(ValueError("\ud800")), FSMError, "cannot be stored"),
        (lambda db: db["t"], TypeError, "Table, cannot be stored"),
        (lambda db: db.execute("select 1"), TypeError, "Cursor, cannot be stored"),
        (lambda db: db["t"].rows, TypeError, "generator, cannot be stored"),
        (lambda db: {(1, 2): 3}, TypeError, "dict, cannot be stored"),
        (lambda db: {db.now.date(): 3}, TypeError, "keys of a dict"),
        (lambda db: [{db.now.date()}], TypeError, "members of a set"),
    ],
)
def test_a_failed_command_leaves_nothing_and_spares_its_batch(start, command, kind, words):
    machine = start(
        SCHEMA,
        """create table counted (id integer primary key autoincrement);
        create trigger veto before insert on t when new.v = 'veto'
        begin select raise(rollback, 'vetoed; really'); end""",
    )
    first, failed, last = machine.batch(insert("a"), after_a_write(command), insert("b"))
    assert (first, last) == (1, 2)
    assert type(failed.error) is kind
    assert words in str(failed.error)
    assert machine.values() == ["a", "b"]
    assert machine.position() == machine.index


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("commit", "already runs in one"),
        ("rollback", "already runs in one"),
        ("BEGIN IMMEDIATE", "already runs in one"),
        (lambda db: db.conn.commit(), "already runs in one"),
        (lambda db: db.commit(), "already runs in one"),
        (lambda db: db.executescript("select 1; commit;"), "already runs in one"),
        (lambda db: setattr(db.conn, "isolation_level", None), "already runs in one"),
        ("attach ':memory:' as other", "ATTACH"),
        ("pragma page_count", "PRAGMA page_count"),
        ("select * from pragma_database_list", "PRAGMA database_list"),
        ("select datetime('now', 'LocalTime')", "time zone"),
        ("select sqlite_version()", "sqlite_version"),
        ("select TOTAL_CHANGES()", "total_changes"),
        (lambda db: db.conn.total_changes, "total_changes"),
        (lambda db: db.close(), "close"),
        (lambda db: db.conn.set_authorizer(None), "set_authorizer"),
        ("select count(*) from _RAFT_STATE", "belong to SQLiteFSM"),
        ("REPLACE INTO _raft_state VALUES (0, NULL)", "belong to SQLiteFSM"),
        ("drop table _raft_results", "belong to SQLiteFSM"),
        ("alter table _raft_results rename to x", "belong to SQLiteFSM"),
        ("create trigger x after insert on _raft_state begin select 1; end", "belong to SQLiteFSM"),
    ],
)
def test_sql_that_could_make_replicas_diverge_is_rejected(machine, command, words):
    for _ in range(2):  # the second time, the statement may be cached
        with pytest.raises(sqlite3.NotSupportedError, match=words):
            machine.run(after_a_write(command))
    assert machine.values() == []


def test_time_comes_from_the_entry_also_in_defaults_and_triggers(start):
    machine = start(
        """create table t (v, at default current_timestamp, day default (date('now', '+1 day')));
        create trigger stamp after insert on t begin update t set v = strftime('%f'); end"""
    )
    machine.run("insert into t (v) values (0)")
    assert machine.run("select * from t") == [("40.250", "2001-09-09 01:46:40", "2001-09-10")]
    assert machine.run("select time(), date('2020-02-03'), date(null)") == [
        ("01:46:40", "2020-02-03", None)
    ]
    assert machine.run(lambda db: db.now) == datetime(2001, 9, 9, 1, 46, 40, 250000, UTC)


def test_random_numbers_differ_between_entries_but_not_between_servers(start):
    def draw(db):
        return [db.random.random(), *db.execute("select random(), randomblob('8')").fetchone()]

    first, second = start().batch(draw, draw), start().batch(draw, draw)
    assert first == second
    assert all(a != b for a, b in zip(*first, strict=True))


@pytest.mark.parametrize(
    "stored", ["; create index i on t (date(v))", "; alter table t add g as (date(v))"]
)
def test_the_current_time_cannot_enter_an_index(start, stored):
    machine = start(SCHEMA + stored + "; create index j on t (id)")
    machine.run(insert("2020-01-01"))
    machine.run("select date(current_timestamp), datetime('now')")
    with pytest.raises(sqlite3.NotSupportedError, match="CURRENT_TIMESTAMP"):
        machine.run("insert into t (v) values ('now') returning *")


@pytest.mark.parametrize("mode", ["", "deferrable initially deferred"])
def test_a_violated_foreign_key_fails_its_command_even_if_the_next_would_repair_it(start, mode):
    machine = start(FAMILY.format(mode))
    results = machine.batch("insert into child values (1)", "insert into parent values (1)")
    assert comparable(results[0]) == (sqlite3.IntegrityError, "FOREIGN KEY constraint failed")
    assert machine.run("select * from child") == []
    assert machine.run("select * from parent") == [(1,)]


@pytest.mark.parametrize("ending", ["", "pragma defer_foreign_keys = off"])
def test_foreign_keys_that_a_pragma_defers_are_checked_when_the_command_ends(start, ending):
    machine = start(FAMILY.format(""))
    script = "pragma defer_foreign_keys = on; insert into child values (1);"
    broken, whole = machine.batch(
        lambda db: db.executescript(script + ending).fetchall(),
        lambda db: db.executescript(script + "insert into parent values (1)").fetchall(),
    )
    assert (type(broken.error), whole) == (sqlite3.IntegrityError, [])


def test_a_with_block_undoes_only_its_own_changes(machine):
    def command(db):
        with db.conn:
            insert("kept")(db)
        for block in (db.conn, db.atomic()):
            with suppress(KeyError), block:
                insert("undone")(db)
                raise KeyError

    machine.run(command)
    assert machine.values() == ["kept"]


def test_the_methods_of_sqlite_utils_work(machine):
    def command(db):
        dogs = db["dogs"]
        dogs.insert_all([{"id": 1, "name": "Rex", "kind": "pug"}], pk="id")
        dogs.upsert({"id": 2, "name": "Bo", "kind": "pug", "age": 3}, pk="id", alter=True)
        dogs.extract("kind")
        dogs.transform(rename={"age": "years"})
        dogs.convert("name", lambda name: name.upper())
        dogs.create_index(["years"])
        dogs.enable_fts(["name"], create_triggers=True)
        dogs.delete(1)
        db.analyze()
        return [row["name"] for row in dogs.search("bo")], "_raft" in str(db.tables) + db.schema

    assert machine.run(command) == (["BO"], False)


def test_db_does_not_work_after_its_command(machine):
    kept = []
    machine.run(kept.append)
    with pytest.raises(sqlite3.ProgrammingError, match="only during the command"):
        insert("late")(kept[0])


@pytest.mark.skipif(os.name != "posix", reason="counts the entries of /dev/fd")
@pytest.mark.parametrize(
    "command",
    [
        "insert or rollback into t (v) values (1)",
        "insert into t (v) values (1)",
        lambda db: db.conn.executemany("insert into t (v) values (?)", [(1,)]),
    ],
)
def test_a_failed_statement_keeps_no_replaced_connection_open(start, command):
    """Beside a virtual table, every failed statement makes the writer replace its connection."""
    machine = start(SCHEMA, "create virtual table words using fts5(word)")
    machine.batch("insert into t (v) values (1)", command, command)
    before = len(os.listdir("/dev/fd"))

    results = machine.batch(*[command] * 20)

    assert all("UNIQUE" in repr(each) for each in results)
    assert len(os.listdir("/dev/fd")) <= before


def fail_after_executemany(db):
    cursor = db.conn.executemany("insert into t (v) values (?)", [(1,)])
    raise KeyError(cursor.rowcount)


@pytest.mark.skipif(os.name != "posix", reason="counts the entries of /dev/fd")
@pytest.mark.parametrize(
    ("command", "error"),
    [
        (fail_after_executemany, "KeyError"),
        (lambda db: db["t"].get(2**64), "OverflowError"),
        (
            lambda db: db.conn.executemany("delete from t where v = ?", ([r["v"]] for r in [{}])),
            "KeyError",
        ),
    ],
)
def test_a_python_error_keeps_no_replaced_connection_open(start, command, error):
    machine = start(SCHEMA, "create virtual table words using fts5(word)")
    machine.batch(command, command)
    before = len(os.listdir("/dev/fd"))

    results = machine.batch(*[command] * 20)

    assert all(error in repr(each) for each in results)
    assert len(os.listdir("/dev/fd")) <= before


_OPEN_CURSORS = []
_COMMANDS = [
    "insert into t (v) values (random() % 5)",
    "insert or rollback into t (v) values (random() % 5)",
    "delete from t where v = random() % 5",
    "select last_insert_rowid(), changes()",
    "select twice(2), lower('A')",
    "insert into child values (abs(random() % 3))",
    "insert into parent values (abs(random() % 3))",
    "create table late (parent references parent deferrable initially deferred)",
    "insert into late values (abs(random() % 3))",
    "drop table late",
    "pragma defer_foreign_keys = on",
    "pragma defer_foreign_keys",
    "savepoint left_open",
    "rollback to left_open",
    "analyze",
    "insert into words values (hex(randomblob(1)))",
    "select count(*) from words where words match 'a*'",
    lambda db: db.execute("insert or ignore into t (v) values (1)").lastrowid,
    lambda db: db.register_function(lambda x: 2 * x, name="twice"),
    lambda db: db.conn.create_function("lower", 1, lambda x: "replaced"),
    lambda db: setattr(db.conn, "row_factory", lambda *_: "row"),
    lambda db: setattr(db.conn, "text_factory", bytes),
    lambda db: vars(db).setdefault("cached", db.log.index),
    lambda db: _OPEN_CURSORS.append(db.execute("select * from sqlite_master")),
    lambda db: db["strict"].insert({"a": 1}, strict=True).last_rowid,
]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_outcomes_do_not_depend_on_batches_restarts_or_restores(start, seed):
    chance = random.Random(seed)
    commands = chance.choices(_COMMANDS, k=200)
    schema = [SCHEMA, FAMILY.format(""), "create virtual table words using fts5(word)"]
    batched, interrupted = start(*schema), start(*schema)
    expected = batched.batch(*commands)
    for command, result in zip(commands, expected, strict=True):
        assert comparable(interrupted.batch(command)[0]) == comparable(result), command
        if chance.random() < 0.1:
            interrupted.restart()
        elif chance.random() < 0.03:
            interrupted.restore(interrupted.snapshot())
    assert batched.digest() == interrupted.digest()
    _OPEN_CURSORS.clear()


def test_commands_that_roll_back_make_no_command_run_more_than_twice(machine):
    runs = []
    machine.run(insert("a"))
    machine.batch(
        *[lambda db: runs.append(db.log.index), "insert or rollback into t values (1, 1)"] * 9
    )
    assert len(runs) == 2 * len(set(runs))


def test_a_full_disk_undoes_the_batch_even_if_the_command_catches_the_error(machine):
    with machine.fsm._writer.idle() as cursor:
        cursor.execute("pragma max_page_count = 20").fetchall()
    with pytest.raises(sqlite3.OperationalError, match="full"):
        machine.batch(insert("a"), swallowing("insert into t (v) values (zeroblob(1e6))"))
    assert (machine.values(), machine.position()) == ([], 1)


def test_a_full_disk_is_not_mistaken_for_an_exhausted_key(start):
    machine = start("create table t (id integer primary key autoincrement, v)")

    def fill_disk(db):
        # Like a full disk, this fails only if SQLite may write before the commit.
        db.conn.trace.is_running = False
        if sqlite3.Cursor(db.conn).execute("pragma cache_spill").fetchall() != [(0,)]:
            sqlite3.Cursor(db.conn).execute("pragma max_page_count = 20").fetchall()
        db.conn.trace.is_running = True
        return db.execute("insert into t (v) values (zeroblob(1e6))").lastrowid

    assert machine.batch(insert("a"), fill_disk, insert("b")) == [1, 2, 3]


def test_a_write_that_the_system_refuses_undoes_the_batch(machine):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    logs = [machine.log(insert("a")), machine.log(insert(bytes(4 << 20)))]
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, limits[1]))
    try:
        with pytest.raises(sqlite3.OperationalError, match="disk"):
            machine.fsm.apply_batch(logs)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    machine.restart()
    assert machine.fsm.apply_batch(logs) == [1, 2]


@pytest.mark.parametrize("fault", [FSMHaltError(), MemoryError(), OSError(28, "no space")])
def test_a_fault_of_the_machine_undoes_the_batch(machine, fault):
    with pytest.raises(type(fault)):
        machine.batch(insert("a"), lambda db: Raised(fault))
    assert (machine.values(), machine.position()) == ([], 1)


def test_the_node_decides_which_errors_halt_it(machine):
    machine.fsm._node_link.is_machine_fault = lambda error: isinstance(
        error, sqlite3.IntegrityError
    )
    with pytest.raises(sqlite3.IntegrityError):
        machine.batch(insert("a"), insert("a"))
    assert machine.values() == []


def test_an_entry_that_is_not_a_command_only_moves_the_position(machine):
    assert machine.fsm.apply_batch([Log(7, 1, LogType.CONFIGURATION)]) == [None]
    assert machine.position() == 7


def test_results_survive_a_restart_until_they_are_discarded(machine):
    logs = [machine.log(insert(value)) for value in "aba"] + [machine.log(insert("c"), b"")]
    results = machine.fsm.apply_batch(logs)
    machine.restart()
    loaded = [machine.fsm.load_result(log) for log in logs[:3]]
    assert list(map(comparable, loaded)) == list(map(comparable, results[:3]))
    machine.fsm.discard_results(logs[0].index)
    assert machine.fsm.load_result(logs[1]) == 2
    for log in (logs[0], logs[3]):
        with pytest.raises(KeyError):
            machine.fsm.load_result(log)


def test_a_command_cannot_replace_a_built_in_function_that_an_index_uses(start):
    def lower(text):
        return text.lower()

    def upper(text):
        return text.upper()

    machine = start("create table users (name); create index by_name on users (LOWER(name))")

    with pytest.raises(sqlite3.NotSupportedError, match="another name"):
        machine.run(lambda db: db.register_function(lower, deterministic=True) and None)
    assert machine.run(lambda db: db.register_function(upper) and None) is None


@pytest.mark.parametrize("is_undone", [False, True])
def test_a_change_of_the_schema_does_not_affect_later_commands_of_its_batch(machine, is_undone):
    def create(db):
        db["events"].insert({"v": 1})
        if is_undone:
            raise ValueError

    def skip_duplicates(db):
        skipped = []
        for row in db["t"].rows_where(order_by="id"):
            try:
                with db.atomic():
                    db["t"].insert({"v": row["v"]})
            except sqlite3.IntegrityError:
                skipped.append(row["v"])
        return skipped

    machine.batch(insert(1), insert(2), insert(3))

    assert machine.batch(create, skip_duplicates)[1] == [1, 2, 3]


def test_a_cursor_that_awaits_the_garbage_collector_locks_no_table(machine):
    def drop(db):
        cycle = [db.execute("select * from t")]
        cycle.append(cycle)
        del cycle
        db["t"].drop()
        return db.table_names()

    machine.batch(insert(1), insert(2), insert(3))

    assert machine.run(drop) == []


def test_replacing_a_function_beside_an_open_cursor_fails_only_the_command(machine):
    def convert(db):
        for _ in db["t"].rows:
            db["t"].convert("v", str)

    machine.batch(insert(1), insert(2), insert(3))
    failure, result = machine.batch(convert, insert(4))

    assert "fetch the rows first" in str(failure.error)
    assert result == 4


def test_a_result_with_a_row_object_is_refused(machine):
    def read(db):
        db.conn.row_factory = sqlite3.Row
        return {"rows": db.execute("select 1 as one").fetchall()}

    with pytest.raises(TypeError, match=r"dict\(row\)"):
        machine.run(read)
