"""Servers with a `SQLiteFSM`, as processes: the upgrade from 0.2.0, and an endless query."""

import contextlib
import itertools
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path

import pytest

from examples.kv.tour import free_address
from raft import RaftError
from raft.client import RaftClient
from raft.testing.cluster import wait_for
from raftsqlite import reading
from tests.released.nodes import ROOT, unpack

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

PATIENCE = 30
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
    config = Config(name, shutdown_timeout=1, **timeouts)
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


class Servers:
    def __init__(self, root):
        self.root, self.processes = root, {}
        self.members = {name: free_address() for name in ("n1", "n2", "n3")}
        self.old = unpack(ROOT / "tests/released/0.2.0/sources.tar.xz", root)
        (root / "app.py").write_text(APP)

    def start(self, name, sources=ROOT, options="{}"):
        self.stop(name)
        variables = {
            "PYTHONPATH": str(sources),
            "HOST": name,
            "FOLDER": str(self.root / name),
            "MEMBERS": ",".join(map("=".join, self.members.items())),
            "OPTIONS": options,
            "RAFT_SOCKET": self.socket(name),
        }
        command = [sys.executable, "-m", "raft", "serve", "app:make_node"]
        with (self.root / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command, env=os.environ | variables, cwd=self.root, stdout=log, stderr=log
            )

    def stop(self, name):
        if process := self.processes.pop(name, None):
            process.kill()
            process.wait()

    def socket(self, name):
        return f"unix://{self.root}/{name}.sock"

    def until(self, name, action):
        """Repeat `action(client)` until it returns something."""

        def attempt():
            with contextlib.suppress(RaftError), RaftClient(self.socket(name)) as client:
                return action(client)

        return wait_for(attempt, PATIENCE)

    def write(self, name, script, operation_id):
        """Return "done", or the class of the command's error."""

        def call(client):
            try:
                client.call(script.encode(), 5, operation_id=operation_id)
            except sqlite3.Error as error:
                return type(error).__name__
            return "done"

        return self.until(name, call)

    def finding(self, name, words):
        return self.until(name, lambda c: next((x for x in c.explain() if words in x), None))

    def rows(self, name):
        self.until(name, lambda client: client.read_barrier(5).result(5))
        with reading(self.root / name) as db:
            return db.execute("select rowid, kind, name from t").fetchall()

    def assert_equal(self):
        self.until("n1", lambda client: client.compare_replicas(5)[1:] == ((), ()))
        logs = [(self.root / f"{name}.log").read_text() for name in self.members]
        assert not any("another outcome" in log or "differs" in log for log in logs)


@pytest.fixture
def servers():
    with tempfile.TemporaryDirectory() as root:  # short enough for a socket's path
        servers = Servers(Path(root))
        try:
            yield servers
        finally:
            for name in list(servers.processes):
                servers.stop(name)


def test_old_and_new_servers_decide_alike_in_an_upgrade_and_in_its_replay(servers):
    outcomes, stop = {}, threading.Event()

    def write(host):
        for number, kind in enumerate(itertools.cycle(SCRIPTS)):
            name = f"{host} {number}"
            script = f"insert into t values ('{kind}', '{name}'); {SCRIPTS[kind]}"
            outcomes[kind, name] = servers.write(host, script, name)
            if stop.is_set():
                return

    def accepted():
        return Counter(kind for (kind, _), result in outcomes.copy().items() if result == "done")

    def wait_for_writes(host):
        def count():
            return sum(name.startswith(host) for _, name in outcomes.copy())

        wanted = count() + 5 * len(SCRIPTS)
        wait_for(lambda: count() >= wanted, PATIENCE)

    for name in servers.members:
        servers.start(name, servers.old)
    writers = [threading.Thread(target=write, args=[name]) for name in servers.members]
    try:
        for each in writers:
            each.start()
        for name in servers.members:
            wait_for_writes(name)
        for name in servers.members:
            assert set(accepted()) == {"plain"}
            servers.start(name)
            wait_for_writes(name)
        wait_for(lambda: accepted().keys() == SCRIPTS.keys(), PATIENCE)
    finally:
        stop.set()
        for each in writers:
            each.join()

    servers.stop("n2")
    shutil.rmtree(servers.root / "n2" / "state")
    assert not list((servers.root / "n2" / "snapshots").iterdir())  # so it replays the whole log
    servers.start("n2")
    rows = [servers.rows(name) for name in servers.members]
    assert rows[0] == rows[1] == rows[2]
    assert sorted(row[1:] for row in rows[0]) == sorted(
        k for k in outcomes if outcomes[k] == "done"
    )
    assert set(outcomes.values()) == {"done", "NotSupportedError"}
    servers.assert_equal()
    print(Counter(outcomes.values()), accepted())

    servers.start("n3", servers.old)
    servers.finding("n3", "too old")


def test_a_budget_frees_a_cluster_that_0_2_0_left_in_an_endless_query(servers):
    for name in servers.members:
        servers.start(name, servers.old)
    assert servers.write("n1", "insert into t values (1, 1)", "before") == "done"
    with RaftClient(servers.socket("n1")) as client, pytest.raises(TimeoutError):
        client.call(ENDLESS.encode(), 1, operation_id="endless")

    for name in servers.members:
        servers.start(name, options='{"max_steps": 1000000}' if name != "n3" else "{}")
    servers.finding("n3", "set max_steps")
    servers.finding("n1", "exceeds max_steps")
    servers.start("n3", options='{"max_steps": 1000000}')

    assert servers.write("n1", "insert into t values (2, 2)", "after") == "done"
    assert servers.write("n1", ENDLESS, "endless") == "OperationalError"
    servers.stop("n2")
    shutil.rmtree(servers.root / "n2" / "state")
    servers.start("n2")
    assert servers.rows("n2") == [(1, 1, 1), (2, 2, 2)]
    servers.assert_equal()
