"""Runs an application's SQL through `SQLiteFSM` and through plain `sqlite3`, and compares them.

A file of `corpus/` is the history of one application. `-- migration` begins a script, and
`-- commands` the statements that the application runs after it. `-- together` begins statements
that form one command. A seed chooses the commands, their parameters, how they are batched, whether
a script runs as a migration or as a command, and when the machine restarts or is restored.
"""

import json
import re
import sqlite3
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from raft import Raised
from tests.unit.raftsqlite.fsm.driver import Driver

CORPUS = {path.stem: path for path in sorted(Path(__file__).with_name("corpus").glob("*.sql"))}
WORDS = ["tea", "Tea", "green", "running", "runs", "café", "naïve", "o'clock", "東京", "mug", "pot"]
# The machine's clock stands in 2001, SQLite's is real, and the dates of the corpus are before 2000.
NOW = re.compile(r"\b2\d{3}-\d\d-\d\d(?:[ T][\d:.]+)?")
# How a full-text index is divided into segments depends on the transactions.
LAYOUT_TABLES = re.compile(r"sqlite_stat\d|\w+_(data|idx|segdir|segments|stat)")
TRANSACTION = re.compile(r"^(BEGIN|COMMIT|VACUUM);$", re.MULTILINE)


class Stage(NamedTuple):
    script: str
    commands: list[list[str]]


def read_stages(name):
    stages = []
    _, *parts = re.split(
        r"^-- (migration|commands|together)\n", CORPUS[name].read_text(), flags=re.M
    )
    for kind, text in zip(parts[::2], parts[1::2], strict=True):
        if kind == "migration":
            stages.append(Stage(text, []))
        else:
            statements = split(text)
            stages[-1].commands.extend([statements] if kind == "together" else zip(statements))
    return stages


def split(script):
    """Split at the ends of lines, independently of the library's splitter."""
    statements, pending = [], ""
    for line in script.splitlines(keepends=True):
        pending += line
        if sqlite3.complete_statement(pending):
            statements.append(pending.strip())
            pending = ""
    assert not pending.strip(), pending
    return statements


def choose_parameters(random):
    word, number = random.choice(WORDS), random.randint(-3, 40)
    document = {"kind": word, "n": number, "tags": random.sample(WORDS, random.randint(0, 3))}
    return {
        "id": random.randint(1, 8),
        "other": random.randint(1, 8),
        "n": number,
        "price": random.randint(0, 9999) / 100,
        "word": word,
        "name": f"{word} {random.randint(1, 30)}",
        "text": " ".join(random.choices(WORDS, k=random.randint(1, 9))),
        "json": json.dumps(document)[: -1 if random.random() < 0.05 else None],
        "day": f"199{random.randint(0, 9)}-{random.randint(1, 12):02}-{random.randint(1, 28):02}",
        "any": random.choice([None, number, str(number), number / 4, word, b"\0\xff", 2**62, ""]),
    }


def execute(statements, parameters, db):
    """Run one command. `db` is the machine's `Database`, or a plain connection."""
    results = []
    for sql in statements:
        cursor = db.execute(sql, parameters)
        columns = [each[0] for each in cursor.description or ()]
        rows = cursor.fetchall()
        is_insert = sql.lower().startswith(("insert", "replace"))
        results.append([columns, rows, cursor.rowcount, cursor.lastrowid if is_insert else None])
    return results


def execute_script(script, db):
    db.executescript(script)


def describe(outcome):
    """Return a text that tells 1 from 1.0, and keeps only the form of the present time."""
    if isinstance(outcome, Raised):
        text = str(outcome.error).partition(": a row of ")[0]  # the machine may name the tables
        return f"{type(outcome.error).__name__}: {text}"
    return NOW.sub(lambda found: re.sub(r"\d", "#", found[0]), repr(outcome))


def read_tables(connection):
    """Return the schema, and the rows of all tables and views, with their rowids."""
    objects = connection.execute(
        "select type, name, tbl_name, sql from sqlite_master"
        " where tbl_name not like '\\_raft\\_%' escape '\\' order by type, name"
    ).fetchall()
    found = {"user_version": connection.execute("pragma user_version").fetchall()}
    for kind, name, table, sql in objects:
        found[f"{kind} {name}"] = table, sql
        if kind in ("table", "view") and not LAYOUT_TABLES.fullmatch(name):
            has_rowid = kind == "table" and not re.search(r"(?i)without rowid", sql)
            try:
                rows = connection.execute(f'select {"rowid, " * has_rowid}* from "{name}"')
                found[f"rows of {name}"] = sorted(map(describe, rows))
            except sqlite3.Error as error:
                found[f"rows of {name}"] = describe(Raised(error))
    return found


