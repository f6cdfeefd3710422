"""Three nodes agree on the migrations and the budget of a `SQLiteFSM`, and compare outcomes."""

import io
import itertools
import sqlite3
import threading
from functools import partial

import pytest

from raft import LogType, RaftError
from raft.cli.databases import open_as_snapshot
from raft.cli.main import main
from raft.cli.progress import StatusLine
from raft.encoding.sql_control import Action, parse_control_entry
from raft.endpoint import Endpoint
from raft.engine.services import Services
from raft.engine.versions.tracker import parse_version_entry
from raft.ipc.node_internals import abort_sql
from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster, wait_for
from raftsqlite import SQLiteFSM
from raftsqlite.fsm import budget
from raftsqlite.plain_files import Settings

pytestmark = pytest.mark.real_time

USERS = "create table users (mail)"
UNIQUE = "create unique index one_mail on users (mail)"
ENDLESS = "with recursive n(i) as (select 1 union all select i from n) select count(*) from n"
WAIT_TIMEOUT = 20


def run_sql(db, command):
    return db.execute(command.decode()).fetchall()


class Servers(Cluster):
    """Every start gets an empty folder, so each restart also replays the whole log."""

    def __init__(self, root, count=3, migrations=(USERS,)):
        self._folders = (root / str(number) for number in itertools.count())
        super().__init__(count, make_fsm=partial(self.machine, migrations))

    def machine(self, migrations, apply=run_sql, **options):
        return ExactlyOnce(SQLiteFSM(next(self._folders), apply, migrations=migrations, **options))

    def deploy(self, migrations, to=None, **options):
        for member in to or self.running():
            member.make_fsm = partial(self.machine, migrations, **options)
            self.restart(member)

    def sql(self, text, member=None):
        return (member or self["n1"]).node.call(text.encode(), WAIT_TIMEOUT)

    def versions(self):
        return {member.node.stats()["fsm_versions"] for member in self.running()}

    def wait_for_version(self, version):
        wait_for(lambda: self.versions() == {f"state machine: version {version}"}, WAIT_TIMEOUT)

    def findings(self, words):
        leaders = [member for member in self.running() if member.is_leader()]
        return [text for each in leaders for text in each.node.explain() if words in text]

    def wait_for_finding(self, words):
        wait_for(lambda: self.findings(words), WAIT_TIMEOUT)
        return self.findings(words)

    def entries(self):
        logs = self.leader().logs
        return [logs.get_log(index) for index in range(1, logs.last_index() + 1)]

    def assert_equal(self):
        self.sql("select 1")
        assert self.leader().node.compare_replicas(WAIT_TIMEOUT)[1:] == ((), ())


@pytest.fixture
def servers(tmp_path):
    with Servers(tmp_path) as servers:
        servers.wait_for_version(1)
        yield servers


def test_a_new_cluster_has_its_schema_and_the_new_rules_for_the_first_read(tmp_path):
    with Servers(tmp_path) as servers:
        member = servers.leader()
        member.node.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        with member.fsm.fsm.reading() as db:
            assert db.table_names() == ["users"]
        assert servers.sql("pragma user_version = 2") == []


@pytest.mark.slow
def test_a_first_migration_that_fails_can_be_removed_and_no_command_runs_before(tmp_path):
    with Servers(tmp_path, migrations=[USERS, "select missing"]) as servers:
        for _ in range(2):
            servers.wait_for_finding("Migration 2")
            assert not servers.leader().node.is_ready()
            with pytest.raises((RaftError, TimeoutError)):
                servers["n1"].node.call(b"create table early (v)", 1)
            servers.restart(servers.leader())

        servers.deploy([USERS])

        assert servers.sql("select name from sqlite_master where name > 'a'") == [("users",)]


def test_the_advice_for_a_failed_first_migration_needs_no_command_and_no_ready_host(tmp_path):
    with Servers(tmp_path, migrations=["select missing"]) as servers:
        finding = servers.wait_for_finding("Migration 1")[0]

    assert "deploy it to all hosts at once" in finding
    assert "in a command" not in finding


