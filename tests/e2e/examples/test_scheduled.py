"""Test the scheduled job example under gunicorn: each job runs on only one worker."""

import urllib.request
from pathlib import Path

import pytest

from examples.ports import free_address
from tests.support.hosts import WAIT_TIMEOUT, Host, Process


@pytest.mark.timeout(120)
def test_one_of_four_workers_makes_each_report(tmp_path: Path) -> None:
    address = free_address()

    def lines() -> list[str]:
        try:
            with urllib.request.urlopen(f"http://{address}", timeout=WAIT_TIMEOUT) as answer:
                return str(answer.read().decode()).splitlines()
        except OSError:
            return []

    arguments = ["-m", "gunicorn", "--workers=4", f"--bind={address}", "examples.scheduled:app"]
    variables = {"REPORT_SECONDS": "0.5", "HOME": str(tmp_path)}
    with (
        Host(tmp_path) as node,
        Process(tmp_path, "web", arguments, node.environment | variables) as web,
    ):
        web.wait_for(lambda: len(lines()) >= 4, "four reports")

    assert "Traceback" not in (tmp_path / "web.log").read_text()
