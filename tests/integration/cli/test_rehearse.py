"""`raft rehearse`, and what `raft doctor` says about a migration that fails."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raft import ExactlyOnce
from raftsqlite import SQLiteFSM, reading

pytestmark = pytest.mark.slow

USERS = "create table users (mail); insert into users values ('a'), ('a')"
UNIQUE = "create unique index one_mail on users (mail)"
APP = f"""
from raft import open_node
from raftsqlite import SQLiteFSM

def unique(db):
    db.execute({UNIQUE!r})

def with_(*more):
    return lambda folder: SQLiteFSM(folder, print, migrations=[{USERS!r}, *more])

same, bad = with_(), with_(unique)
good = with_("pragma user_version = 2", "delete from users; {UNIQUE}")
refused = with_("select sqlite_version()")
own_node = lambda: open_node("n1", good("n1"), "n1", {{"n1": "127.0.0.1:1"}})
"""


@pytest.fixture
def deploy(hosts):
    def deploy(*migrations, count=1):
        names = [f"n{number}" for number in range(1, count + 1)]
        machines = (
            SQLiteFSM(hosts.root / i, lambda *_: None, migrations=migrations) for i in names
        )
        hosts.make_fsm = lambda: ExactlyOnce(next(machines))
        hosts.check_out(f"schema-{len(migrations)}")
        if hosts.nodes:
            hosts.stop(*names)
            hosts.start(*names)
        else:
            hosts.form(count)

    Path("new_code.py").write_text(APP)
    yield deploy
    sys.modules.pop("new_code", None)


@pytest.mark.parametrize(
    ("name", "status", "words"),
    [
        ("good", 0, "from version 1 to 3 pass"),
        ("own_node", 0, "from version 1 to 3 pass"),
        ("same", 0, "nothing to rehearse"),
        ("bad", 1, "users.mail') in line 6 of new_code.py"),
        ("refused", 1, "cannot call sqlite_version"),
    ],
)
def test_migrations_run_on_a_copy_under_the_rules_of_a_node(hosts, deploy, name, status, words):
    deploy(USERS)

    found, output = hosts.run("n1", f"raft rehearse new_code:{name}")

    assert (found, words in output) == (status, True), output
    with reading("n1") as db:
        assert (db.version, db["users"].count) == (1, 2)


def test_a_backup_or_a_plain_file_needs_no_node(hosts, deploy):
    deploy(USERS)
    hosts.succeed("n1", "raft backup old.raft")
    hosts.stop("n1")
    with closing(sqlite3.connect("app.db")) as plain:
        plain.executescript(USERS)

    for source in ("old.raft", "app.db --migrations 1"):
        assert hosts.run("n1", f"raft rehearse new_code:good --from {source}")[0] == 0
        assert "UNIQUE" in hosts.run("n1", f"raft rehearse new_code:bad --from {source}")[1]
    assert "--migrations" in hosts.run("n1", "raft rehearse new_code:good --from app.db")[1]
    assert "not a SQLiteFSM" in hosts.succeed("n1", "raft rehearse --from old.raft")
    status, output = hosts.run("n1", "raft rehearse new_code:bad")
    assert (status, "state cannot be copied" in output) == (3, True), output


def test_doctor_names_a_failed_migration_once_on_every_host(hosts, deploy):
    deploy(USERS, count=3)
    deploy(USERS, UNIQUE, count=3)

    for name in hosts.nodes:
        output = hosts.until(name, "raft doctor", lambda _, text: text.count("Migration 2") == 1)
        assert "UNIQUE constraint failed: users.mail" in output
    hosts.write()


@pytest.mark.parametrize("flag", ["--recursive-triggers", "--no-recursive-triggers"])
def test_a_rehearsal_warns_of_a_trigger_that_fires_itself(hosts, deploy, flag):
    trigger = "create trigger g after update on users begin update users set mail = 1; end"
    Path("app.sql").write_text(f"begin; {USERS}; {trigger}; commit;")
    command = f"raft rehearse new_code:good --from app.sql --migrations 1 {flag}"

    status, output = hosts.run("n1", command)

    assert (status, "recursive_triggers" in output) == (0, flag == "--recursive-triggers")