@pytest.mark.slow
@pytest.mark.parametrize("cure", ["old code", "corrected code", "corrected data"])
def test_a_failed_migration_leaves_the_cluster_running_until_it_is_cured(servers, cure):
    servers.sql("insert into users values ('a'), ('a')")
    servers.deploy([USERS, UNIQUE])
    assert "UNIQUE constraint failed" in servers.wait_for_finding("Migration 2")[0]
    servers.sql("insert into users values ('b'), ('b')")  # a replay must not refuse this

    remove_duplicates = "delete from users where rowid not in (select min(rowid) from users)"
    if cure == "old code":
        servers.deploy([USERS])
    elif cure == "corrected code":
        servers.deploy([USERS, f"{remove_duplicates}; {UNIQUE}"])
    else:
        servers.sql(remove_duplicates)

    servers.wait_for_version(1 if cure == "old code" else 2)
    servers.assert_equal()
    wait_for(
        lambda: not (servers.findings("Migration") or servers.findings("rehearsal")), WAIT_TIMEOUT
    )


@pytest.mark.slow
def test_no_command_comes_between_a_rehearsal_and_its_migration(servers):
    stop, errors = threading.Event(), []

    def write(use_leader):
        while not stop.is_set():
            try:
                if use_leader:
                    servers.leader().node.apply(b"insert into users (mail) values (1)").result(
                        WAIT_TIMEOUT
                    )
                else:
                    servers.sql("insert into users (mail) values (1)")
            except RaftError as error:
                errors.append(error)

    servers.deploy([USERS, "alter table users add age"], [servers["n1"], servers["n2"]])
    writers = [threading.Thread(target=write, args=[each]) for each in (False, True)]
    try:
        for each in writers:
            each.start()
        servers.deploy([USERS, "alter table users add age"], [servers["n3"]])
        servers.wait_for_version(2)
    finally:
        stop.set()
        for each in writers:
            each.join()

    entries = [each for each in servers.entries() if each.type is not LogType.NOOP]
    at = next(
        i for i, each in enumerate(entries) if getattr(parse_version_entry(each), "own", 0) == 2
    )
    assert parse_control_entry(entries[at - 1]) == (Action.REHEARSE, 2)
    assert not [error for error in errors if "rehears" in str(error)]
    servers.assert_equal()


@pytest.mark.slow
def test_a_migration_that_fails_on_one_voter_runs_nowhere(servers):
    def add_age(db, column):
        db.execute(f"alter table users add {column}")

    servers.deploy([USERS, partial(add_age, column="age")], [servers["n1"], servers["n2"]])
    servers.deploy([USERS, partial(add_age, column="mail")], [servers["n3"]])

    servers.wait_for_finding("duplicate column name")
    servers.wait_for_version(1)
    servers.assert_equal()


@pytest.mark.slow
def test_different_migrations_under_one_number_run_nowhere(servers):
    servers.deploy([USERS, "create table a (v)"], [servers["n1"], servers["n2"]])
    servers.deploy([USERS, "create table b (v)"], [servers["n3"]])

    servers.wait_for_finding("differs between the voters")
    servers.wait_for_version(1)
    servers.assert_equal()


@pytest.mark.slow
def test_commands_do_not_wait_for_a_voter_that_hangs_in_its_rehearsal(servers):
    may_end = threading.Event()

    def migrate(db, is_slow=False):
        assert not is_slow or may_end.wait(WAIT_TIMEOUT)

    servers.deploy([USERS, migrate], [servers["n1"], servers["n2"]])
    try:
        servers.deploy([USERS, partial(migrate, is_slow=True)], [servers["n3"]])
        servers.wait_for_finding("took too long on n3")
        assert servers.sql("select 1") == [(1,)]
    finally:
        may_end.set()
    servers.wait_for_version(2)


def test_a_restored_backup_is_migrated_before_the_next_command(tmp_path):
    with Servers(tmp_path, 1) as servers:
        servers.sql("insert into users values ('a')")
        future = servers["n1"].node.snapshot()
        future.result(WAIT_TIMEOUT)
        meta, reader = future.open()
        backup = reader.read()
        servers.deploy([USERS, "alter table users add age default 7"])
        servers.wait_for_version(2)

        servers["n1"].node.restore(meta, io.BytesIO(backup), WAIT_TIMEOUT)

        assert servers.sql("select * from users") == [("a", 7)]


@pytest.mark.slow
def test_a_budget_begins_at_an_entry_once_all_voters_have_it(servers):
    heavy = (
        "insert into users with recursive n(i) as (select 1 union all select i + 1 from n)"
        " select count(*) from (select i from n limit 20000)"
    )
    servers.deploy([USERS], [servers["n1"], servers["n2"]], max_steps=100_000)
    servers.wait_for_finding("different values of max_steps")
    servers.sql(heavy)

    servers.deploy([USERS], [servers["n3"]], max_steps=100_000)
    wait_for(lambda: servers["n1"].node.stats()["sqlite_max_steps"] == "100000", WAIT_TIMEOUT)
    with pytest.raises(sqlite3.OperationalError, match="max_steps"):
        servers.sql(heavy)

    servers.deploy([USERS])  # each server replays both commands without a budget of its own
    assert servers.sql("select * from users") == [(20000,)]
    servers.assert_equal()


