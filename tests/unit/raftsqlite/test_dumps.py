"""A dump is imported with its exact rows, or refused with advice that works."""

import re
import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from raft.errors import SnapshotError
from raftsqlite import dumps
from raftsqlite.plain_files import Settings, make_state

TABLE = "CREATE TABLE t (id integer primary key autoincrement, v);\n"
ROW = "INSERT INTO t VALUES(1,'a');\n"
TEXTS = "BEGIN;\nCREATE TABLE t (v);\nINSERT INTO t VALUES('a\nb'),('c;\r\nd');\nCOMMIT;\n"
# The statements of dumps that only the shell can load. Each leaves one row.
UNSUPPORTED = {
    "DB Browser": f'CREATE TABLE IF NOT EXISTS "sqlite_stat4" (tbl, idx);\n{TABLE}{ROW}',
    "another verb": f"{TABLE}REPLACE INTO t VALUES(1,'a');\n",
    "a dot command": f".mode list\n{TABLE}{ROW}",
    "a long statement": f"{TABLE}INSERT INTO t VALUES(1,'{'a' * 300}');\n",
    "many values": f"{TABLE}INSERT INTO t VALUES(1,max({'1,' * 20}1));\n",
    "not UTF-8": f"{TABLE}INSERT INTO t VALUES(1,'\udce9');\n",
}


@pytest.fixture(autouse=True)
def small_limits(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in ("_BLOCK_BYTES", 7), ("_MAX_LENGTH", 200), ("_MAX_VALUES", 10):
        monkeypatch.setattr(dumps, name, value)


def load(text, encoding="utf-8"):
    Path("my app.sql").write_bytes(text.encode(encoding, "surrogateescape"))
    return make_state(Path("my app.sql"), Path("state.db").absolute(), Settings(0), max)


def refusal(text, encoding="utf-8"):
    with pytest.raises(SnapshotError) as caught:
        load(text, encoding)
    return str(caught.value)


def column(sql):
    with closing(sqlite3.connect("state.db")) as db:
        return [row[0] for row in db.execute(sql)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "values", "words"),
    [
        (TEXTS, ["a\nb", "c;\r\nd"], ""),
        (TEXTS.replace("\n", "\r\n"), ["a\nb", "c;\r\nd"], "read as LF"),
        (re.sub("\r?\n", "\r\n", TEXTS), ["a\nb", "c;\nd"], "read as LF"),
        (TEXTS.replace(";\n", ";\r\n"), ["a\nb", "c;\r\nd"], "is kept"),
        (TEXTS.replace("t (v)", "t (\r\nv)"), ["a\nb", "c;\r\nd"], ""),
        ("BEGIN; CREATE TABLE t AS SELECT 'a;\r\nb' v; COMMIT", ["a;\r\nb"], ""),
        ("BEGIN; -- it's\r\nCREATE TABLE t AS\r\nSELECT 'a' v;\r\nCOMMIT;\r\n", ["a"], ""),
    ],
    ids=["Unix", "text mode", "autocrlf", "mixed", "in the schema", "one line", "no line break"],
)
def test_line_ends_change_no_text_without_a_warning(text, values, words, encoding):
    warnings = load(text, encoding)

    assert column("select v from t") == values
    assert [words in each for each in warnings] == ([True] if words else [])


@pytest.mark.parametrize("step", ["split_script", "_execute"])
def test_a_lack_of_memory_is_explained(step, monkeypatch):
    def exhaust(*_):
        raise MemoryError

    monkeypatch.setattr(dumps, step, exhaust)

    assert "nothing was changed: a statement or row needs more memory" in refusal(TEXTS)


def test_non_ascii_text_that_powershell_may_have_garbled_gets_a_warning():
    (warning,) = load(TEXTS.replace("'a", "'é"), "utf-16")
    assert "PowerShell" in warning


def test_counters_that_come_before_their_tables_are_kept():
    counters = """DELETE FROM "sqlite_sequence";\nINSERT INTO "sqlite_sequence" VALUES('t',7);\n"""
    load(f"BEGIN;\n{counters}{TABLE}{ROW}COMMIT;\n")
    assert column("select seq from sqlite_sequence") == [7]


def test_commas_in_a_text_are_not_counted_as_values():
    load(f"BEGIN;\n{TABLE}INSERT INTO t VALUES(1,'{',' * 50}');\nCOMMIT;\n")
    assert column("select v from t") == ["," * 50]


def test_a_dump_may_begin_with_a_long_comment(monkeypatch):
    monkeypatch.setattr(dumps, "_MAX_LENGTH", 10_000)
    load("-- license\n" * 500 + TEXTS)
    assert column("select count(*) from t") == [2]


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the sqlite3 shell")
@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        *((f"BEGIN;\n{each}COMMIT;\n", "utf-8") for each in UNSUPPORTED.values()),
        (f"BEGIN;\n{UNSUPPORTED['DB Browser']}COMMIT;\n", "utf-16"),
        (f".bail on\nBEGIN;\n{TABLE}{ROW}COMMIT;\n.quit\n", "utf-8"),
        (TABLE + ROW, "utf-8-sig"),
        (f"SAVEPOINT a;\n{TABLE}{ROW}RELEASE a;\n", "utf-8"),
    ],
    ids=[*UNSUPPORTED, "UTF-16", "dot commands around it", "no transaction", "a savepoint"],
)
def test_the_advice_to_use_the_shell_works(text, encoding):
    (command,) = re.findall("`(.*?)`", refusal(text, encoding))

    subprocess.run(command, shell=True, check=False, capture_output=True, timeout=30)

    make_state(Path("new.db"), Path("state.db").absolute(), Settings(0), max)
    assert column("select id from t") == [1]


@pytest.mark.parametrize("kind", ["DB Browser", "another verb", "not UTF-8"])
@pytest.mark.parametrize("ending", ["", "INSERT INTO t VAL", "ROLLBACK;\n", "\0\0COMMIT;\n"])
def test_an_incomplete_dump_is_never_sent_to_the_shell(kind, ending):
    assert "sqlite3" not in refusal(f"BEGIN;\n{UNSUPPORTED[kind]}{ending}")


def test_reading_stops_soon_after_the_limit_of_a_statement():
    Path("app.sql").write_text(f"INSERT INTO t VALUES('{'a' * 100_000}")
    with open("app.sql", "rb") as file:
        with pytest.raises(SnapshotError, match=r"over 200 characters.*new\.db < FILE"):
            make_state(file, Path("state.db").absolute(), Settings(0), max)
        assert file.tell() < 300
