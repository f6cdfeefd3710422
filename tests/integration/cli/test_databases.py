"""Plain SQLite files go into a cluster with `raft restore`, and come out with `raft export`."""

import json
import os
import shutil
import sqlite3
import subprocess
import tarfile
from contextlib import closing, suppress
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.cli import databases
from raft.cli.main import main
from raft.errors import SnapshotError, StoreError
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteFSM, reading
from raftsqlite.plain_files import Settings, make_state

pytestmark = pytest.mark.slow

RELEASED = Path(__file__).parents[2] / "released/0.2.0"
MIGRATIONS = ["create table notes (text); insert into notes (rowid, text) values (5, 'first')"]


def run_sql(db, command):
    return db.execute(command.decode()).fetchall()


@pytest.fixture
def start(hosts):
    """Return a function that starts a cluster of `SQLiteFSM`s, and returns its first node."""

    def start(migrations=(), count=1, wrap=ExactlyOnce):
        hosts.members = {f"n{number}": free_address() for number in range(1, count + 1)}
        for name in hosts.members:
            fsm = SQLiteFSM(hosts.root / name, run_sql, migrations=migrations)
            hosts.make_fsm = lambda fsm=fsm: wrap(fsm)
            hosts.start(name)
        hosts.leader()
        for name in hosts.members if migrations else ():
            wait_for(lambda name=name: version(name) == len(migrations))
        return hosts.nodes["n1"]

    return start


def version(folder):
    with suppress(StoreError), reading(folder) as db:
        return db.version


def query(path, sql):
    with closing(sqlite3.connect(path)) as db:
        return db.execute(sql).fetchall()


def files():
    return {path.name for path in Path().iterdir() if not path.name.startswith("n")}


# ---- raft restore ----

APP = """
pragma application_id = -7; pragma user_version = 3;
create table users (id integer primary key autoincrement, name, changes default 0);
create trigger count after update on users begin
    update users set changes = changes + 1 where id = new.id;
end;
create table notes (text, user references users); create index by_text on notes (lower(text));
create view broken as select * from absent; create virtual table words using fts5(text);
insert into users (name) values ('ada'); insert into words values ('green tea');
insert into notes (rowid, text, user) values (5, 'first', 1), (9, 'orphan', 99);
create trigger never after insert on notes when new.text = 'first' begin delete from users; end;
"""
CONTENTS = [
    "select type, name, sql from sqlite_master",
    *(f"select rowid, * from {name}" for name in ("users", "notes", "sqlite_sequence")),
    "select rowid from words('tea')",
    *(f"pragma {name}" for name in ("application_id", "user_version", "encoding", "page_size")),
]


def create(script, path="app.db"):
    with closing(sqlite3.connect(path)) as db:
        db.create_function("mine", 1, str, deterministic=True)
        db.create_collation("mine", lambda first, second: 0)
        db.executescript(script)


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "pragma journal_mode = wal;",
        "pragma page_size = 65536; pragma encoding = utf16; pragma auto_vacuum = incremental;",
    ],
)
def test_a_database_goes_in_and_comes_out_as_plain_sqlite_would_leave_it(hosts, start, settings):
    node = start()
    create(settings + APP)
    original = Path("app.db").read_bytes()

    assert hosts.run("n1", "raft restore app.db")[0] == 0

    assert (files(), Path("app.db").read_bytes() == original) == ({"app.db"}, True)
    for sql in ("update users set name = 'eve'", "insert into notes values ('third', 1)"):
        node.call(sql.encode())
        create(sql)
    assert hosts.run("n1", "raft export out.db")[0] == 0
    for sql in CONTENTS:
        assert query("out.db", sql) == query("app.db", sql)


def test_an_imported_database_counts_as_data_and_survives_a_restart(hosts, start):
    start()
    create(APP)
    assert hosts.run("n1", "raft restore app.db")[0] == 0
    assert "add --yes" in hosts.run("n1", "raft restore app.db")[1]
    hosts.stop("n1")
    hosts.start("n1")
    assert hosts.nodes["n1"].call(b"update users set name = 'eve' returning id") == [(1,)]