@pytest.mark.slow
def test_an_aborted_command_fails_again_in_a_replay_without_a_budget(servers, monkeypatch):
    monkeypatch.setattr(budget, "_STUCK_SECONDS", 0.2)
    servers.sql("select 1")
    for member in servers.running():
        member.fsm.fsm._sql_control.budget.wanted = 100_000  # as after a restart with a budget
        monkeypatch.setattr(member.fsm.fsm._sql_control, "budget_in_use", lambda: 100_000)

    with pytest.raises(sqlite3.OperationalError, match="max_steps"):
        servers.sql(ENDLESS)
    servers.assert_equal()  # a node that stopped before it learned of the abort would run on

    servers.deploy([USERS], [servers["n3"]])
    servers.assert_equal()


@pytest.mark.slow
def test_a_server_that_changes_other_rows_is_noticed_although_its_results_are_equal(servers):
    def apply(db, command):
        db.execute("create table t (v)")
        db.execute("insert into t select 1 where ?", [threading.current_thread().name < "raft-n3"])

    servers.deploy([USERS], apply=apply)
    servers.leader().node.call(b"x", WAIT_TIMEOUT)

    servers.wait_for_finding("had one result on n1 and n2, another on n3")


def test_different_versions_of_sqlite_are_reported(servers, monkeypatch):
    other = servers.followers()[0].fsm.fsm._sql_control
    report = other.report
    monkeypatch.setattr(other, "report", lambda: report()._replace(sqlite_version=3_099_001))

    (finding,) = servers.wait_for_finding("versions of SQLite")
    assert "3.99.1" in finding
    assert sqlite3.sqlite_version in finding


# ---- servers that count other steps ----

HEAVY = ENDLESS.replace("select i from n", "select i from n limit 50000")


def plan_badly(db, command):
    """Stands for a version of SQLite that needs many more steps for the same rows."""
    if b"costly" in command:
        db.execute(HEAVY).fetchall()
    return run_sql(db, command)


def limit(servers, slow):
    for member in servers.running():
        apply = plan_badly if member.id in slow else run_sql
        servers.deploy([USERS], [member], apply=apply, max_steps=100_000)
    wait_for(lambda: servers["n1"].node.stats()["sqlite_max_steps"] == "100000", WAIT_TIMEOUT)
    servers.assert_equal()


@pytest.mark.slow
@pytest.mark.parametrize("slow", [["n1"], ["n1", "n2"]])
def test_a_command_that_one_server_completes_is_completed_by_all(servers, slow, monkeypatch):
    limit(servers, slow)
    other = servers["n3"].fsm.fsm._sql_control
    report = other.report
    monkeypatch.setattr(other, "report", lambda: report()._replace(sqlite_version=3_099_001))

    servers.sql("insert into users values ('costly')")

    limit(servers, ["n1", "n2", "n3"])
    assert servers.sql("select * from users") == [("costly",)]


@pytest.mark.slow
def test_a_replay_that_needs_more_steps_keeps_an_acknowledged_write(servers):
    limit(servers, [])
    servers.sql("insert into users values ('costly')")

    servers.deploy([USERS], [servers["n1"]], apply=plan_badly, max_steps=100_000)

    assert servers.sql("select * from users") == [("costly",)]


@pytest.mark.slow
@pytest.mark.parametrize("sees_abort_in_time", [True, False])
def test_a_replay_that_needs_fewer_steps_ends_without_the_aborted_write(
    servers, sees_abort_in_time, monkeypatch
):
    limit(servers, ["n1", "n2", "n3"])
    with pytest.raises(sqlite3.OperationalError, match="max_steps"):
        servers.sql("insert into users values ('costly')")
    servers.assert_equal()
    if not sees_abort_in_time:
        monkeypatch.setattr(budget.Budget, "begin", lambda *_: None)

    servers.deploy([USERS], [member := servers.followers()[0]], max_steps=100_000)

    assert servers.sql("select * from users", member) == []
    assert sees_abort_in_time or member.snapshots.list()
    servers.assert_equal()


