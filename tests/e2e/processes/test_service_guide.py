"""Run the recipe in docs/servers.md for running a node as a service, exactly as printed."""

from __future__ import annotations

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

from raft.testing.cluster import SCALE, wait_for

ROOT = Path(__file__).parents[3]
PATIENCE = 40.0  # seconds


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
    """Paste the blocks of the guide, with other ports, and return where the web servers are."""
    text = (ROOT / "docs" / "servers.md").read_text()
    peers, web = random.sample(range(2_000, 3_200), 2)  # all but the last digit of the ports
    text = text.replace("127.0.0.1:700", f"127.0.0.1:{peers}").replace(
        "127.0.0.1:800", f"127.0.0.1:{web}"
    )
    files = re.findall(r"```python\n# ((?:shop|web|tasks)\.py)\n(.*?)```", text, re.DOTALL)
    for name, content in files:
        (tmp_path / name).write_text(content)
    (script,) = re.findall(r"```\n(export RAFT_APP.*?done)\n", text, re.DOTALL)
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
