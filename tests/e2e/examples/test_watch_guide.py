"""Run the programs of docs/watch.md as printed, with `raft serve` and with the pytest plugin."""

import os
import re
import runpy
import subprocess
import sys
import urllib.request
from contextlib import suppress

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host

pytestmark = pytest.mark.timeout(120)

GUIDE = (ROOT / "docs/watch.md").read_text()
USERS_TESTS = r"""
import asyncio
from contextlib import closing

import pytest
from django.conf import settings
from mailer import send_mails
from reports import order_counts
from sales import sales
from shop import Shop
from web import app, cluster

from raft.shared import Shared
from raftsqlite import SQLiteFSM

shop = Shop.connect(cluster)


@pytest.mark.parametrize("repetition", range(2))
def test_the_flags_start_empty_and_show_a_write_at_once(repetition):
    assert app.test_client().get("/banner").text == "Welcome"
    shop.set_flag("sale", True)
    assert app.test_client().get("/banner").text == "Sale!"


def test_the_context_processor():
    settings.configure()
    from context_processors import feature_flags

    shop.set_flag("sale", True)
    assert feature_flags(None) == {"flags": {"sale": True}}


def test_the_outbox(capsys):
    with closing(Shared()) as shared:
        runner = shared.run_on_one("mails", send_mails)
        shop.buy("tea"), shop.buy("rye")
        Shop.unsent.watch(cluster).wait_for(lambda unsent: not unsent)
        runner.stop()
    assert capsys.readouterr().out == "mail for order 1\nmail for order 2\n"


def test_the_coroutine():
    async def main():
        counts = sales(cluster)
        first = asyncio.ensure_future(anext(counts))
        await asyncio.to_thread(shop.buy, "tea")
        await asyncio.to_thread(shop.set_flag, "sale", True)
        assert await first == 1
        shop.buy("tea")
        assert await anext(counts) == 2

    asyncio.run(main())


def database(folder):
    return SQLiteFSM(folder, lambda db, item: db["orders"].insert({"item": item}).last_rowid)


def test_sqlite():
    counts = order_counts(cluster)
    for expected in 1, 2:
        cluster.call(b"tea")
        assert next(counts) == expected
"""


@pytest.fixture
def project(tmp_path):
    programs = re.findall(r"```python\n# (\w+\.py)[^\n]*\n(.*?)```", GUIDE, re.DOTALL)
    assert len(programs) == GUIDE.count("```python")
    for name, program in programs:
        assert f"from {name.removesuffix('.py')} import" in USERS_TESTS
        with open(tmp_path / name, "a") as file:
            file.write(program)
    return tmp_path


def fetch(url):
    with suppress(OSError), urllib.request.urlopen(url, timeout=WAIT_TIMEOUT) as response:
        return response.read().decode()


def test_a_write_reaches_the_flags_and_the_mailer(project):
    (machine,) = re.findall(r"`raft serve (.*?)`", GUIDE)
    address = free_address()
    serve = ["-m", "gunicorn", "web:app", "--bind", address]
    with (
        Host(project, program=machine) as node,
        Host(project, "web", command=serve, RAFT_SOCKET=node.address, HOME=str(project)) as web,
        Host(project, "mailer", command=["mailer.py"], RAFT_SOCKET=node.address) as mailer,
        RaftClient(node.address) as cluster,
    ):
        shop = runpy.run_path(project / "shop.py")["Shop"].connect(cluster)
        assert web.wait_for(lambda: fetch(f"http://{address}/banner"), "a banner") == "Welcome"
        shop.buy("tea")
        shop.set_flag("sale", True)
        web.wait_for(lambda: fetch(f"http://{address}/banner") == "Sale!", "the new banner")
        mailer.wait_for(lambda: "mail for order 1\n" in mailer.output(), "the mail")


@pytest.mark.parametrize(
    ("machine", "selection", "count"),
    [("shop:machine", "not test_sqlite", 5), ("test_shop:database", "test_sqlite", 1)],
)
def test_the_programs_work_on_the_fresh_node_of_a_test(project, machine, selection, count):
    (project / "test_shop.py").write_text(USERS_TESTS)
    variables = {
        "PYTHONPATH": str(ROOT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "RAFT_APP": machine,
        "RAFT_TEST_REPLAY": "1",
    }

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "raft.contrib.pytest", "-Werror", "-k", selection],
        cwd=project,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{count} passed" in done.stdout