def test_a_database_in_use_is_imported_with_its_committed_writes(hosts, start):
    node = start()
    with closing(sqlite3.connect("app.db", isolation_level=None)) as db:
        db.executescript("pragma journal_mode = wal; create table t (a); insert into t values (1)")
        db.executescript("begin; insert into t values (2)")
        assert hosts.run("n1", "raft restore app.db")[0] == 0
        db.execute("commit")
    assert node.call(b"select a from t") == [(1,)]


def test_an_import_warns_of_a_schema_on_which_writes_will_fail(hosts, start):
    start()
    create(
        "create table local (at default (datetime('now', 'localtime')));"
        " create table orphan (a references absent); create table loose (a references local (at));"
        " create table fine (zone check (zone in ('local', 'utc')), at default (date('now')))"
    )

    status, output = hosts.run("n1", "raft restore app.db")

    assert status == 0
    for words in ("local uses 'localtime'", "no such table: main.absent", "foreign key mismatch"):
        assert words in output
    assert "fine" not in output


def test_the_advice_of_an_export_keeps_recursive_triggers(hosts, start):
    node = start([*MIGRATIONS, "create trigger g after delete on notes begin select 1; end"])
    flags = hosts.run("n1", "raft export out.db")[1].partition("`raft restore` with")[2]

    assert hosts.run("n1", f"raft restore out.db --yes {flags}")[0] == 0

    assert node.call(b"pragma recursive_triggers") == [(1,)]


def test_a_write_that_an_import_could_have_half_seen_fails_it(tmp_path):
    def write(*_):
        os.utime(source, (0, 0))

    source = tmp_path / "app.db"
    create(f"pragma journal_mode = wal; create table t as {NUMBERS}", source)
    with pytest.raises(SnapshotError, match="wrote to it during the copy"):
        make_state(source, tmp_path / "state.db", Settings(0), write)


NUMBERS = "with n(i) as (select 1 union select i + 1 from n where i < 20000) select i from n"


def test_an_import_whose_migrations_fail_has_no_effect(hosts, start):
    node = start(MIGRATIONS)
    node.call(b"create table kept (v)")
    create(APP)

    status, output = hosts.run("n1", "raft restore app.db --migrations 0 --yes")

    assert (status, "already exists" in output, "Nothing was changed" in output) == (1, True, True)
    assert node.call(b"select * from kept") == []


def test_all_servers_run_the_migrations_that_an_imported_database_lacks(hosts, start):
    start([*MIGRATIONS, "alter table notes add column is_done default 0"], count=3)
    create(APP)
    follower = hosts.followers()[0]
    for option in ("", "--migrations 3"):
        status, output = hosts.run(follower, f"raft restore app.db {option}")
        assert (status, "from 0 to 2" in output) == (2, True)

    output = hosts.succeed(follower, "raft restore app.db --migrations 1 --yes")
    assert version(follower) == 2 or "have not run yet" in output  # as after an election

    def notes(name):
        with reading(name) as db:
            return db.execute("select * from notes").fetchall()

    for name in hosts.members:
        wait_for(lambda name=name: notes(name) == [("first", 1, 0), ("orphan", 99, 0)])


def test_an_import_over_data_needs_yes_names_what_is_lost_and_can_be_undone(hosts, start):
    node = start(wrap=SharedMachine)
    node.call(b"create table old (a)")
    Shared(node).dict("flags").set("a", 1)
    create(APP)

    status, output = hosts.run("n1", "raft restore app.db")
    assert (status, "add --yes" in output, "runs of raft.shared" in output) == (1, True, True)
    assert "--no-foreign-keys" in output
    output = hosts.run("n1", "raft restore app.db --yes --json")[1]
    data, _ = json.JSONDecoder().raw_decode(output)  # standard error follows
    kept = data["kept"]
    assert "--no-foreign-keys" in data["warnings"][0]
    assert Shared(node).dict("flags").get("a") is None

    assert hosts.run("n1", f"raft restore {kept} --migrations 0")[0] == 2
    assert hosts.run("n1", f"raft restore {kept}")[0] == 0
    assert (node.call(b"select * from old"), Shared(node).dict("flags").get("a")) == ([], 1)


