"""Test the recipes in docs/servers.md for embedding a node in gunicorn and uWSGI."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from examples.kv.tour import free_address
from raft.testing.cluster import SCALE, wait_for

ROOT = Path(__file__).parents[3]
GUIDE = ROOT / "docs" / "servers.md"
EXAMPLES = ROOT / "examples"
PATIENCE = 30.0  # seconds
BIN = Path(sys.executable).parent
UWSGI = ("uwsgi", "--module=app:app", "--die-on-term", "--enable-threads", "--processes=1")


def add(address: str) -> int | None:
    """Have the application count one up; return the new count, None if nobody answers."""
    try:
        with urllib.request.urlopen(f"http://{address}/add", data=b"", timeout=PATIENCE) as answer:
            return int(answer.read())
    except OSError:
        return None


def add_soon(address: str) -> int:
    """Count one up as soon as somebody answers."""
    return int(wait_for(lambda: add(address), PATIENCE / SCALE, "an answer"))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The application of the guide, with addresses and a directory of its own."""
    for name, content in re.findall(
        r"```python\n# (\S+\.py)\n(.*?)```", GUIDE.read_text(), re.DOTALL
    ):
        content = content.replace("127.0.0.1:7000", free_address())
        (tmp_path / name).write_text(content.replace("~/raft", str(tmp_path / "data")))
    (tmp_path / "counter.py").write_text((EXAMPLES / "counter.py").read_text())
    return tmp_path


@contextmanager
def serving(folder: Path, program: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a web server; its output is the file `log`."""
    with (folder / "log").open("wb") as output:
        process = subprocess.Popen(
            [BIN / program, *arguments],
            cwd=folder,
            env=os.environ | {"HOME": str(folder)},  # gunicorn keeps a socket there
            stdout=output,
            stderr=output,
        )
    try:
        yield process
        process.terminate()
        process.wait(PATIENCE)
    finally:
        process.kill()
        process.wait()


def wait_for_log(folder: Path, text: str, count: int = 1) -> None:
    """Wait until the web server has said something so often."""
    log = folder / "log"
    wait_for(lambda: log.read_text().count(text) >= count, PATIENCE / SCALE, f"{text!r} in the log")


@pytest.mark.timeout(120)
def test_gunicorn_reloads_and_ends_when_told_to(folder: Path) -> None:
    address = free_address()
    with serving(folder, "gunicorn", "--bind", address, "app:app") as process:
        assert add_soon(address) == 1

        for count in (2, 3, 4):
            process.send_signal(signal.SIGHUP)  # a new worker starts while the old one still runs
            wait_for_log(folder, "Worker exiting", count - 1)
            assert add_soon(address) == count

    assert process.returncode == 0
    assert "Traceback" not in (folder / "log").read_text()


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.version_info >= (3, 15), reason="uWSGI cannot be built for it")
def test_uwsgi_replaces_its_worker_and_ends_when_told_to(folder: Path) -> None:
    address, orders = free_address(), folder / "orders"
    master = ("--master", "--lazy-apps", f"--master-fifo={orders}")
    with serving(folder, *UWSGI, f"--http-socket={address}", *master) as process:
        assert add_soon(address) == 1

        orders.write_text("w")  # replace the workers
        wait_for_log(folder, "Respawned uWSGI worker")
        assert add_soon(address) == 2

    assert process.returncode == 0
