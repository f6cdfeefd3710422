"""A replay without a leader keeps completed SQL commands, whatever the budget is by then."""

import os
import shutil
import sqlite3
from contextlib import closing
from functools import partial

import pytest

from raft import ExactlyOnce
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteFSM
from raftsqlite.fsm import budget
from tests.integration.cli.hosts import WAIT_TIMEOUT

pytestmark = pytest.mark.slow

COUNT = "with recursive n(i) as (select 1 union all select i from n limit ?) select count(*) from n"


def backfill(db, command):
    db.execute(COUNT, [int(os.environ["WORK"])]).fetchall()
    db.execute("insert into t values (1)")


def machine(folder):
    steps = int(os.environ["STEPS"])
    return SQLiteFSM(folder, backfill, migrations=["create table t (v)"], max_steps=steps)


def broken(folder):
    fsm = machine(folder)
    fsm.snapshot = lambda: 1 / 0
    return fsm


def run(hosts, command, status=0):
    found, output = hosts.run("n1", f"raft {command}")
    assert found == status, output


def await_budget(hosts):
    stats = hosts.nodes["n1"].stats
    wait_for(lambda: stats()["sqlite_max_steps"] == os.environ["STEPS"], WAIT_TIMEOUT)


def count_rows(hosts, source=""):
    if not source:
        hosts.start("n1")
    hosts.succeed("n1", f"raft export x.db {source}")
    with closing(sqlite3.connect("x.db")) as db:
        return db.execute("select count(*) from t").fetchone()[0]


def write_backfill(hosts, monkeypatch, steps, work):
    """Write two rows. The second one is only in the log, and exceeds the budget in a replay."""
    monkeypatch.setattr(budget, "_STUCK_SECONDS", 0)
    monkeypatch.setattr(budget, "_ABORT_CHECK_INTERVAL", 0)
    monkeypatch.setenv("STEPS", steps)
    monkeypatch.setenv("WORK", work)
    hosts.variables = {"RAFT_APP": f"{__name__}:machine"}
    hosts.make_fsm = lambda: ExactlyOnce(machine("n1"))
    hosts.form(1)
    await_budget(hosts)
    hosts.succeed("n1", "raft snapshot")
    hosts.write()
    monkeypatch.setenv("STEPS", "100000")
    monkeypatch.setenv("WORK", "50000")


write_without_a_budget = partial(write_backfill, steps="0", work="50000")
write_with_a_faster_sqlite = partial(write_backfill, steps="100000", work="1")


@pytest.mark.parametrize("write", [write_without_a_budget, write_with_a_faster_sqlite])
def test_a_recovery_keeps_a_completed_command_even_at_the_second_attempt(hosts, monkeypatch, write):
    write(hosts, monkeypatch)
    hosts.crash("n1")
    with pytest.raises(ZeroDivisionError):
        run(hosts, f"recover {__name__}:broken --yes", 1)

    run(hosts, "recover --yes")

    assert count_rows(hosts) == 2


def test_an_earlier_state_keeps_a_completed_command(hosts, monkeypatch):
    write_with_a_faster_sqlite(hosts, monkeypatch)

    run(hosts, f"backup x.raft --before {hosts.nodes['n1'].last_index() + 1}")

    assert count_rows(hosts, "--from x.raft") == 2


def test_the_log_alone_shows_that_a_command_came_before_the_budget(hosts, monkeypatch):
    write_without_a_budget(hosts, monkeypatch)
    hosts.crash("n1")
    hosts.start("n1")
    await_budget(hosts)
    hosts.crash("n1")
    shutil.rmtree("n1/state")
    os.remove("n1/raft.results")

    run(hosts, "recover --yes")

    assert count_rows(hosts) == 2


def test_the_recorded_results_show_that_a_command_has_completed(hosts, monkeypatch):
    write_with_a_faster_sqlite(hosts, monkeypatch)
    hosts.crash("n1")
    shutil.rmtree("n1/state")

    run(hosts, "recover --yes")

    assert count_rows(hosts) == 2


def test_a_command_that_may_be_endless_is_named_and_can_be_kept(hosts, monkeypatch, caplog):
    write_with_a_faster_sqlite(hosts, monkeypatch)
    index = hosts.nodes["n1"].last_index()
    hosts.crash("n1")
    shutil.rmtree("n1/state")
    os.remove("n1/raft.results")

    run(hosts, "recover --yes")
    wait_for(lambda: f"run this again with max_steps=0 index={index}" in caplog.text)
    os.rename("n1", "undone")
    os.rename("undone/before-recovery-1", "n1")
    monkeypatch.setenv("STEPS", "0")
    run(hosts, "recover --yes")

    assert count_rows(hosts) == 2
