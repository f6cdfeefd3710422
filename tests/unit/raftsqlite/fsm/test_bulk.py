"""Test that a statement with many bindings has the outcome of one `execute` for each of them.

Stored logs were applied in that way, and must replay alike.
"""

import random
import sqlite3
from functools import partial

import pytest

from raft import Raised
from raft.encoding.values import dump_value
from raftsqlite import apply_sql
from raftsqlite.fsm.connection import MAX_ROWID
from tests.unit.raftsqlite.fsm.driver import comparable

pytestmark = pytest.mark.slow

SCHEMA = """
create table t (id integer primary key, v unique);
create table w (id primary key, v) without rowid;
create table c (id integer primary key, v references t (id));
create trigger copied after insert on c begin replace into w values (new.id, random()); end;
create view both as select id, v from t;
create trigger instead instead of insert on both begin insert into t (v) values (new.v); end;
"""
STATEMENTS = [
    *(
        f"insert{policy} into {table} values (?, ?)"
        for policy in ("", " or ignore", " or replace", " or fail", " or rollback")
        for table in "twc"
    ),
    "replace into t values (:a, :b)",
    "/* a comment */ INSERT OR IGNORE INTO t VALUES (:a, :b)",
    "insert into t values (?, ?) on conflict (id) do update set v = excluded.v",
    "insert into t values (?, ?) on conflict do nothing",
    "insert or ignore into t values (?, ?) returning id",
    "insert or ignore into t select id + 1, ? from t where id = ?",
    "insert or ignore into t (v) values (changes() || last_insert_rowid() || ? || ?)",
    "with n (a, b) as (values (?, ?)) replace into t select a, b from n",
    "insert into both values (?, ?)",
    "update or ignore t set id = ? where v = ?",
    "delete from t where id > ? or v = ?",
    "delete from c where id > ? or v = ?",
    "select ?, ?",
]
IDS = [None, None, 0, 0, -1, *range(1, 12)] * 3 + [MAX_ROWID]
VALUES = [None, 0, 1, 2, 3, 1.5, "a", "é", b"a"]


def row_by_row(db, statements):
    cursor, results, latest_rowid = db.conn.cursor(), [], 0
    for number, (sql, bindings) in enumerate(statements, 1):
        result = {"columns": [], "rows": [], "changes": 0, "last_rowid": None}
        results.append(result)
        for binding in bindings:
            try:
                if description := cursor.execute(sql, binding).description:
                    result["columns"] = [column[0] for column in description]
                    result["rows"] += map(list, cursor)
                if sql.startswith("select"):
                    continue
                count, rowid = cursor.execute("SELECT changes(), last_insert_rowid()").fetchone()
            except sqlite3.Error as error:
                error.args = (f"{error} (in statement {number}: {sql[:60]!r})",)
                raise
            result["changes"] += count
            is_stale = rowid == latest_rowid and (not rowid or "conflict" in sql)
            if count and " into " in sql.lower() and not is_stale:
                result["last_rowid"] = latest_rowid = rowid
    return results


def in_bulk(db, statements):
    return apply_sql(db, b"raftsql/1\n" + dump_value(statements))


def observe(machine, apply, statements):
    """Apply a command, and return all that servers compare or store."""
    effects = []
    machine.fsm._node_link.on_effect = lambda _, effect: effects.append(effect)
    (result,) = machine.batch(partial(apply, statements=statements))
    return comparable(result), effects, machine.control.changed_rows[machine.index]


def random_statement(rng):
    sql = rng.choice(STATEMENTS)
    rows = [[rng.choice(IDS), rng.choice(VALUES)] for _ in range(rng.randrange(6))]
    if rows and rng.random() < 0.03:
        rows[-1].pop()
    # A rowid after the highest one would be random.
    del rows[next((at + 1 for at, row in enumerate(rows) if row[0] == MAX_ROWID), len(rows)) :]
    return sql, [dict(zip("ab", row, strict=False)) for row in rows] if ":a" in sql else rows


def test_random_commands_have_the_same_results_effects_and_rows(start):
    rng, expected, actual = random.Random(1), start(SCHEMA), start(SCHEMA)
    for _ in range(400):
        statements = [random_statement(rng) for _ in range(rng.randint(1, 3))]
        if str(MAX_ROWID) in str(statements[:-1]):
            continue

        outcome = observe(actual, in_bulk, statements)

        assert outcome == observe(expected, row_by_row, statements), statements
    assert actual.digest() == expected.digest()


def test_the_highest_rowid_is_refused_in_a_later_row(machine):
    with pytest.raises(sqlite3.IntegrityError, match="cannot have the rowid"):
        machine.run(lambda db: in_bulk(db, [(STATEMENTS[0], [[1, 1], [MAX_ROWID, 2], [3, 3]])]))


def test_a_budget_of_the_first_rules_ends_at_the_same_step(start):
    def count_steps(apply, rows):
        machine = start(SCHEMA, has_new_rules=False)
        machine.control.start_rules(machine.log(), 1)
        machine.control.set_budget(machine.log(), 100_000)
        traces = []

        def command(db):
            traces.append(db.conn.trace)
            return apply(db, [("insert into w values (?, ?)", [[i, i] for i in range(rows)])])

        (result,) = machine.batch(command)
        return isinstance(result, Raised), [(each.steps, each.changed_rows) for each in traces]

    within, beyond = count_steps(row_by_row, 500), count_steps(row_by_row, 10_000)

    assert (within[0], beyond[0]) == (False, True)
    assert (count_steps(in_bulk, 500), count_steps(in_bulk, 10_000)) == (within, beyond)
