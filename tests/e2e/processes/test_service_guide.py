"""Run the programs in docs/servers.md that use a node as a service, exactly as printed."""

import json
import re
import runpy
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host


def get(address: str, path: str) -> str:
    """Return a page."""
    with urllib.request.urlopen(f"http://{address}{path}", timeout=WAIT_TIMEOUT) as answer:
        return str(answer.read(), "ascii")


def sell(address: str, key: str = "") -> int:
    """Sell one as soon as somebody answers."""
    until = time.monotonic() + WAIT_TIMEOUT
    headers = {"Idempotency-Key": key} if key else {}
    while True:
        request = urllib.request.Request(f"http://{address}/sell", b"", headers)
        try:
            with urllib.request.urlopen(request, timeout=WAIT_TIMEOUT) as answer:
                return int(answer.read())
        except OSError:
            if time.monotonic() > until:
                raise
            time.sleep(0.05)


@pytest.fixture
def hosts(guide: str, tmp_path: Path) -> Iterator[list[str]]:
    """Start three hosts with the programs of the guide, and return where the web servers are."""
    members = ",".join(f"n{n}={free_address()}" for n in (1, 2, 3))
    addresses = [free_address() for _ in range(3)]
    with ExitStack() as stack:
        for n, address in enumerate(addresses, 1):
            serve = ["-m", "raft", "serve"]
            node = Host(tmp_path, f"n{n}", members, command=serve, RAFT_APP="shop:Shop")
            stack.callback(node.kill)
            web = f"-m gunicorn --bind {address} --workers 4 --threads 4 web:app".split()
            stack.enter_context(Host(tmp_path, f"web{n}", command=web, RAFT_SOCKET=node.address))
        yield addresses


@pytest.mark.timeout(120)
def test_three_hosts_sell_together(hosts: list[str]) -> None:
    assert [sell(host) for host in hosts] == [1, 2, 3]
    assert [sell(host, "a click") for host in hosts] == [4, 4, 4]
    assert [get(host, "/") for host in hosts] == ["4", "4", "4"]
    assert [get(host, "/health") for host in hosts] == ["ok", "ok", "ok"]


WORKER = """
from tasks import app, sell

folders = {"data_folder_in": "queue", "data_folder_out": "queue", "control_folder": "queue"}
app.conf.broker_transport_options = folders
"""
SENDER = """
from worker import sell

for task in ("a task", "a task", "another task"):
    sell.apply_async(task_id=task)
"""


@pytest.mark.timeout(120)
@pytest.mark.full
def test_a_celery_task_that_runs_twice_counts_once(hosts: list[str], tmp_path: Path) -> None:
    assert sell(hosts[0]) == 1
    (tmp_path / "queue").mkdir()
    (tmp_path / "worker.py").write_text(WORKER)
    celery = ["-m", "celery", "-A", "worker", "worker", "--concurrency=2", "--loglevel=INFO"]
    variables = {"RAFT_SOCKET": f"unix://{tmp_path}/n1.sock", "BROKER": "filesystem://"}
    with Host(tmp_path, "celery", command=celery, **variables) as worker:
        sender = Host(tmp_path, "sender", command=["-c", SENDER], **variables)
        assert sender.wait() == 0, sender.output()
        worker.wait_for(lambda: worker.output().count(" succeeded in ") == 3, "the tasks")
        assert get(hosts[0], "/") == "3"


@pytest.fixture
def guide(tmp_path: Path) -> str:
    """Save the programs of the guide, with a free address on loopback, and return its text."""
    pages = "servers.md", "porting.md", "metrics.md"
    text = "".join((ROOT / "docs" / page).read_text() for page in pages)
    text = text.replace("10.0.0.1:7000", free_address())
    text = text.replace('Path("/etc/shop/secret")', 'Path("secret")')
    (tmp_path / "secret").write_text("s" * 32)
    for name, content in re.findall(r"```python\n# (\S+\.py)\n(.*?)```", text, re.DOTALL):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    return text


@pytest.mark.timeout(120)
def test_a_node_that_you_build_yourself_is_served_and_bootstrapped(
    guide: str, tmp_path: Path
) -> None:
    (peers,) = re.findall(r"```json\n(.*?)```", guide, re.DOTALL)
    (tmp_path / "peers.json").write_text(json.dumps(json.loads(peers)[:1]))  # only n1 exists
    with Host(tmp_path, program="node:make_node", HOST="", MEMBERS="", FOLDER="") as host:
        host.wait_for((tmp_path / "n1.sock").exists, "the socket")
        said = host.command("bootstrap", "--peers", "peers.json")

        shop = runpy.run_path(str(tmp_path / "shop.py"))["Shop"]
        with RaftClient(host.address) as client:
            assert shop.connect(client, timeout=WAIT_TIMEOUT).buy("tea") == 1, said
            assert client.stats()["release_state"] == "active"


DJANGO_REQUESTS = """
import logging

import django
from django.test import Client

django.setup()
print(*(int(Client().post("/sell").content) for _ in "12"), Client().get("/sell").status_code)
logging.getLogger("raft.transport").info("a record")
"""


@pytest.mark.timeout(120)
def test_the_django_view_sells_with_the_printed_settings(guide: str, tmp_path: Path) -> None:
    blocks = re.findall(r"```\n((?:INSTALLED_APPS|LOGGING) = .*?)```", guide, re.DOTALL)
    settings = "".join(blocks).replace("..., ", "")
    settings += "ROOT_URLCONF = 'mysite.urls'\nALLOWED_HOSTS = ['*']"
    (tmp_path / "settings.py").write_text(settings)
    with Host(tmp_path, program="shop:Shop") as host:
        host.wait_for((tmp_path / "n1.sock").exists, "the socket")
        done = subprocess.run(
            [sys.executable, "-c", DJANGO_REQUESTS],
            cwd=tmp_path,
            env={"DJANGO_SETTINGS_MODULE": "settings", "RAFT_SOCKET": host.address},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
        )

    assert done.stdout == "1 2 405\n", done.stderr
    assert "a record" in done.stderr
