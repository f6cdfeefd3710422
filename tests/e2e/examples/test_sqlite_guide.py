"""Run the programs of docs/sqlite.md as printed."""

import re
import runpy
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import Raft
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteFSM, execute_sql, reading, sql_machine

GUIDE = (Path(__file__).parents[3] / "docs/sqlite.md").read_text()
PROGRAMS = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", GUIDE, re.DOTALL))
TIMEOUT = 30.0
pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Save the programs in a new working directory, and yield the address of their node."""
    address = free_address()
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(text.replace("127.0.0.1:7001", address))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield address
    sys.modules.pop("bank", None)


@contextmanager
def running(program: str, address: str) -> Iterator[Raft]:
    names = runpy.run_path(program)
    fsm = SQLiteFSM("data/n1", names["transfer"], migrations=names["MIGRATIONS"])
    with open_node("data/n1", ExactlyOnce(fsm), "n1", {"n1": address}) as node:
        yield node


def balances() -> list[object]:
    with reading("data/n1") as db:
        return [row["cents"] for row in db.query("select * from accounts order by name")]


def migrations_applied() -> int:
    with reading("data/n1") as db:
        return db.version


def test_these_tests_know_every_program() -> None:
    assert list(PROGRAMS) == ["orders.py", "users.py", "reports.py", "bank.py", "bank2.py"]
    assert GUIDE.count("```python") == len(PROGRAMS)


@pytest.mark.usefixtures("address")
def test_each_run_of_the_first_program_adds_an_order(capsys: pytest.CaptureFixture[str]) -> None:
    runpy.run_path("orders.py")
    runpy.run_path("orders.py")

    assert capsys.readouterr().out.splitlines()[2:] == [
        "order 2",
        "[{'id': 1, 'item': 'tea'}, {'id': 2, 'item': 'tea'}]",
    ]


def test_the_report_counts_acknowledged_orders(address: str) -> None:
    fsm = SQLiteFSM("data/n1", runpy.run_path("orders.py")["apply"])
    with open_node("data/n1", ExactlyOnce(fsm), "n1", {"n1": address}) as node:
        node.call(b"tea", TIMEOUT)
        node.call(b"jam", TIMEOUT)

        assert runpy.run_path("reports.py")["count_orders"](node, "tea") == 2


def test_a_failed_transfer_changes_no_account(address: str) -> None:
    with running("bank.py", address) as node:
        node.call(b'["ada", "bob", 30]', TIMEOUT)
        with pytest.raises(sqlite3.IntegrityError):
            node.call(b'["ada", "bob", 71]', TIMEOUT)
        with pytest.raises(LookupError, match="no account eve"):
            node.call(b'["eve", "bob", 1]', TIMEOUT)

        assert balances() == [70, 30]


def test_the_appended_migration_keeps_the_rows(address: str) -> None:
    with running("bank.py", address) as node:
        node.call(b'["ada", "bob", 30]', TIMEOUT)

    with running("bank2.py", address) as node:
        wait_for(lambda: migrations_applied() == 3, TIMEOUT, "the migration")
        node.call(b'["ada", "bob", 5]', TIMEOUT)

        assert balances() == [65, 35]
        with reading("data/n1") as db:
            assert [row["command"] for row in db["history"].rows] == ['["ada", "bob", 5]']


def test_a_user_is_added_with_plain_sql(address: str) -> None:
    add_user = runpy.run_path("users.py")["add_user"]
    with open_node("data/n1", ExactlyOnce(sql_machine("data/n1")), "n1", {"n1": address}) as node:
        execute_sql(node, re.findall(r'raft sql "(create table .*)"', GUIDE), timeout=TIMEOUT)

        assert [add_user(node, name) for name in ("ada", "bob")] == [1, 2]
