"""Test the scheduled job example under gunicorn: each job runs on only one worker."""

import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.testing.cluster import SCALE, wait_for
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host


@pytest.mark.timeout(120)
def test_one_of_four_workers_makes_each_report(tmp_path: Path) -> None:
    address = free_address()

    def lines() -> list[str]:
        try:
            with urllib.request.urlopen(f"http://{address}", timeout=WAIT_TIMEOUT) as answer:
                return str(answer.read().decode()).splitlines()
        except OSError:
            return []

    node, gunicorn = Host(tmp_path), Path(sys.executable).with_name("gunicorn")
    with (tmp_path / "web.log").open("wb") as log:
        web = subprocess.Popen(
            [gunicorn, "--workers=4", f"--bind={address}", "examples.scheduled:app"],
            cwd=ROOT,
            env=os.environ
            | {"RAFT_SOCKET": node.address, "REPORT_SECONDS": "0.5", "HOME": str(tmp_path)},
            stdout=log,
            stderr=log,
        )
    try:
        wait_for(lambda: len(lines()) >= 4, WAIT_TIMEOUT / SCALE, "four reports")
    finally:
        web.terminate()
        web.wait(WAIT_TIMEOUT)
        node.kill()

    assert "Traceback" not in (tmp_path / "web.log").read_text()
