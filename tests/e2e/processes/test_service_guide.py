"""Run the programs in docs/servers.md that use a node as a service, exactly as printed."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from examples.kv.tour import free_address
from raft import RaftClient
from raft.testing.cluster import SCALE, wait_for
from tests.e2e.processes.hosts import Host

ROOT = Path(__file__).parents[3]
PATIENCE = 40.0  # seconds
THREE_HOSTS = """
export RAFT_APP=shop:Shop MEMBERS=n1={peer}1,n2={peer}2,n3={peer}3
for n in 1 2 3; do
    export HOST=n$n RAFT_SOCKET=n$n.sock
    raft serve &
    gunicorn --bind {web}$n --workers 4 --threads 4 web:app &
done"""


def get(address: str, path: str) -> str:
    """Return a page."""
    with urllib.request.urlopen(f"http://{address}{path}", timeout=PATIENCE) as answer:
        return str(answer.read(), "ascii")


def sell(address: str, key: str = "") -> int:
    """Sell one as soon as somebody answers."""
    until = time.monotonic() + PATIENCE
    headers = {"Idempotency-Key": key} if key else {}
    while True:
        request = urllib.request.Request(f"http://{address}/sell", b"", headers)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
                return int(answer.read())
        except OSError:
            if time.monotonic() > until:
                raise
            time.sleep(0.05)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[str]]:
    """Start three hosts with the programs of the guide, and return where the web servers are."""
    text = (ROOT / "docs" / "servers.md").read_text()
    peers, web = random.sample(range(2_000, 3_200), 2)  # all but the last digit of the ports
    files = re.findall(r"```python\n# ((?:shop|web|tasks)\.py)\n(.*?)```", text, re.DOTALL)
    for name, content in files:
        (tmp_path / name).write_text(content)
    script = THREE_HOSTS.format(peer=f"127.0.0.1:{peers}", web=f"127.0.0.1:{web}")
    with (tmp_path / "log").open("wb") as log:
        shell = subprocess.Popen(
            ["bash", "-c", f"{script}\nwait"],
            cwd=tmp_path,
            env=os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield [f"127.0.0.1:{web}{n}" for n in (1, 2, 3)]
    finally:
        for number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, number)
            time.sleep(0.5)
        shell.wait()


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
def test_a_celery_task_that_runs_twice_counts_once(hosts: list[str], tmp_path: Path) -> None:
    assert sell(hosts[0]) == 1
    (tmp_path / "queue").mkdir()
    (tmp_path / "worker.py").write_text(WORKER)
    environment = os.environ | {
        "RAFT_SOCKET": f"unix://{tmp_path}/n1.sock",
        "BROKER": "filesystem://",
    }
    log = tmp_path / "celery.log"
    celery = [sys.executable, "-m", "celery", "-A", "worker", "worker", "--concurrency=2"]
    with log.open("wb") as output:
        worker = subprocess.Popen(
            [*celery, "--loglevel=INFO"],
            cwd=tmp_path,
            env=environment,
            stdout=output,
            stderr=output,
        )
    try:
        subprocess.run([sys.executable, "-c", SENDER], cwd=tmp_path, env=environment, check=True)
        wait_for(
            lambda: log.read_text().count(" succeeded in ") == 3, PATIENCE / SCALE, "the tasks"
        )
        assert get(hosts[0], "/") == "3"
    finally:
        worker.terminate()
        worker.wait()


@pytest.fixture
def guide(tmp_path: Path) -> str:
    """Save the programs of the guide, with a free address on loopback, and return its text."""
    text = (ROOT / "docs" / "servers.md").read_text().replace("10.0.0.1:7000", free_address())
    for name, content in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL):
        (tmp_path / name).write_text(content)
    return text


@pytest.mark.timeout(120)
def test_a_node_that_you_build_yourself_is_served_and_bootstrapped(
    guide: str, tmp_path: Path
) -> None:
    (peers,) = re.findall(r"```json\n(.*?)```", guide, re.DOTALL)
    (tmp_path / "peers.json").write_text(json.dumps(json.loads(peers)[:1]))  # only n1 exists
    host = Host(tmp_path, program="node:make_node", HOST="", MEMBERS="", FOLDER="")
    try:
        wait_for((tmp_path / "n1.sock").exists, PATIENCE / SCALE, "the socket")
        said = host.command("bootstrap", "--peers", "peers.json")

        with RaftClient(host.address) as client:
            assert client.call(b"2", timeout=PATIENCE) == 2, said
    finally:
        host.kill()


DJANGO_URLS = """
from django.urls import path
from views import sell

urlpatterns = [path("sell", sell)]
"""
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
    (tmp_path / "settings.py").write_text(f"{settings}ROOT_URLCONF = 'urls'\nALLOWED_HOSTS = ['*']")
    (tmp_path / "urls.py").write_text(DJANGO_URLS)
    host = Host(tmp_path, program="shop:Shop")
    try:
        wait_for((tmp_path / "n1.sock").exists, PATIENCE / SCALE, "the socket")
        done = subprocess.run(
            [sys.executable, "-c", DJANGO_REQUESTS],
            cwd=tmp_path,
            env={"DJANGO_SETTINGS_MODULE": "settings", "RAFT_SOCKET": host.address},
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
    finally:
        host.kill()

    assert done.stdout == "1 2 405\n", done.stderr
    assert "a record" in done.stderr
