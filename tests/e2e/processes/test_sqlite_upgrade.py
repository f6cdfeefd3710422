"""Servers with a `SQLiteFSM`, as processes: the upgrade from 0.2.0, and an endless query."""

import contextlib
import itertools
import re
import shutil
import sqlite3
import tempfile
import threading
from collections import Counter
from pathlib import Path

import pytest

from raft import RaftError
from raft.cli.main import main
from raft.client import RaftClient
from raft.testing.cluster import wait_for
from raftsqlite import reading
from tests.released.nodes import ROOT, unpack
from tests.support.hosts import start_hosts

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


def replace(host, sources=ROOT, options="{}"):
    host.kill()
    host.start(sources, OPTIONS=options)


def rebuild(host):
    """Restart a server without its database."""
    host.kill()
    shutil.rmtree(host.folder / host.name / "state")
    replace(host)


def write(host, script, operation_id):
    """Return "done", or the class of the command's error. The host may restart meanwhile."""

    def call():
        with contextlib.suppress(RaftError), RaftClient(host.address) as client:
            try:
                client.call(script.encode(), 5, operation_id=operation_id)
            except sqlite3.Error as error:
                return type(error).__name__
            return "done"

    return wait_for(call, WAIT_TIMEOUT)


def wait_for_finding(host, words):
    host.until(lambda client: words in " ".join(client.explain()), repr(words))


def read_rows(host):
    host.until(lambda client: client.read_barrier(5).result(5), "a read barrier")
    with reading(host.folder / host.name) as db:
        return db.execute("select rowid, kind, name from t").fetchall()


def assert_equal(hosts):
    hosts[0].until(lambda client: client.compare_replicas(5)[1:] == ((), ()), "equal states")
    logs = [host.log.read_text() for host in hosts]
    assert not any("another outcome" in log or "differs" in log for log in logs)


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return unpack(ROOT / "tests/released/0.2.0/sources.tar.xz", tmp_path_factory.mktemp("old"))


@pytest.fixture
def hosts(old):
    with tempfile.TemporaryDirectory() as root:  # short enough for a socket's path
        Path(root, "app.py").write_text(APP)
        hosts = start_hosts(Path(root), "app:make_node", old, OPTIONS="{}")
        yield hosts
        for host in hosts:
            host.kill()


def test_old_and_new_servers_decide_alike_in_an_upgrade_and_in_its_replay(hosts, old):
    outcomes, stop = {}, threading.Event()

    def keep_writing(host):
        for number, kind in enumerate(itertools.cycle(SCRIPTS)):
            name = f"{host.name} {number}"
            script = f"insert into t values ('{kind}', '{name}'); {SCRIPTS[kind]}"
            outcomes[kind, name] = write(host, script, name)
            if stop.is_set():
                return

    def accepted():
        return Counter(kind for (kind, _), result in outcomes.copy().items() if result == "done")

    def wait_for_writes(host):
        def count():
            return sum(name.startswith(host.name) for _, name in outcomes.copy())

        wanted = count() + 5 * len(SCRIPTS)
        wait_for(lambda: count() >= wanted, WAIT_TIMEOUT)

    writers = [threading.Thread(target=keep_writing, args=[host]) for host in hosts]
    try:
        for each in writers:
            each.start()
        for host in hosts:
            wait_for_writes(host)
        for host in hosts:
            assert set(accepted()) == {"plain"}
            replace(host)
            wait_for_writes(host)
        wait_for(lambda: accepted().keys() == SCRIPTS.keys(), WAIT_TIMEOUT)
    finally:
        stop.set()
        for each in writers:
            each.join()

    rebuild(hosts[1])
    rows = [read_rows(host) for host in hosts]
    assert not list((hosts[1].folder / "n2/snapshots").iterdir())  # so it replayed the whole log
    assert rows[0] == rows[1] == rows[2]
    assert sorted(row[1:] for row in rows[0]) == sorted(
        k for k in outcomes if outcomes[k] == "done"
    )
    assert set(outcomes.values()) == {"done", "NotSupportedError"}
    assert_equal(hosts)
    print(Counter(outcomes.values()), accepted())

    replace(hosts[2], old)
    wait_for_finding(hosts[2], "too old")


@pytest.mark.parametrize("cure", ["budget", "abort"])
@pytest.mark.full(keep=1)
def test_a_cluster_that_0_2_0_left_in_an_endless_query_is_freed(hosts, cure):
    n1, n2, n3 = hosts
    assert write(n1, "insert into t values (1, 1)", "before") == "done"
    with RaftClient(n1.address) as client, pytest.raises(TimeoutError):
        client.call(ENDLESS.encode(), 1, operation_id="endless")

    for host in hosts:
        replace(host, options='{"max_steps": 1000000}' if host is not n3 else "{}")
    wait_for_finding(n3, "raft abort")
    if cure == "budget":
        replace(n3, options='{"max_steps": 1000000}')
    else:
        advice = n3.until(lambda client: " ".join(client.explain()), "advice")
        command = [*re.search(r"`raft (abort \d+)`", advice)[1].split(), "--socket", n3.address]
        assert main(command) == 0

    assert write(n1, "insert into t values (2, 2)", "after") == "done"
    assert write(n1, ENDLESS, "endless") == "OperationalError"
    rebuild(n2)
    assert read_rows(n2) == [(1, 1, 1), (2, 2, 2)]
    assert_equal(hosts)
