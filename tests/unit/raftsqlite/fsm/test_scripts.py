"""Splitting scripts into statements."""

import random
import sqlite3

import pytest

from raftsqlite.fsm.scripts import split_script

PIECES = [
    *";;;'\"`[]-/* \n\xa0x",
    *("--", "/*", "*/", "'a;'", "end", "END", ";end;", "create trigger g begin x;"),
    *("create", "trigger", "temp", "explain", "begin"),
]


def split_slowly(script):
    start = 0
    for end in range(1, len(script) + 1):
        if script[end - 1] == ";" and sqlite3.complete_statement(script[start:end]):
            yield script[start:end]
            start = end
    yield script[start:]


def test_scripts_are_split_where_sqlite_ends_a_statement():
    generator = random.Random(0)
    for _ in range(5000):
        pieces = generator.choices(PIECES, k=generator.randrange(25))
        script = generator.choice(["", " "]).join(pieces)
        assert list(split_script(script)) == list(split_slowly(script)), script


@pytest.mark.parametrize(
    "script",
    [
        "insert into t (v) values " + ", ".join(f"('{n}; end;')" for n in range(2000)),
        "create trigger g after delete on t begin "
        + "select case 1 when 1 then 2 end;" * 500
        + "end",
    ],
    ids=["texts", "trigger"],
)
def test_a_script_is_read_once(machine, monkeypatch, script):
    lengths, original = [], sqlite3.complete_statement
    monkeypatch.setattr(
        sqlite3, "complete_statement", lambda s: lengths.append(len(s)) or original(s)
    )

    machine.run(lambda db: db.executescript(f"{script};").rowcount)

    assert 0 < sum(lengths) < 2 * len(script)