class Reference:
    """Plain SQLite, with the two settings that the manual names, and a transaction per command."""

    def __init__(self):
        self.connection = sqlite3.connect(":memory:", isolation_level=None)
        self.connection.execute("pragma recursive_triggers = on")
        self.connection.executescript("attach ':memory:' as aside; create table aside.zero (a)")

    def run(self, command, *, enforces_keys=True):
        connection = self.connection
        connection.execute(f"pragma foreign_keys = {enforces_keys}")
        connection.execute("replace into aside.zero (rowid) values (0)")  # for last_insert_rowid()
        connection.execute("begin")
        try:
            result = command(connection)
            if not enforces_keys and connection.execute("pragma foreign_key_check").fetchall():
                raise sqlite3.IntegrityError("FOREIGN KEY constraint failed")
            connection.execute("commit")
        except sqlite3.Error as error:
            connection.rollback()
            return Raised(error)
        return result

    def run_script(self, script, *, is_migration):
        def command(connection):
            for sql in split(TRANSACTION.sub("", script)):
                if not sql.startswith("PRAGMA synchronous"):  # SQLite refuses it in a transaction
                    connection.execute(sql).fetchall()

        is_off = is_migration or "PRAGMA foreign_keys = OFF" in script
        return self.run(command, enforces_keys=not is_off)

    def would_migrate(self, script):
        """Return True if a migration succeeds on a copy."""
        with closing(trial := Reference()):
            self.connection.backup(trial.connection)
            (setting,) = self.connection.execute("pragma recursive_triggers").fetchone()
            trial.connection.execute(f"pragma recursive_triggers = {setting}")
            return trial.run_script(script, is_migration=True) is None

    def close(self):
        self.connection.close()


class Comparison:
    """One seeded run of one application. A difference raises `AssertionError`."""

    def __init__(self, folder, seed):
        self.reference, self.counts = Reference(), Counter()
        self._folder, self._random, self._migrations = folder, Random(seed), ["select 1"]
        self._machine = Driver(folder / "0", self._migrations)
        self._machine.migrate()

    def close(self):
        self._machine.fsm.close()
        self.reference.close()

    def run(self, stages, commands_per_stage):
        random, earlier = self._random, []
        for script, commands in stages:
            self._change_schema(script)
            left = commands_per_stage
            while left > 0:
                size = random.choice([1, 1, 3, 10, 25])
                # Some come from older code, which may no longer fit the schema.
                pools = random.choices([commands or earlier, earlier or commands], [3, 1], k=size)
                self._apply([random.choice(pool) for pool in pools])
                left -= size
                if random.random() < 0.1:
                    random.choice([self._restart, self._restore])()
                    self._compare_tables()
            earlier += commands
            self._compare_tables()

    def _change_schema(self, script):
        if self._random.random() < 0.5 and self.reference.would_migrate(script):
            self.reference.run_script(script, is_migration=True)
            self._migrations.append(script)
            self._machine.fsm.close()
            self._machine.create(self._migrations)
            self._machine.migrate(has_new_rules=False)  # they have begun
            self.counts["migrations"] += 1
        else:
            expected = self.reference.run_script(script, is_migration=False)
            (found,) = self._machine.batch(partial(execute_script, TRANSACTION.sub("", script)))
            self._compare(script, expected, found)
        self._compare_tables()

    def _apply(self, batch):
        commands = [partial(execute, each, choose_parameters(self._random)) for each in batch]
        for command, found in zip(commands, self._machine.batch(*commands), strict=True):
            self._compare(command.args, self.reference.run(command), found)

    def _compare(self, command, expected, found):
        self.counts["errors" if isinstance(expected, Raised) else "successes"] += 1
        assert describe(found) == describe(expected), (
            f"{command}\nSQLite:    {describe(expected)}\nSQLiteFSM: {describe(found)}"
        )

    def _restart(self):
        self.counts["restarts"] += 1
        self._machine.restart()

    def _restore(self):
        """Continue on a new machine, which has only the snapshot."""
        self.counts["restores"] += 1
        old = self._machine
        snapshot = old.snapshot()
        old.fsm.close()
        self._machine = Driver(self._folder / str(self.counts["restores"]), self._migrations)
        self._machine.index = old.index
        self._machine.fsm.load_position()
        self._machine.restore(snapshot)

    def _compare_tables(self):
        with self._machine.fsm.reading() as db:
            found = read_tables(db.conn)
        expected = read_tables(self.reference.connection)
        for key in sorted(expected.keys() | found.keys()):
            assert found.get(key) == expected.get(key), (
                f"{key}\nSQLite:    {expected.get(key)}\nSQLiteFSM: {found.get(key)}"
            )