BAD_SCHEMAS = {
    "create table t (a collate mine)": "no such collation sequence: mine",
    "create table t (a); create index i on t (a collate mine)": "collation sequence: mine",
    "create table t (a); create index i on t (mine(a))": "function: mine",
    "create table t (a check (mine(a)))": "function: mine",
    "create table t (a, b as (mine(a)))": "function: mine",
    "create table t (a default (mine(1)))": "function: mine",
    "create view v as select mine(1)": "function: mine, in the view v",
    "create table t (a); create trigger g after update of a on t begin select mine(1); end": "mine",
    "pragma writable_schema = on; insert into sqlite_master values"
    " ('table', 'v', 'v', 0, 'create virtual table v using vec0(a)')": "no such module: vec0",
    "create table t (a); insert into t (rowid) values (9223372036854775807)": "Use a lower id",
    "create table _RAFT_state (a)": "Rename the table _RAFT_state",
}


def test_a_database_that_cannot_be_a_state_is_refused_before_anything_changes(hosts, start):
    def refuse(words):
        status, output = hosts.run("n1", "raft restore app.db --yes")
        assert (status, words in output, "nothing was changed" in output) == (1, True, True), output
        assert files() == {"app.db"}
        Path("app.db").unlink()

    node = start()
    node.call(b"create table old (a)")
    for script, words in BAD_SCHEMAS.items():
        create(script)
        refuse(words)
    create(f"create table t as {NUMBERS}", "numbers.db")
    data = Path("numbers.db").read_bytes()
    for spoiled in (data[:16], data[:50_000], data[:-4096] + b"\xee" * 4096):
        Path("app.db").write_bytes(spoiled)
        refuse("sqlite3 shell")
    with reading("n1") as db, closing(sqlite3.connect("app.db")) as copy:
        db.conn.backup(copy)
    refuse("is the state file of a SQLiteFSM")
    assert node.call(b"select * from old") == []


def test_only_a_sqlite_fsm_imports_a_database_and_only_by_its_name(hosts):
    hosts.form(1)
    create(APP)
    assert "only a SQLiteFSM" in hosts.run("n1", "raft restore app.db --yes")[1]
    with Path("app.db").open("rb") as file:
        os.set_inheritable(file.fileno(), True)
        assert (
            "specify its file name" in hosts.run("n1", f"raft restore /dev/fd/{file.fileno()}")[1]
        )


TRIGGER = "create trigger g after {} on t begin {}; end"


@pytest.mark.parametrize(
    ("sql", "flag"),
    [
        ("create table child (a references t)", "--no-foreign-keys"),
        (TRIGGER.format("delete", "select 1"), "--recursive-triggers"),
        (TRIGGER.format("update", "update t set a = 1"), "--recursive-triggers"),
        (TRIGGER.format("insert", "insert into t values (1)"), "--recursive-triggers"),
        (TRIGGER.format("insert", "update t set a = 'references'"), None),
    ],
)
def test_an_import_names_the_flag_that_the_schema_depends_on(tmp_path, sql, flag):
    create(f"create table t (a primary key); {sql}", source := tmp_path / "app.db")
    warnings = make_state(source, tmp_path / "a", Settings(0), max)
    assert [flag in each for each in warnings] == [True] * bool(flag)
    assert make_state(source, tmp_path / "b", Settings(0, False, True), max) == []


def test_foreign_keys_stay_off_from_an_import_to_an_export(hosts, start):
    node, flags = start(), "--no-recursive-triggers --no-foreign-keys"
    create(APP)
    assert "warning" not in hosts.succeed("n1", f"raft restore app.db {flags}")
    node.call(b"delete from users")
    assert flags in hosts.run("n1", "raft export out.db")[1]


def test_an_import_waits_for_the_remaining_migrations(hosts, start):
    start([*MIGRATIONS, f"create table numbers as {NUMBERS}"])
    create(APP)
    output = hosts.succeed("n1", "raft restore app.db --migrations 1 --yes")
    assert (version("n1"), "migrations that ran: 1" in output) == (2, True)