@pytest.mark.slow
def test_the_budget_and_an_operator_end_commands_while_a_voter_is_down(servers):
    servers.sql("select 1")
    servers.stop(absent := servers.followers()[0])
    node = servers.leader().node
    future = node.apply(ENDLESS.encode())
    wait_for(lambda: 0 < future.index() <= node.commit_index(), WAIT_TIMEOUT)

    assert abort_sql(servers.leader().node, future.index())

    assert "an operator" in str(future.exception(WAIT_TIMEOUT))
    servers.restart(absent)
    limit(servers, [])
    servers.stop(servers["n3"])
    with pytest.raises(sqlite3.OperationalError, match="max_steps"):
        servers.sql(ENDLESS)


def hide_progress(member, monkeypatch):
    """Keep a server from reporting which commands it has completed."""
    sql_report = Services.sql_report

    def report_without_progress(core):
        report = sql_report(core)
        return report._replace(applied=0) if core.local_id == member.id else report

    monkeypatch.setattr(Services, "sql_report", report_without_progress)


@pytest.mark.slow
def test_an_abort_needs_confirmation_if_an_absent_server_may_have_acknowledged_the_command(
    servers, tmp_path, capsys, monkeypatch
):
    def complete_at_once(db, command):
        return "done" if command == ENDLESS.encode() else run_sql(db, command)

    servers.sql("select 1")
    servers.deploy([USERS], [fast := servers.followers()[0]], apply=complete_at_once)
    hide_progress(fast, monkeypatch)  # a leader that hears of the completion resumes the command
    node, address = servers.leader().node, str(tmp_path / "s")
    assert servers.sql(ENDLESS, fast) == "done"
    servers.stop(fast)
    control = node._core.features.sql
    wait_for(lambda: any(each.failures for each in node.peers()), WAIT_TIMEOUT)
    index = next(log.index for log in servers.entries() if log.data == ENDLESS.encode())
    wait_for(lambda: control.budget.running == index, WAIT_TIMEOUT)

    with Endpoint(node, address):
        assert main(["abort", str(index), "--socket", address]) == 1
        refusal = capsys.readouterr().err
        assert f"{fast.id}, which may have completed and acknowledged" in refusal
        assert not control.abort_request
        assert main([*refusal.split("`")[1].split()[1:], "--socket", address]) == 0

    assert servers.sql("select 1", servers.leader()) == [(1,)]


@pytest.mark.slow
@pytest.mark.parametrize("event", ["restart", "restore"])
def test_a_paused_command_does_not_block_a(event, tmp_path, monkeypatch):
    with Servers(tmp_path, 1) as servers:
        limit(servers, [])
        node, control = servers["n1"].node, servers["n1"].fsm.fsm._sql_control
        (snapshot := node.snapshot()).result(WAIT_TIMEOUT)
        monkeypatch.setattr(node._core.leadership.hooks.upgrades.sql, "decide_on_commands", list)
        node.apply(ENDLESS.encode())
        wait_for(lambda: control.report().stuck, WAIT_TIMEOUT)

        if event == "restart":
            servers.restart(servers["n1"])
        else:
            monkeypatch.setattr(node, "read_barrier", lambda _: snapshot)  # as if it came earlier
            node.restore(*snapshot.open(), WAIT_TIMEOUT)

        assert servers.sql("select 1") == [(1,)]
        assert node.failure is None


@pytest.mark.slow
def test_an_import_keeps_the_rules_and_the_budget_while_a_voter_is_down(servers, tmp_path):
    limit(servers, [])
    servers.stop(servers.followers()[0])
    sqlite3.connect(path := tmp_path / "app.db").execute(USERS).connection.close()
    node = servers.leader().node

    with open_as_snapshot(str(path), Settings(1), StatusLine()) as (meta, reader, _):
        node.restore(meta, reader, WAIT_TIMEOUT)

    node.call(b"select 1", WAIT_TIMEOUT)
    assert (node.stats()["sqlite_rules"], node.stats()["sqlite_max_steps"]) == ("3", "100000")


def test_each_cluster_logs_a_seed_of_its_own_which_all_its_servers_use(tmp_path):
    seeds = []
    for name, count in ("a", 3), ("b", 1):
        with Servers(tmp_path / name, count) as servers:
            servers.sql("insert into users values (hex(randomblob(16)))")
            servers.assert_equal()
            extensions = (log.extensions for log in servers.entries())
            seeds.append(next(each for each in extensions if b" seed " in each))

    assert seeds[0] != seeds[1]
