"""The machine's side of budgets, rehearsals and the running hash."""

import contextlib
import sqlite3

import pytest

from raft import Raised
from raft.encoding.sql_control import FAILED, Action
from raft.errors import InvalidConfigError
from raftsqlite import SQLiteFSM, apply_sql
from raftsqlite.fsm import budget
from tests.unit.raftsqlite.fsm.driver import SCHEMA, insert

pytestmark = pytest.mark.slow

ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n) "
MAX_STEPS = 200_000


def count_to(limit):
    sql = f"{ENDLESS} select count(*) from (select i from n limit ?)"
    return lambda db: db.execute(sql, [limit]).fetchone()[0]


@pytest.fixture
def limited(machine):
    machine.control.set_budget(machine.log(), MAX_STEPS)
    return machine


def ignore_the_error(db):
    db.execute("insert into t (v) values ('lost')")
    with contextlib.suppress(sqlite3.Error):
        count_to(-1)(db)


def many_statements(db):
    while True:
        db.execute("select count(*) from t")


@pytest.mark.parametrize(
    "command",
    [
        count_to(-1),
        f"{ENDLESS} insert into t (v) select i from n",
        ignore_the_error,
        many_statements,
    ],
)
def test_a_command_beyond_the_budget_fails_alone(limited, command):
    before, failed, after = limited.batch(insert("a"), command, insert("b"))

    assert (before, after, limited.values()) == (1, 2, ["a", "b"])
    assert isinstance(failed.error, sqlite3.OperationalError)
    assert "max_steps" in str(failed.error)


def test_the_budget_ends_at_the_same_step_whatever_the_connection_has_run(limited):
    def passes(limit):
        return not isinstance(limited.batch(count_to(limit))[0], Raised)

    low, high = 1, MAX_STEPS
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if passes(middle) else (low, middle)
    for earlier in range(12):
        limited.run(count_to(earlier))
        assert passes(low)
        limited.run(count_to(earlier))
        assert not passes(high)


def test_the_budget_travels_with_the_state_and_spares_migrations(limited, start):
    other = start()
    other.restore(limited.snapshot())
    other.fsm.close()
    other.create([SCHEMA, lambda db: count_to(MAX_STEPS)(db) and None])
    other.index = limited.index
    other.migrate()

    with pytest.raises(sqlite3.OperationalError, match="max_steps"):
        other.run(count_to(MAX_STEPS))


def test_the_programs_budget_has_no_effect_before_its_entry(machine, monkeypatch):
    monkeypatch.setattr(budget, "_STUCK_SECONDS", float("inf"))
    machine.fsm.close()
    machine.create([SCHEMA], max_steps=MAX_STEPS)
    assert machine.run(count_to(MAX_STEPS)) == MAX_STEPS


def test_a_stuck_command_is_reported_and_fails_once_the_log_says_so(start, monkeypatch):
    monkeypatch.setattr(budget, "_STUCK_SECONDS", 0.0)
    monkeypatch.setattr(budget, "_ABORT_CHECK_INTERVAL", 0.0)
    machine = start(has_new_rules=False)
    machine.fsm.close()
    machine.create([SCHEMA], max_steps=2_500_000)
    control = machine.control
    control.await_decision = pytest.fail  # a leader of an earlier release would never resume it
    control.find_decision = lambda i: {Action.ABORT} if control.report().stuck == i else set()

    _, failed, _ = machine.batch(insert("a"), count_to(-1), insert("b"))

    assert "max_steps" in str(failed.error)
    assert (machine.values(), machine.control.report().stuck) == (["a", "b"], 0)


@pytest.mark.parametrize("max_steps", [-1, 5, 1e9, "1000000", True, 2**63])
def test_an_unusable_budget_is_refused(tmp_path, max_steps):
    with pytest.raises(InvalidConfigError, match="max_steps"):
        SQLiteFSM(tmp_path, print, max_steps=max_steps)


def test_only_plain_sql_has_a_budget_by_default(tmp_path):
    def wanted(apply, **options):
        return SQLiteFSM(tmp_path, apply, **options)._sql_control.report().max_steps

    assert (wanted(print), wanted(apply_sql, max_steps=0)) == (0, 0)
    assert wanted(apply_sql) > 0


# ---- rehearsals ----


def rehearse(machine, *migrations):
    machine.fsm.close()
    machine.create([SCHEMA, *migrations])
    machine.control.rehearse(machine.log(), machine.fsm.version, is_obsolete=False)
    return machine.control.report().verdict


def test_a_rehearsal_changes_nothing(machine):
    before = machine.digest()
    verdict = rehearse(machine, "create table u (a); pragma recursive_triggers = 0", insert("a"))

    assert verdict not in (0, FAILED)
    assert machine.digest() == before
    assert machine.run(lambda db: [db.version, "u" in db.table_names()]) == [1, False]
    assert machine.run("pragma recursive_triggers") == [(1,)]


def test_a_failed_rehearsal_names_the_migration_and_its_error(machine):
    assert rehearse(machine, "select 1", "-- a comment\nselect\nmissing") == FAILED
    assert machine.control.failure.summary.startswith(
        "Migration 3 ('select missing') failed with OperationalError('no such column: missing')"
    )
    assert machine.run(insert("a")) == 1


def test_a_migration_gets_the_random_numbers_of_its_rehearsal(machine):
    seen = []
    rehearse(machine, lambda db: seen.append((db.random.random(), db.now)))
    machine.migrate()

    assert len(seen) == 2
    assert seen[0] == seen[1]


def test_different_scripts_have_different_verdicts(machine):
    assert rehearse(machine, "select 1") != rehearse(machine, "select 2")


def test_the_changed_rows_of_each_command_are_reported(start):
    machine = start()
    machine.control.changed_rows.clear()
    machine.batch(insert("a"), insert("b"), "select 1", "delete from t")

    assert list(machine.control.changed_rows.values()) == [1, 1, 0, 2]