def test_an_import_says_that_its_migrations_wait_for_a_voter(hosts, start):
    start([*MIGRATIONS, "select 1"], count=3)
    create(APP)
    hosts.stop("n3")
    assert "have not run yet" in hosts.succeed("n1", "raft restore app.db --migrations 1 --yes")


# ---- dumps ----

# The forms that the shells of 3.40 and 3.53 write.
DUMP = r"""/* WARNING: Script requires that SQLITE_DBCONFIG_DEFENSIVE be disabled */
PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE t(a);
INSERT INTO t VALUES(unistr('a;\u000a\\u0041é'));
INSERT INTO t VALUES(replace('(Inf)\n','\n',char(10)));
INSERT INTO t VALUES(-Inf);
PRAGMA writable_schema=ON;
INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)
VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f using fts3tokenize(simple)');
ANALYZE sqlite_schema;
INSERT INTO sqlite_stat4 VALUES('t','i','1','0','0',X'00');
DELETE FROM sqlite_sequence;
CREATE TRIGGER g after insert on t begin select 1; select 2; end;
PRAGMA writable_schema=OFF;
COMMIT;
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("is_piped", [False, True])
def test_a_dump_is_imported(hosts, start, monkeypatch, encoding, is_piped):
    monkeypatch.setattr("raftsqlite.dumps._BLOCK_BYTES", 7)
    node = start()
    Path("app.sql").write_text(DUMP, encoding)
    reader, writer = os.pipe()
    with open(reader, "rb"):
        os.set_inheritable(reader, True)
        os.write(writer, DUMP.encode(encoding))
        os.close(writer)
        name = f"/dev/fd/{reader}" if is_piped else "app.sql"
        status, output = hosts.run("n1", f"raft restore {name}")

    assert status == 0, output
    assert node.call(b"select a from t") == [("a;\n\\u0041é",), ("(Inf)\n",), (float("-inf"),)]
    assert node.call(b"select token from f where input = 'Tea'") == [("tea",)]


@pytest.mark.parametrize(
    "text",
    [
        *(DUMP.partition(end)[0] for end in ("BEGIN", "u000a", "select 2", "COMMIT", "MIT;")),
        DUMP.replace("COMMIT;", "ROLLBACK; -- due to errors"),
        DUMP.replace("COMMIT;", "/****** CORRUPTION ERROR *******/\nCOMMIT;"),
        DUMP + "BEGIN;",
        DUMP + "\0",
        DUMP + "ATTACH 'other.db' AS other;",
        DUMP + "VACUUM INTO 'other.db';",
        DUMP + "EXPLAIN PRAGMA temp_store_directory = '.';",
    ],
    ids=lambda text: repr(text[-20:]),
)
def test_a_dump_that_is_incomplete_or_names_a_file_is_refused(tmp_path, monkeypatch, text):
    monkeypatch.chdir(tmp_path)
    Path("app.sql").write_text(text)
    with pytest.raises(SnapshotError, match=r"app\.sql, and nothing was changed: .*dump"):
        make_state(Path("app.sql"), tmp_path / "state.db", Settings(0), max)
    assert files() == {"app.sql"}


def test_a_dump_sets_only_the_pragmas_that_belong_to_its_data(tmp_path):
    pragmas = f"PRAGMA temp_store_directory = '{tmp_path}'; PRAGMA user_version = 7;"
    (source := tmp_path / "app.sql").write_text(pragmas + DUMP)
    make_state(source, path := tmp_path / "state.db", Settings(0), max)
    assert query(path, "pragma user_version") == [(7,)]
    assert query(path, "pragma temp_store_directory") == []


@pytest.mark.parametrize("start", [b"", b"\0" * 512, b"PK\3\4", b"\xff\xfe\3\4"], ids=len)
def test_a_damaged_backup_is_not_taken_for_a_dump(tmp_path, start):
    (path := tmp_path / "a.raft").write_bytes(start and start + DUMP.encode())
    assert not databases.is_database(str(path))


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the sqlite3 shell")
def test_the_advice_for_a_damaged_page_saves_the_other_rows(tmp_path):
    damaged, state = tmp_path / "app.db", tmp_path / "state.db"
    with closing(sqlite3.connect(damaged)) as db, db:
        db.execute("create table notes (text)")
        db.executemany("insert into notes values (?)", [["x" * 100]] * 1000)
    with damaged.open("r+b") as file:
        file.seek(10 * 4096)
        file.write(b"\xff" * 4096)
    with pytest.raises(SnapshotError) as caught:
        make_state(damaged, tmp_path / "refused.db", Settings(0), lambda *_: None)

    command = str(caught.value).split("`")[1]
    subprocess.run(["sqlite3", damaged, command], cwd=tmp_path, check=False, timeout=60)

    make_state(tmp_path / "new.db", state, Settings(0), lambda *_: None)
    assert 900 < len(query(state, "select * from notes")) < 1000


# ---- raft export ----


@pytest.mark.parametrize("wrap", [ExactlyOnce, SharedMachine])
def test_an_export_is_one_plain_file_with_every_acknowledged_write(hosts, start, wrap):
    node = start(MIGRATIONS, wrap=wrap)
    if wrap is SharedMachine:
        Shared(node).dict("flags").set("a", "SQLite format 3\0")
    node.call(b"insert into notes values ('second') returning 'a result'", operation_id="a")

    status, output = hosts.run("n1", "raft export out.db")

    assert (status, "--migrations 1" in output, files()) == (0, True, {"out.db"})
    assert query("out.db", "select rowid, * from notes") == [(5, "first"), (6, "second")]
    assert query("out.db", "select name from sqlite_master") == [("notes",)]
    pragmas = ("application_id", "journal_mode", "integrity_check")
    assert [query("out.db", f"pragma {name}")[0][0] for name in pragmas] == [0, "delete", "ok"]
    assert b"a result" not in Path("out.db").read_bytes()
    assert node.stats()["last_backup_seconds"] == "never"


@pytest.mark.parametrize("kind", ["sqlite", "sqlite-shared"])
def test_a_backup_of_0_2_0_is_exported_without_a_node(tmp_path, monkeypatch, capsys, kind):
    monkeypatch.chdir(tmp_path)
    with tarfile.open(RELEASED / "persistent.tar.xz") as archive:
        Path("old.raft").write_bytes(archive.extractfile(f"persistent/{kind}/backup.raft").read())

    assert main(["export", "out.db", "--from", "old.raft", "--json"]) == 0

    assert json.loads(capsys.readouterr().out)["migrations"] == 2
    assert query("out.db", "select name from sqlite_master") == [("orders",), ("stock",)]
    assert query("out.db", "select item from orders limit 2") == [("tea",), ("salt",)]
    assert query("out.db", "pragma freelist_count") == [(0,)]
    assert files() == {"old.raft", "out.db"}


@pytest.mark.parametrize("name", ["out.db", "out.db-wal", "out.db-journal"])
@pytest.mark.parametrize("is_late", [False, True])
def test_an_export_replaces_no_file(hosts, start, monkeypatch, name, is_late):
    def appear(path):
        Path(name).write_text("mine")
        return Settings(0)

    start(MIGRATIONS)
    monkeypatch.setattr(databases, "make_plain", appear) if is_late else appear(None)
    status, output = hosts.run("n1", "raft export out.db")
    assert (status, f"{name} exists: remove it" in output) == (1, True)
    assert (files(), Path(name).read_text()) == ({name}, "mine")


def test_an_export_says_what_is_wrong_and_leaves_no_file(hosts):
    hosts.form(1)
    hosts.succeed("n1", "raft backup ledger.raft")
    query("app.db", "create table t (a)")
    for arguments, words in {
        "out.db": "not a SQLiteFSM",
        "out.db --from ledger.raft": "not a SQLiteFSM",
        "out.db --from app.db": "is a SQLite database",
        "absent/out.db": "Choose another folder",
        "-": "specify a file name",
    }.items():
        status, output = hosts.run("n1", f"raft export {arguments}")
        assert (status != 0, words in output) == (True, True), output
    assert files() == {"ledger.raft", "app.db"}


def test_an_export_without_a_majority_warns(hosts, start):
    start(MIGRATIONS, count=2)
    hosts.stop("n2")
    status, output = hosts.run("n1", "raft export out.db --quiet")
    assert (status, "may be stale" in output) == (0, True)
