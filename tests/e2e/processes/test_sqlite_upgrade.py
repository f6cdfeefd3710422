"""Replay the logs that a `SQLiteFSM` of 0.2.0 wrote, before any entry stated the rules of SQL.

0.2.0 ran `APP`. In the folder `scripts` it got each of `SCRIPTS` twice, and `outcomes.json` has its
answers. In `endless` it was killed in `ENDLESS`, after one write.
"""

import contextlib
import itertools
import json
import re
import shutil
import sqlite3
import tempfile
from pathlib import Path

import pytest

from raft import RaftError
from raft.cli.main import main
from raft.client import RaftClient
from raft.testing.cluster import wait_for
from raftsqlite import reading
from tests.released.nodes import ROOT, unpack
from tests.support.hosts import Host

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

WAIT_TIMEOUT = 30
APP = """
import json, os
from raft import Config
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raftsqlite import SQLiteFSM

MIGRATIONS = ["create table t (kind, name); create table wide (a)"]

def apply(db, command):
    db.executescript(command.decode())

def make_node():
    folder, name = os.environ["FOLDER"], os.environ["HOST"]
    members = dict(each.split("=") for each in os.environ["MEMBERS"].split(","))
    fsm = SQLiteFSM(folder, apply, migrations=MIGRATIONS, **json.loads(os.environ["OPTIONS"]))
    timeouts = dict(heartbeat_timeout=0.4, election_timeout=0.4, leader_lease_timeout=0.4)
    # With a raised threshold, the leader also takes no snapshot to shorten a slow replay.
    config = Config(name, shutdown_timeout=1, snapshot_threshold=1_000_000, **timeouts)
    return open_node(folder, ExactlyOnce(fsm), name, members, config=config)
"""
# Release 0.2.0 refuses all but the first.
SCRIPTS = {
    "plain": "select 1",
    "check": "alter table wide add b check (b > 0); alter table wide drop b",
    "temporary": "create temp table x as select 1",
    "user_version": "pragma user_version = 7",
    "triggers": "pragma recursive_triggers = off",
    "keys": "pragma foreign_keys = off",
}
ENDLESS = "with recursive n(i) as (select 1 union all select i from n) select count(*) from n"


def replace(host, options="{}"):
    host.kill()
    host.start(OPTIONS=options)


def rebuild(host):
    """Restart a server without its database and snapshots, so that it replays the whole log."""
    host.kill()
    for name in "state", "snapshots":
        shutil.rmtree(host.folder / host.name / name)
    replace(host)


def write(host, script, operation_id):
    """Return "done", or the class of the command's error."""

    def call():
        with contextlib.suppress(RaftError), RaftClient(host.address) as client:
            try:
                client.call(script.encode(), 5, operation_id=operation_id)
            except sqlite3.Error as error:
                return type(error).__name__
            return "done"

    return wait_for(call, WAIT_TIMEOUT)


def read_rows(host):
    host.until(lambda client: client.read_barrier(5).result(5), "a read barrier")
    with reading(host.folder / host.name) as db:
        return db.execute("select rowid, kind, name from t").fetchall()


@contextlib.contextmanager
def serving(name):
    with tempfile.TemporaryDirectory() as root:  # short enough for a socket's path
        folder = unpack(ROOT / "tests/released/0.2.0/sql-rules.tar.xz", Path(root)) / name
        (folder / "app.py").write_text(APP)
        shutil.rmtree(folder / "n1/state")
        host = Host(folder, program="app:make_node", OPTIONS="{}")
        try:
            yield host
        finally:
            host.kill()


def run_script(host, kind, name):
    return write(host, f"insert into t values ('{kind}', '{name}'); {SCRIPTS[kind]}", name)


def test_old_entries_keep_their_outcomes_beside_new_ones_under_newer_rules():
    with serving("scripts") as host:
        outcomes = json.loads((host.folder / "outcomes.json").read_text())
        assert {outcome for _, _, outcome in outcomes} == {"done", "NotSupportedError"}
        attempts = (f"attempt {number}" for number in itertools.count())
        wait_for(lambda: write(host, SCRIPTS["temporary"], next(attempts)) == "done", WAIT_TIMEOUT)
        outcomes += [[kind, f"new {kind}", "done"] for kind in SCRIPTS]
        accepted = [(kind, name) for kind, name, outcome in outcomes if outcome == "done"]

        for _ in "the first replay", "a replay with the new entries":
            found = [[kind, name, run_script(host, kind, name)] for kind, name, _ in outcomes]
            assert found == outcomes
            assert [row[1:] for row in read_rows(host)] == accepted
            rebuild(host)

        assert "snapshot restore" not in host.log.read_text()
        assert not re.search("another (outcome|result)", host.log.read_text())


@pytest.mark.parametrize("cure", ["budget", "abort"])
def test_a_server_that_0_2_0_left_in_an_endless_query_is_freed(cure):
    with serving("endless") as host:
        command = host.until(
            lambda client: re.search(r"`raft (abort \d+)`", " ".join(client.explain())), "advice"
        )
        if cure == "budget":
            replace(host, options='{"max_steps": 1000000}')
        else:
            assert main([*command[1].split(), "--socket", host.address]) == 0

        assert write(host, "insert into t values (2, 2)", "after") == "done"
        assert write(host, ENDLESS, "endless") == "OperationalError"
        rebuild(host)
        assert read_rows(host) == [(1, 1, 1), (2, 2, 2)]
